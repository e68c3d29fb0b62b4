"""Parses the tool calls in a model's turn, in the formats of Qwen3, Qwen3.5, Llama 3.1 and gpt-oss (Harmony).

A model can write anything, so parsing takes linear time.
"""

from __future__ import annotations

import math
import re
from contextlib import suppress
from typing import Any, Final

from pydantic_core import from_json

from sentinel_market.engine.config.tool_format import ToolFormat
from sentinel_market.train.rewards.answers import split_reasoning
from sentinel_market.train.rewards.inputs import Message

_MAX_DEPTH: Final = 32
_PYTHON_CONSTANTS: Final = {"True": "true", "False": "false", "None": "null"}
"""The templates that use XML write these three as Python does."""


def parse_turn(text: str, tool_format: ToolFormat, prompt: str = "") -> Message:
    """Return a turn as TRL's `parse_response` does. This never raises, and the result is valid JSON.

    A call inside a thought does not count. If any call is malformed, the turn has none, and all its text is content.

    Args:
        text: The turn without its stop token, decoded as for `split_reasoning`.
        prompt: The end of the text before the turn, which may have opened a thought.
    """
    reasoning, content = split_reasoning(text, prompt)
    reasoning_key = "reasoning_content"
    calls = []
    try:
        if tool_format.name == "harmony":
            reasoning_key = "thinking"
            earlier, _, last = text.rpartition("<|end|>")
            header, _, body = last.partition("<|message|>")
            # The recipient can come before or after the channel.
            recipient = re.search(r"to=functions\.([^ <]+)", header)
            if recipient and "<|channel|>commentary" in header:
                reasoning, content = split_reasoning(earlier, prompt)
                calls = [_as_call({"name": recipient[1], "arguments": _load_json(body)})]
        elif tool_format.name == "llama":
            start = re.search(r'\{\s*("type":\s*"function",\s*)?"name":\s*"[^"]+",\s*"parameters":', content)
            if start:
                calls = [_as_call(_load_json(content[start.start() :]), "parameters")]
                content = content[: start.start()]
        elif tool_format.name != "none":
            content, calls = _split_tagged_calls(content, tool_format)
    except ValueError:
        return {"role": "assistant", "content": text}
    message: Message = {"role": "assistant", "content": content.strip()}
    if reasoning:
        message[reasoning_key] = reasoning
    if calls:
        message["tool_calls"] = calls
    return message


def _split_tagged_calls(answer: str, tool_format: ToolFormat) -> tuple[str, list[dict[str, Any]]]:
    """Return the text outside `<tool_call>` tags, and the calls inside them. Raises ValueError."""
    *blocks, rest = answer.split("</tool_call>")
    if "<tool_call>" in rest:
        raise ValueError
    string_parameters = set(tool_format.string_parameters)
    content = ""
    calls = []
    for block in blocks:
        before, _, body = block.partition("<tool_call>")
        content += before
        function = _load_xml(body, string_parameters) if tool_format.name == "qwen_xml" else _load_json(body)
        calls.append(_as_call(function))
    return content + rest, calls


def _load_xml(body: str, string_parameters: set[str]) -> dict[str, Any] | None:
    """Parse `<function=NAME><parameter=KEY>VALUE</parameter>...`. Return None if the body has another form."""
    name = re.match(r"\s*<function=([^\n>]{1,256})>", body)
    if not name:
        return None
    arguments = {}
    for parameter in body.split("</parameter>")[:-1]:
        _, _, key_and_value = parameter.partition("<parameter=")
        key, _, value = key_and_value.partition(">")
        arguments[key] = value.removeprefix("\n").removesuffix("\n")  # Code must keep its indentation.
        if f"{name[1]}.{key}" not in string_parameters:
            with suppress(ValueError):  # The tool then gets the text, as in TRL.
                arguments[key] = _load_json(_PYTHON_CONSTANTS.get(value.strip(), value))
    return {"name": name[1], "arguments": arguments}


def _as_call(function: object, arguments_key: str = "arguments") -> dict[str, Any]:
    """Return an entry of `tool_calls`. Non-dict arguments are passed through, and fail when the tool is called."""
    match function:
        case {"name": str(name), **others}:
            return {"type": "function", "function": {"name": name, "arguments": others.get(arguments_key) or {}}}
    raise ValueError


def _load_json(text: str) -> Any:
    """Parse JSON, or raise ValueError. Unlike `json.loads`, this refuses lone surrogates, which UTF-8 cannot hold."""
    value = from_json(text.encode())
    _require_plain(value, _MAX_DEPTH)
    return value


def _require_plain(value: object, max_depth: int) -> None:
    """Raise ValueError for deep nesting, NaN and infinity, which could not be passed on to a tool or a reward."""
    if max_depth < 0:
        raise ValueError
    match value:
        case float() if not math.isfinite(value):
            raise ValueError
        case dict():
            _require_plain(list(value.values()), max_depth)
        case list():
            for item in value:
                _require_plain(item, max_depth - 1)
