"""Runs llama.cpp's converter, and adds the vocabulary of a tokenizer that the converter does not know.

The converter recognizes a BPE by a hash of the ids that it gives to one text, so it knows only published tokenizers.
But llama.cpp needs only the name of the pre-tokenizer, which `name_pre_tokenizer` finds in `tokenizer.json`.

`export` runs this module as a child process, with the arguments SCRIPT PRE_TOKENIZER and those of the script.

This depends on private methods of the converter, which `tests/integration/services/test_gguf.py` runs.
"""

import importlib
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from tokenizers.pre_tokenizers import ByteLevel

UNKNOWN_TOKENIZER: Final = 3
"""The exit code if neither the converter nor `name_pre_tokenizer` knows the tokenizer."""
OLLAMA_WARNING: Final = (
    "Run this model with llama.cpp. For some families, such as Qwen3 and Gemma 3, Ollama splits text as for the "
    "published model, and so differently from this model's own tokenizer."
)
_LLAMA_3: Final = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+"
    r"|\s+(?!\S)|\s+"
)
_BYTES: Final = {"type": "ByteLevel", "add_prefix_space": False, "use_regex": False}
_GPT_2: Final = {**_BYTES, "use_regex": True}
_SPLIT: Final = {"type": "Split", "behavior": "Isolated", "invert": False}
_PRE_TOKENIZERS: Final = (
    ("gpt-2", False, [_GPT_2]),
    ("smollm", False, [{"type": "Digits", "individual_digits": True}, _GPT_2]),
    ("llama-bpe", True, [{**_SPLIT, "pattern": {"Regex": _LLAMA_3}}, _BYTES]),
    ("dbrx", False, [{**_SPLIT, "pattern": {"Regex": _LLAMA_3}}, _BYTES]),
    ("qwen2", False, [{**_SPLIT, "pattern": {"Regex": _LLAMA_3.replace("{1,3}", "")}}, _BYTES]),
)
"""Each name in llama.cpp, with the BPE's `ignore_merges` and the steps in `tokenizer.json` that it stands for."""


def name_pre_tokenizer(tokenizer: Mapping[str, Any]) -> str:
    """Return the pre-tokenizer with which llama.cpp gives the tokens of this `tokenizer.json`, or "" if it has none.

    llama.cpp normalizes no text. NFC is accepted, because it leaves most text as it is.
    """
    model = tokenizer["model"]
    if (
        model["type"] != "BPE"
        or tokenizer["normalizer"] not in (None, {"type": "NFC"})
        or any(map(model.get, ("dropout", "continuing_subword_prefix", "end_of_word_suffix")))
        or any(token["lstrip"] or token["rstrip"] or token["single_word"] for token in tokenizer["added_tokens"])
        or set(ByteLevel.alphabet()).difference(model["vocab"])
    ):
        return ""
    pre_tokenizer = tokenizer["pre_tokenizer"] or {}
    steps = pre_tokenizer.get("pretokenizers", [pre_tokenizer])
    steps = [{key: value for key, value in step.items() if key != "trim_offsets"} for step in steps]
    if steps == [_BYTES] and not model["merges"]:
        steps = [_GPT_2]  # Each byte is a token, wherever the text is split.
    for name, ignore_merges, known_steps in _PRE_TOKENIZERS:
        if ignore_merges == model["ignore_merges"] and known_steps == steps:
            return name
    return ""


def _set_vocabulary(model: Any, pre_tokenizer: str) -> None:
    """Write the vocabulary as the converter's class for the model does, or else as a byte-level BPE."""
    # This fallback of the converter drops the order of the merges, and so silently gives other tokens.
    model._set_vocab_llama_hf = model._set_vocab_gpt2
    try:
        type(model).set_vocab(model)
    except NotImplementedError, FileNotFoundError, ValueError:  # The hash is unknown, or tokenizer.model is missing.
        if not pre_tokenizer:
            sys.exit(UNKNOWN_TOKENIZER)
        # These two are defaults, which the tokenizer's own start token and merges replace.
        # The dummy merge is needed because llama.cpp refuses a BPE without any.
        model.gguf_writer.add_add_bos_token(False)
        model.gguf_writer.add_token_merges(["<no> <merge>"])
        model.get_vocab_base_pre = lambda _: pre_tokenizer
        model._set_vocab_gpt2()
        if model.hparams["model_type"] != "llama":
            sys.stdout.write(OLLAMA_WARNING)


def _convert(script: Path, pre_tokenizer: str) -> None:
    sys.path.insert(0, str(script.parent))
    converter = importlib.import_module(script.stem)
    write = converter.ModelBase.write

    def write_with_vocabulary(model: Any) -> None:
        model.set_vocab = partial(_set_vocabulary, model, pre_tokenizer)
        if "n_positions" in model.hparams:  # The converter reads GPT-2's context under an obsolete name.
            model.hparams["n_ctx"] = model.hparams["n_positions"]
        write(model)

    converter.ModelBase.write = write_with_vocabulary
    converter.main()


if __name__ == "__main__":
    _convert(Path(sys.argv.pop(1)), sys.argv.pop(1))
