"""Tiny tokenizers whose chat templates write tools, calls and replies."""

from __future__ import annotations

import json
import re
from typing import Any

from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

from sentinel_market.engine.config.tool_format import ToolFormat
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
    before_user="<|user|>",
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


def tokenizer_for(template: str) -> PreTrainedTokenizerFast:
    """Return a small BPE tokenizer with the markers of a template as added tokens.

    As in the real ones, punctuation can merge with the line breaks after it.
    """
    backend = Tokenizer(models.BPE())
    words = pre_tokenizers.Split(Regex(r" ?\w+| ?[^\s\w]+\n*|\s+"), "isolated")
    to_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    backend.pre_tokenizer = pre_tokenizers.Sequence([words, to_bytes])
    backend.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(vocab_size=600, initial_alphabet=to_bytes.alphabet(), show_progress=False)
    backend.train_from_iterator([template, *["\n\n", ".\n"] * 100], trainer)
    end = next((token for token in ("<|im_end|>", "<|eot_id|>", "<|return|>") if token in template), "</s>")
    backend.add_special_tokens([end, "<|constrain|>", *re.findall(r"<\|\w+\|>", template)])
    backend.add_tokens(re.findall(r"</?(?:think|tool_call|tool_response)>", template))
    return PreTrainedTokenizerFast(tokenizer_object=backend, bos_token="<s>", eos_token=end, chat_template=template)
