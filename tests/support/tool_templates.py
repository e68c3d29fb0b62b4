"""A tiny tokenizer whose chat template writes tools, calls and replies."""

from __future__ import annotations

import json
from typing import Any

from transformers import PreTrainedTokenizerFast

from sentinel_market.train.config.tool_format import ToolFormat
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer

TOOL_TEMPLATE = (
    "{% if tools %}<|system|>{{ tools | map(attribute='function.name') | join(' ') }}<|end|>{% endif %}"
    "{% for message in messages %}<|{{ 'system' if message.role == 'tool' else message.role }}|>{{ message.content }}"
    "{% for call in message.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
    "<|end|>{% endfor %}{% if add_generation_prompt %}<|assistant|>{% endif %}"
)
"""A template for `byte_tokenizer`. It shows only the names of the tools, so that prompts are short."""
TOOL_FORMAT = ToolFormat(
    name="qwen_json",
    after_user="<|end|><|assistant|>",
    before_replies="<|system|>",
    between_replies="<|end|><|system|>",
    after_replies="<|end|><|assistant|>",
)


def write_call(name: str, /, **arguments: Any) -> str:
    return f"<tool_call>{json.dumps({'name': name, 'arguments': arguments})}</tool_call>"


def tool_tokenizer(*calls: str) -> PreTrainedTokenizerFast:
    """Return `byte_tokenizer` with `TOOL_TEMPLATE`.

    Each of `calls` becomes one token, from id 260 on, so that even a random model calls tools.
    """
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = TOOL_TEMPLATE
    tokenizer.add_tokens(list(calls))
    return tokenizer


def tokenizer_json(tokenizer: PreTrainedTokenizerFast) -> bytes:
    return str(tokenizer.backend_tokenizer.to_str()).encode()
