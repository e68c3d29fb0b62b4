"""Tokenizers as users train them for a new model."""

from functools import cache
from pathlib import Path
from typing import Any

from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers
from transformers import PreTrainedTokenizerFast

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer

HARD_TEXT = (
    "I'LL say it's 1234567 or 3.14159, isn't it?!\n\n\tif (x==10):  \r\n    return a_b/c;\n \n"
    "Größe École нещо 世界 \U0001f999\u200d\u2705 ²½ ٣٤٥ a  1  b\u00a0c   "
)
"""The pre-tokenizers split this text in different places."""
_WORDS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|DIGITS| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)


@cache
def train_tokenizer(kind: str) -> Any:
    """Train a BPE of 900 tokens. `kind` starts with a pre-tokenizer of llama.cpp, or is "bytes" or "byte fallback"."""
    if kind == "bytes":
        return byte_tokenizer()
    name = kind.split(maxsplit=1)[0]
    bpe: Any = Tokenizer(models.BPE(ignore_merges=name == "llama-bpe", byte_fallback=name == "byte"))
    bpe.decoder = decoders.ByteLevel()
    bpe.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    if name == "smollm":
        bpe.pre_tokenizer = pre_tokenizers.Sequence([pre_tokenizers.Digits(individual_digits=True), bpe.pre_tokenizer])
    elif name == "byte":
        bpe.pre_tokenizer = pre_tokenizers.Metaspace()
        bpe.decoder = decoders.Sequence([decoders.ByteFallback(), decoders.Metaspace()])
    elif name != "gpt-2":
        pattern = Regex(_WORDS.replace("DIGITS", r"\p{N}" if name == "qwen2" else r"\p{N}{1,3}"))
        to_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
        bpe.pre_tokenizer = pre_tokenizers.Sequence([pre_tokenizers.Split(pattern, "isolated"), to_bytes])
    if name == "qwen2":
        bpe.normalizer = normalizers.NFC()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=900, special_tokens=["<eos>", "<bos>"], initial_alphabet=alphabet, show_progress=False
    )
    bpe.train_from_iterator([(Path(__file__).parents[2] / "SECURITY.md").read_text(), *[HARD_TEXT] * 20], trainer)
    if kind.endswith("start token"):
        bpe.post_processor = processors.TemplateProcessing(single="<bos> $A", special_tokens=[("<bos>", 1)])
    return PreTrainedTokenizerFast(tokenizer_object=bpe, eos_token="<eos>", bos_token="<bos>")
