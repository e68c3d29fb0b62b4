"""Finding the format of a chat template, and reading turns from their tokens."""

from __future__ import annotations

from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.config.tool_format import ToolFormat
from sentinel_market.engine.corpus.vocabulary import make_vocabulary
from sentinel_market.train.data.errors import DropRowError
from sentinel_market.train.data.parsing.examples import ChatExample
from sentinel_market.train.data.parsing.messages import Message
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenization.tools import detect_tool_format, encode_open_prompt
from sentinel_market.train.rewards.decoding import read_completion
from sentinel_market.train.rewards.replies import render_replies
from sentinel_market.utils.errors import ConfigError
from testbed.thinking import read_template
from testbed.tool_templates import TOOL_FORMAT, TOOL_TEMPLATE, tokenizer_for, tool_tokenizer
from tests.support.tool_formats import MAIN_TEMPLATES

PARAMETERS = {"type": "object", "properties": {"text": {"type": "string"}, "count": {"type": "integer"}}}
TOOLS = [{"type": "function", "function": {"name": "f", "description": "Count.", "parameters": PARAMETERS}}]
CALL = {"type": "function", "function": {"name": "f", "arguments": {}}}


def detect(template: str, **kwargs: Any) -> ToolFormat:
    return detect_tool_format(Encoder(tokenizer_for(template)), TOOLS, kwargs)


def read_turn(template: str, text: str, *, has_tools: bool = True) -> dict[str, Any]:
    tokenizer = tokenizer_for(read_template(template))
    encoder = Encoder(tokenizer)
    sampling = SamplingSection(max_tokens=99, stop_tokens=(encoder.end_id, *encoder.call_end_ids), rewards=())
    if has_tools:
        sampling = replace(sampling, tool_format=detect_tool_format(encoder, TOOLS, {}))
    completion = read_completion(
        make_vocabulary(tokenizer, len(tokenizer)).decode, [], encoder.tokenize(text), sampling
    )
    assert completion.finished
    return completion.messages[0]


def test_the_texts_around_replies_come_from_the_template() -> None:
    assert detect_tool_format(Encoder(tool_tokenizer()), TOOLS, {}) == TOOL_FORMAT


def test_the_templates_of_the_examples_have_qwens_format() -> None:
    paths = (Path(__file__).parents[4] / "examples").glob("*/chat_template.jinja")
    assert {detect(path.read_text()).name for path in paths} == {"qwen_json"}


def test_the_arguments_of_the_template_hold_in_later_turns() -> None:
    assert detect(read_template("qwen3"), enable_thinking=False).after_replies.endswith("</think>\n\n")


def test_xml_knows_the_parameters_that_are_strings() -> None:
    assert detect(read_template("qwen3_5_think")).string_parameters == ("f.text",)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("{% if tools %}", "{% if false %}"),
        ("<tool_call>", "<call>"),
        ("{{ message.content }}", "{{ loop.index if message.role == 'tool' }}{{ message.content }}"),
        ("{{ message.content }}", "{{ message.content | replace('\t', ' ') }}"),
        ("{% if tools %}", "{{ messages | length }}{% if tools %}"),
    ],
    ids=["no tools", "other calls", "numbered replies", "changed replies", "changed start"],
)
def test_a_template_that_no_format_reproduces_is_refused(old: str, new: str) -> None:
    with pytest.raises(ConfigError, match="--chat-template"):
        detect(TOOL_TEMPLATE.replace(old, new))


def test_an_open_prompt_keeps_the_white_space_before_the_text_of_reset() -> None:
    encoder = Encoder(tokenizer_for(read_template("llama3_1")))
    assert encoder.decode(encode_open_prompt(encoder, ChatExample((Message("user", "Board:\n"),)))).endswith("Board:\n")


def test_a_prefill_is_no_open_prompt() -> None:
    with pytest.raises(DropRowError, match="user message"):
        encode_open_prompt(Encoder(tool_tokenizer()), ChatExample((Message("user", "a"), Message("assistant", "b"))))


def test_harmonys_constrained_call_is_read_from_its_tokens() -> None:
    thought = "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant"
    message = read_turn(
        "gptoss", thought + "<|channel|>commentary to=functions.f<|constrain|>json<|message|>{}<|call|>"
    )
    assert message == {"role": "assistant", "content": "", "thinking": "Hm.", "tool_calls": [CALL]}


def test_llamas_tagged_call_is_read_from_its_tokens() -> None:
    message = read_turn("llama3_1", '<|python_tag|>{"name": "f", "parameters": {}}<|eom_id|>')
    assert message == {"role": "assistant", "content": "", "tool_calls": [CALL]}


def test_without_tools_the_content_keeps_its_thought() -> None:
    message = read_turn("qwen3", "<think>Hm.</think>7<|im_end|>", has_tools=False)
    assert message == {"role": "assistant", "content": "<think>Hm.</think>7", "reasoning_content": "Hm."}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "tools"), [*((name, TOOLS) for name in MAIN_TEMPLATES), ("gemma3", []), ("phi3", [])])
def test_a_later_message_of_the_user_has_the_text_of_the_template(name: str, tools: list[Any]) -> None:
    tokenizer = tokenizer_for(read_template(name))
    tokenizer.add_special_tokens({"additional_special_tokens": ["<end_of_turn>"]})
    encoder = Encoder(tokenizer)
    pairs = render_replies([{"role": "user", "content": " Why?\n"}], detect_tool_format(encoder, tools, {}))
    messages = (Message("user", "Go."), Message("assistant", "Never."), Message("user", " Why?\n"))
    chat = encoder.template.render_chat_prompt(ChatExample(messages, tuple(tools)))
    assert "".join(chain(*pairs)) == chat.partition("Never.<")[2].partition(">")[2]
