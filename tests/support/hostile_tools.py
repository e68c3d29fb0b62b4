"""Broken `tokenizer.json` files, which are variants of `tool_tokenizer`, and hostile turns of a model."""

from __future__ import annotations

import json
from typing import Any

from testbed.tool_templates import tokenizer_json, tool_tokenizer

HONEST_TOKENIZER = tokenizer_json(tool_tokenizer())
_MODEL = json.loads(HONEST_TOKENIZER)["model"]


def changed_tokenizer(**parts: Any) -> bytes:
    return json.dumps(json.loads(HONEST_TOKENIZER) | parts).encode()


def replacing(*rules: tuple[str, str]) -> bytes:
    """Return a tokenizer whose normalizer replaces these patterns in turn."""
    steps = [{"type": "Replace", "pattern": {"Regex": pattern}, "content": text} for pattern, text in rules]
    return changed_tokenizer(normalizer={"type": "Sequence", "normalizers": steps})


FAILING_TOKENIZERS = {
    "no JSON": b"\xff" * 200_000,
    "deep JSON": b'{"normalizer":' + b"[" * 100_000,
    "dropout": changed_tokenizer(model=_MODEL | {"dropout": 0.5}),
    "ids out of range": changed_tokenizer(
        model=_MODEL | {"vocab": {token: index + 10**6 for token, index in _MODEL["vocab"].items()}}
    ),
    "missing unknown token": changed_tokenizer(model={"type": "WordLevel", "vocab": {}, "unk_token": "?"}),
    "only an added token": changed_tokenizer(
        model={"type": "WordLevel", "vocab": {"<|end|>": 0}, "unk_token": "<|end|>"}
    ),
}
"""Each fails on any text that is not empty."""

_PADDING = {"strategy": {"Fixed": 10**9}, "direction": "Left", "pad_id": 256, "pad_type_id": 0, "pad_token": "<|end|>"}
HARMLESS_TOKENIZERS = {
    "padding": changed_tokenizer(padding=_PADDING),
    "truncation": changed_tokenizer(truncation={"max_length": 1, "strategy": "LongestFirst", "stride": 0}),
    "post-processor": changed_tokenizer(post_processor={"type": "BertProcessing", "sep": ["", 256], "cls": ["", 257]}),
}
"""Each gives the tokens of `HONEST_TOKENIZER`, because its setting is ignored."""


def _with_argument(value: str) -> str:
    return '<tool_call>{"name": "f", "arguments": {"x": ' + value + "}}</tool_call>"


HOSTILE_TURNS = {
    "deep lists": _with_argument("[" * 100_000),
    "deep but valid objects": _with_argument('{"a":' * 100 + "1" + "}" * 100),
    "NaN": _with_argument("NaN"),
    "overflow": _with_argument("1e999"),
    "long integer": _with_argument("9" * 100_000),
    "lone surrogate": _with_argument(r'"\ud800"'),
    "name is a list": '<tool_call>{"name": ["f"]}</tool_call>',
    "open tags": "<tool_call>" * 100_000,
    "spaces": "<tool_call><function=f><parameter=x>" + " " * 200_000 + "x</tool_call>",
    "open parameters": "<tool_call><function=f>" + "<parameter=" * 100_000 + "</tool_call>",
    "open objects": '{"name": "' * 100_000,
    "open recipients": "<|channel|>commentary " + "to=functions." * 100_000,
}
"""None of them has a call in Qwen3's format."""
