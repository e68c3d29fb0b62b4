"""Parsing the tool calls of a turn."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any, get_args

import pytest

from sentinel_market.engine.config.tool_format import FormatName
from sentinel_market.train.rewards.formats import parse_turn
from sentinel_market.train.rewards.inputs import Message
from testbed.tool_templates import TOOL_FORMAT, write_call
from tests.support.hostile_tools import HOSTILE_TURNS

CALL = write_call("f", x=1)
PARSED = {"type": "function", "function": {"name": "f", "arguments": {"x": 1}}}


def parse(text: str, name: FormatName = "qwen_json", prompt: str = "") -> Message:
    return parse_turn(text, replace(TOOL_FORMAT, name=name, string_parameters=("f.text",)), prompt)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("qwen_json", CALL),
        ("qwen_xml", "<tool_call>\n<function=f>\n<parameter=x>\n1\n</parameter>\n</function>\n</tool_call>"),
        ("llama", '{"name": "f", "parameters": {"x": 1}}'),
        ("llama", '{"type": "function", "name": "f", "parameters": {"x": 1}}'),
        ("harmony", ' to=functions.f<|channel|>commentary json<|message|>{"x": 1}'),
        ("harmony", '<|channel|>commentary to=functions.f <|constrain|>json<|message|>{"x": 1}'),
    ],
)
def test_a_call_is_read(name: FormatName, text: str) -> None:
    assert parse(text, name) == {"role": "assistant", "content": "", "tool_calls": [PARSED]}


def test_a_turn_has_reasoning_text_and_several_calls() -> None:
    message = parse(f"<think>\nHm.\n</think>\n\nWait.\n{CALL}\n{CALL}")
    assert message == {"role": "assistant", "content": "Wait.", "reasoning_content": "Hm.", "tool_calls": [PARSED] * 2}


@pytest.mark.parametrize(
    ("name", "prompt", "text"),
    [
        ("qwen_json", "", f"<think>{CALL}</think>No."),
        ("qwen_json", "", f"<think>{CALL}"),
        ("qwen_json", "<think>\n", CALL),
        ("harmony", "", "<|channel|>analysis to=functions.f<|message|>{}"),
        ("harmony", "", "<|channel|>analysis<|message|>to=functions.f<|channel|>commentary<|message|>{}"),
    ],
)
def test_a_call_inside_a_thought_does_not_count(name: FormatName, prompt: str, text: str) -> None:
    assert "tool_calls" not in parse(text, name, prompt)


@pytest.mark.parametrize("malformed", ["<tool_call>{</tool_call>", CALL.removesuffix("</tool_call>")])
def test_one_malformed_call_makes_the_whole_turn_text(malformed: str) -> None:
    text = CALL + malformed
    assert parse(text) == {"role": "assistant", "content": text}


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [("text", "7", "7"), ("x", "7", 7), ("x", "True", True), ("x", "[1]", [1]), ("x", "NaN", "NaN"), ("x", "a", "a")],
)
def test_xml_arguments_get_the_types_of_the_schema(key: str, text: str, value: Any) -> None:
    message = parse(
        f"<tool_call><function=f><parameter={key}>\n{text}\n</parameter></function></tool_call>", "qwen_xml"
    )
    assert message["tool_calls"][0]["function"]["arguments"] == {key: value}


@pytest.mark.parametrize("turn", HOSTILE_TURNS)
def test_a_hostile_turn_gives_plain_json(turn: str) -> None:
    assert "tool_calls" not in parse(HOSTILE_TURNS[turn])
    for name in get_args(FormatName):
        message = parse(HOSTILE_TURNS[turn], name)
        assert json.loads(json.dumps(message, allow_nan=False, ensure_ascii=False).encode()) == message


def test_an_xml_argument_keeps_its_indentation() -> None:
    message = parse(
        "<tool_call><function=f><parameter=text>\n  a\n  b\n</parameter></function></tool_call>", "qwen_xml"
    )
    assert message["tool_calls"][0]["function"]["arguments"] == {"text": "  a\n  b"}
