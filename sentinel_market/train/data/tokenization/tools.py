"""Finds out how a chat template writes tool calls and replies, by rendering small chats with it."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, get_args

from sentinel_market.engine.config.tool_format import TOOL_NAME, FormatName, ToolFormat
from sentinel_market.train.data.errors import DropRowError, RefuseDataError
from sentinel_market.train.data.parsing.examples import ChatExample
from sentinel_market.train.data.parsing.messages import Message, ToolCall
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.rewards.formats import parse_turn
from sentinel_market.train.rewards.replies import render_replies
from sentinel_market.utils.errors import ConfigError

_PLACEHOLDER: Final = "__text__"
_AWKWARD_REPLY: Final = ' <a> "é" \\\n\tb\n'
"""A reply that shows whether a template trims or escapes anything."""
_ARGUMENTS: Final = {"city": "Le Mans", "days": [1]}


def encode_open_prompt(encoder: Encoder, chat: ChatExample) -> list[int]:
    """Return a prompt's tokens up to the end of the user's text, which an environment's `reset` can continue.

    Raises:
        DropRowError: The prompt does not end with a user's message, or the template rejects it.
        RefuseDataError: The template drops a part of it.
    """
    *earlier, last = chat.messages
    if last.role != "user":
        raise DropRowError("the prompt of an episode must end with a user message")
    marked = replace(chat, messages=(*earlier, Message("user", last.content + _PLACEHOLDER)))
    rendered = encoder.template.render_chat_prompt(marked)
    open_prompt, _, _ = rendered.rpartition(_PLACEHOLDER)
    return encoder.tokenize(open_prompt)


def detect_tool_format(
    encoder: Encoder, tools: Sequence[dict[str, Any]], template_kwargs: dict[str, Any]
) -> ToolFormat:
    """Return the format that parses the chat template's tool calls, and writes tool replies as the template does.

    Args:
        tools: The JSON schemas of all tools, as `apply_chat_template` takes them.
        template_kwargs: The template's arguments, such as `enable_thinking`. They hold for all episodes.

    Raises:
        ConfigError: No format fits the template.
    """
    chat = ChatExample((), tuple(tools), template_kwargs)
    # The last two errors come from a malformed schema, which a stranger's result can hold.
    mismatches = (DropRowError, RefuseDataError, ValueError, KeyError, TypeError)
    if not tools:
        with suppress(*mismatches):
            return _probe_conversation(encoder, chat)
        raise ConfigError("the chat template cannot continue a chat; use a chat model, or add --chat-template FILE")
    for name in get_args(FormatName):
        with suppress(*mismatches):
            return _probe(name, encoder, chat)
    raise ConfigError(
        "the chat template does not write these tools, their calls and their replies as Qwen3, Qwen3.5, Llama 3.1 or "
        "gpt-oss does; use such a model, or add --chat-template FILE"
    )


def _probe_conversation(encoder: Encoder, empty_chat: ChatExample) -> ToolFormat:
    """Return a format without calls, which has the texts around a user's message. Raises ValueError."""

    def render(text: str) -> str:
        messages = (Message("user", "Hello"), Message("assistant", _PLACEHOLDER), Message("user", text))
        return encoder.template.render_chat_prompt(replace(empty_chat, messages=messages))

    chat = render(_PLACEHOLDER)
    _, after_turn, after_user = chat.split(_PLACEHOLDER)
    # The model samples the stop token itself. Harmony writes <|end|> in its place in an earlier turn.
    end_of_turn = rf"{re.escape(encoder.template.end_of_answer)}|<\|end\|>"
    before_user = re.split(end_of_turn, after_turn, maxsplit=1)[-1]
    trims_user = render(_PLACEHOLDER + " ") == chat
    return ToolFormat(name="none", before_user=before_user, after_user=after_user, trims_user=trims_user)


def _probe(name: FormatName, encoder: Encoder, empty_chat: ChatExample) -> ToolFormat:
    """Cut the texts of a format out of rendered chats, and check them. Raises ValueError if it does not fit."""
    num_calls = 2 if name.startswith("qwen") else 1

    def render(*replies: str) -> str:
        """Render a question, and for each reply a turn whose calls all get that reply."""
        messages = [Message("user", _PLACEHOLDER)]
        for reply in replies:
            calls = (ToolCall(TOOL_NAME, _ARGUMENTS),) * num_calls
            messages.append(Message("assistant", "", tool_calls=calls))
            messages += [Message("tool", reply, tool_name=TOOL_NAME)] * num_calls
        return encoder.template.render_chat_prompt(replace(empty_chat, messages=tuple(messages)))

    prompt = render()
    answered = render(_PLACEHOLDER)
    _, after_user = prompt.split(_PLACEHOLDER)
    _, until_replies, *between_replies, after_replies = re.split(f'"?{_PLACEHOLDER}"?', answered)
    from_turn = _without_thoughts(until_replies).removeprefix(_without_thoughts(after_user))
    stop_tokens = [encoder.template.end_of_answer, *encoder.template.call_end_tokens]
    stop_pattern = "|".join(map(re.escape, stop_tokens))
    turn, stop, before_replies = re.split(f"({stop_pattern})", from_turn, maxsplit=1)
    tool_format = replace(
        _probe_conversation(encoder, empty_chat),
        name=name,
        after_user=after_user,
        before_replies=before_replies,
        between_replies="".join(between_replies),
        after_replies=after_replies,
        trims_replies=render(_PLACEHOLDER + " ") == answered,
        quotes_replies=f'"{_PLACEHOLDER}"' in answered,
        string_parameters=tuple(_list_string_parameters(empty_chat.tools)) if name == "qwen_xml" else (),
    )

    call = {"type": "function", "function": {"name": TOOL_NAME, "arguments": _ARGUMENTS}}
    if parse_turn(turn, tool_format).get("tool_calls") != [call] * num_calls:
        raise ValueError
    # Two turns show whether the template numbers its replies, or rewrites earlier text.
    pairs = render_replies([{"name": TOOL_NAME, "content": _AWKWARD_REPLY}] * num_calls, tool_format)
    replies_text = "".join(header + text for header, text in pairs)
    episode = prompt + 2 * (turn + stop + replies_text)
    if _without_thoughts(episode) != _without_thoughts(render(_AWKWARD_REPLY, _AWKWARD_REPLY)):
        raise ValueError
    return tool_format


def _without_thoughts(text: str) -> str:
    """Remove the tags of empty think blocks, which templates write in some turns and not in others."""
    return re.sub(r"</?think>\s*", "", text)


def _list_string_parameters(tools: Sequence[dict[str, Any]]) -> Iterator[str]:
    for tool in tools:
        match tool["function"]:
            case {"name": name, "parameters": {"properties": dict(properties)}}:
                for key, schema in properties.items():
                    if isinstance(schema, dict) and "string" in str(schema.get("type")):
                        yield f"{name}.{key}"
