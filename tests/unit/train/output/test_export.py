"""The Modelfile and the pre-tokenizer. `tests/integration/services/test_gguf.py` runs the exported model."""

import json
from typing import Any

import pytest

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.output.converter import name_pre_tokenizer
from sentinel_market.train.output.export import make_modelfile
from tests.support.own_tokenizers import train_tokenizer

REJECT_SYSTEM = "{% if messages[0].role == 'system' %}{{ raise_exception('no system role') }}{% endif %}"


def test_a_template_that_rejects_system_messages_is_exported_without_them() -> None:
    tokenizer = byte_tokenizer()
    assert ".System" in make_modelfile(tokenizer, chat=True)

    tokenizer.chat_template = REJECT_SYSTEM + tokenizer.chat_template

    assert ".System" not in make_modelfile(tokenizer, chat=True)


def read_tokenizer(kind: str) -> Any:
    return json.loads(train_tokenizer(kind).backend_tokenizer.to_str())


@pytest.mark.parametrize("kind", ["gpt-2", "smollm", "llama-bpe", "dbrx", "qwen2", "bytes", "byte fallback"])
def test_a_pre_tokenizer_gets_its_name_in_llama_cpp(kind: str) -> None:
    assert name_pre_tokenizer(read_tokenizer(kind)) == {"bytes": "gpt-2", "byte fallback": ""}.get(kind, kind)


@pytest.mark.parametrize(
    ("part", "changes"),
    [
        ("pre_tokenizer", {"add_prefix_space": True}),
        ("pre_tokenizer", {"use_regex": False}),
        ("normalizer", {"type": "Lowercase"}),
        ("model", {"type": "WordPiece"}),
        ("model", {"ignore_merges": True}),
        ("model", {"end_of_word_suffix": "</w>"}),
        ("model", {"vocab": {"a": 0}}),
        ("added_tokens", {"lstrip": True}),
    ],
)
def test_a_setting_that_llama_cpp_would_ignore_leaves_no_name(part: str, changes: dict[str, Any]) -> None:
    tokenizer = read_tokenizer("gpt-2")
    if part == "added_tokens":
        tokenizer[part][0] |= changes
    else:
        tokenizer[part] = (tokenizer[part] or {}) | changes

    assert not name_pre_tokenizer(tokenizer)
