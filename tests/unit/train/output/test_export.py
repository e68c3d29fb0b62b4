"""The Modelfile for Ollama. `tests/integration/services/test_gguf.py` runs the exported model."""

from __future__ import annotations

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.output.export import make_modelfile

REJECT_SYSTEM = "{% if messages[0].role == 'system' %}{{ raise_exception('no system role') }}{% endif %}"


def test_a_template_that_rejects_system_messages_is_exported_without_them() -> None:
    tokenizer = byte_tokenizer()
    assert ".System" in make_modelfile(tokenizer, chat=True)

    tokenizer.chat_template = REJECT_SYSTEM + tokenizer.chat_template

    assert ".System" not in make_modelfile(tokenizer, chat=True)
