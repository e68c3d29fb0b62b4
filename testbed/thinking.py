"""The chat templates of models that think, as TRL ships them, and the ways to turn their thinking on and off."""

from functools import cache
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

SYSTEM = 'Say "it" {% briefly %},\n\\ café\u00a0ok'
QUESTION = {"role": "user", "content": "Colour 0?"}
MODES: dict[str, tuple[str, dict[str, Any], str]] = {
    "qwen3 on": ("qwen3", {}, "Hm."),
    "qwen3 off": ("qwen3", {"enable_thinking": False}, ""),
    "qwen3.5 on": ("qwen3_5_nothink", {"enable_thinking": True}, "Hm."),
    "qwen3.5 off": ("qwen3_5_think", {"enable_thinking": False}, ""),
    "qwen3.5 on by default": ("qwen3_5_think", {}, ""),
    "qwen3.5 off by default": ("qwen3_5_nothink", {}, ""),
    "gpt-oss high": ("gptoss", {"reasoning_effort": "high"}, "Hm."),
    "gpt-oss low": ("gptoss", {"reasoning_effort": "low"}, ""),
}
"""The template, its arguments, and the reasoning of the answers."""


def read_template(name: str) -> str:
    return Path(str(distribution("trl").locate_file(f"trl/chat_templates/{name}.jinja"))).read_text()


@cache
def make_tokenizer(name: str) -> PreTrainedTokenizerFast:
    """Return a shared tokenizer of at most 1,024 tokens. As in the real ones, a blank line can be one token."""
    template, backend = read_template(name), Tokenizer(models.BPE())
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=1000, initial_alphabet=alphabet, show_progress=False)
    backend.train_from_iterator([template, *["\n\n"] * 100], trainer)
    special = ["<|im_end|>", "<|im_start|>"]
    if name == "gptoss":
        special = ["<|return|>", "<|start|>", "<|message|>", "<|channel|>", "<|end|>"]
    backend.add_special_tokens(special)
    backend.add_tokens(["<think>", "</think>"])
    return PreTrainedTokenizerFast(tokenizer_object=backend, eos_token=special[0], chat_template=template)


def make_rows(arguments: dict[str, Any], reasoning: str = "", *, numbers: range = range(1, 3)) -> list[dict[str, Any]]:
    shared = {"system": SYSTEM, "completion": "red", "reasoning": reasoning, "chat_template_kwargs": arguments}
    return [{"prompt": f"Colour {number}?", **shared} for number in numbers]
