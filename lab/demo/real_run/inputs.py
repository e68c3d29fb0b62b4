"""The text of the real run, its untrained model and its recipe."""

import hashlib
import json
import re
import struct
import subprocess
import tempfile
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from tokenizers import ByteLevelBPETokenizer

from sentinel_market.utils.errors import UserError

MODEL: Final = "small-llama"
TRAIN: Final = "train.jsonl"
VALIDATION: Final = "validation.jsonl"
REPLICAS: Final = 2
STAGES: Final = 3
BATCH_SIZE: Final = 24
SEQ_LEN: Final = 128
STEP_TOKENS: Final = BATCH_SIZE * SEQ_LEN
_CONFIG: Final = {
    "model_type": "llama",
    "vocab_size": 2048,
    "hidden_size": 192,
    "intermediate_size": 512,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "max_position_embeddings": SEQ_LEN,
}
_END: Final = "<|end|>"
_PASSAGE_CHARACTERS: Final = 2000
_VALIDATION_STRIDE: Final = 40
_PACKAGE: Final = "r-cran-janeaustenr"
_DATABASE: Final = "usr/lib/R/site-library/janeaustenr/data/Rdata.rdb"
_DATABASE_SHA256: Final = "8fb5198960d0da724b1562f96e4221e5c1b41ff455000280b02c55980c3d8f21"
_OTHER_TEXT: Final = "pass text files of your own with --text"


def list_tune_arguments(folder: Path) -> list[str]:
    """Return the arguments of `sentinel` that the job and its baselines share, for a folder of `write_inputs`."""
    arguments = ["tune", str(folder / MODEL), str(folder / TRAIN), f"--validation={folder / VALIDATION}"]
    return [*arguments, "--eval-steps=64", "--eval-sequences=64", "--device=cpu"]


def fetch_novels() -> list[str]:
    """Return Jane Austen's six novels, which are in the public domain. This installs nothing, and needs no root.

    Raises:
        UserError: This machine cannot download Debian's package, or gets another version of the novels.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        try:
            subprocess.run(["apt-get", "download", _PACKAGE], cwd=folder, check=True, capture_output=True)
            subprocess.run(["dpkg-deb", "--extract", *folder.glob("*.deb"), folder], check=True, capture_output=True)
            database = (folder / _DATABASE).read_bytes()
        except OSError, subprocess.CalledProcessError:
            raise UserError(f"apt-get cannot download {_PACKAGE}; run `apt-get update`, or {_OTHER_TEXT}") from None
    if hashlib.sha256(database).hexdigest() != _DATABASE_SHA256:
        raise UserError(f"the novels in {_PACKAGE} are not those of Debian's version 1.0.0-1; {_OTHER_TEXT}")

    # Each object in R's database is its size in four bytes, and then a zlib stream.
    novels = []
    while database:
        stream = zlib.decompressobj()
        novel = "\n".join(_read_r_strings(stream.decompress(database[4:])))
        novels.append(novel.replace("_", ""))  # Underscores mark italics.
        database = stream.unused_data
    return novels


def _read_r_strings(data: bytes) -> Iterator[str]:
    """Yield the strings of a character vector, in version 3 of R's serialization."""
    (encoding_size,) = struct.unpack_from(">14xi", data)
    offset = 18 + encoding_size
    header = struct.Struct(">4xi")  # The vector and each string begin with their flags and their length.
    (count,) = header.unpack_from(data, offset)
    offset += header.size
    for _ in range(count):
        (size,) = header.unpack_from(data, offset)
        offset += header.size
        yield data[offset : offset + size].decode()
        offset += size


def write_inputs(folder: Path, texts: Sequence[str]) -> None:
    """Write `TRAIN`, `VALIDATION` and `MODEL`. Every 40th passage is held out, also from the tokenizer.

    Raises:
        UserError: The texts are too short.
    """
    from transformers import PreTrainedTokenizerFast

    passages: list[str] = []
    for text in texts:
        passages += _split_passages(text)
    if len(passages) < _VALIDATION_STRIDE:
        raise UserError(f"the text has only {len(passages)} passages; pass more, with empty lines between paragraphs")
    held_out = slice(_VALIDATION_STRIDE - 1, None, _VALIDATION_STRIDE)
    _write_rows(folder / VALIDATION, passages[held_out])
    del passages[held_out]
    _write_rows(folder / TRAIN, passages)

    bpe = ByteLevelBPETokenizer()
    bpe.train_from_iterator(iter(passages), _CONFIG["vocab_size"], special_tokens=[_END], show_progress=False)
    PreTrainedTokenizerFast(tokenizer_object=bpe, eos_token=_END).save_pretrained(folder / MODEL)  # type: ignore[no-untyped-call]
    (folder / MODEL / "config.json").write_text(json.dumps(_CONFIG, indent=2))


def _split_passages(text: str) -> Iterator[str]:
    """Yield passages of about a page, with each paragraph on one line."""
    passage = ""
    for paragraph in re.split(r"\n\s*\n", text):
        passage += " ".join(paragraph.split()) + "\n"
        if len(passage) >= _PASSAGE_CHARACTERS:
            yield passage.strip()
            passage = ""
    if passage.strip():
        yield passage.strip()


def _write_rows(file: Path, passages: Sequence[str]) -> None:
    with file.open("w") as rows:
        for passage in passages:
            print(json.dumps({"text": passage}), file=rows)
