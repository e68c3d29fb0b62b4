"""Compare the CPU time of `prepare`, from files to shards, with the batch encoding of the `tokenizers` library.

The text is the Python source code of the installed packages. It is stored in several ways, as corpora are. The library
gets the same texts from memory, in batches of 1,000, and its result is thrown away. The two sides take turns, so that a
change of the machine's speed affects both. Blocks are smaller than usual, so that shards are written.
"""

from __future__ import annotations

import argparse
import json
import os
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from transformers import AutoTokenizer

from lab.harness.tables import print_table
from sentinel_market.train.data.prepare import prepare

_BATCH_SIZE: Final = 1000
_BLOCK_TOKENS: Final = 1 << 19
_FORMS: Final = {"web pages": 4000, "paragraphs": 500, "one text file": 4000, "a folder of texts": 8000}
"""The characters of a document in each form of a corpus."""


def read_text(characters: int) -> str:
    """Return the beginning of the sources of torch, without any special token."""
    texts, size = [], 0
    for path in sorted(Path(sysconfig.get_path("purelib"), "torch").rglob("*.py")):
        texts.append(path.read_text().replace("<|", "< |"))
        size += len(texts[-1])
        if size >= characters:
            break
    return "".join(texts)[:characters]


def write_corpus(folder: Path, form: str, texts: list[str], eos_token: str) -> None:
    """Write the documents in one of `_FORMS`."""
    folder.mkdir()
    if form == "one text file":
        (folder / "corpus.txt").write_text(eos_token.join(texts))
    elif form == "a folder of texts":
        for number, text in enumerate(texts):
            (folder / f"{number}.txt").write_text(text)
    else:
        rows = ({"text": text, "id": number, "url": f"pages/{number}"} for number, text in enumerate(texts))
        (folder / "corpus.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def encode_in_batches(tokenizer: Any, texts: list[str]) -> None:
    """Run the library alone."""
    for start in range(0, len(texts), _BATCH_SIZE):
        tokenizer.backend_tokenizer.encode_batch(texts[start : start + _BATCH_SIZE], add_special_tokens=False)


def prepare_afresh(tokenizer: Any, folder: Path) -> None:
    """Run `prepare` with an empty cache."""
    with (
        tempfile.TemporaryDirectory() as cache,
        patch.dict(os.environ, XDG_CACHE_HOME=cache),
        patch("sentinel_market.train.data.prepare.BLOCK_TOKENS", _BLOCK_TOKENS),
    ):
        corpus = prepare(folder, tokenizer, max_seq_len=2048, from_scratch=True).corpus
    assert corpus.shards, "pass more --characters"


def measure(function: Callable[[], None]) -> tuple[float, float]:
    """Return the seconds of CPU time and of wall time."""
    cpu, wall = time.process_time(), time.perf_counter()
    function()
    return time.process_time() - cpu, time.perf_counter() - wall


def compare(model: str, characters: int, forms: list[str], repeats: int) -> Iterator[list[str]]:
    """Yield a row of the table for each form."""
    tokenizer = AutoTokenizer.from_pretrained(model)
    text = read_text(characters)
    for form in forms:
        texts = [text[start : start + _FORMS[form]] for start in range(0, len(text), _FORMS[form])]
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary, "corpus")
            write_corpus(folder, form, texts, tokenizer.eos_token)
            sides = [partial(encode_in_batches, tokenizer, texts), partial(prepare_afresh, tokenizer, folder)]
            turns = [[measure(side) for side in sides] for _ in range(repeats)]
        (library_cpu, library_wall), (cpu, wall) = (map(sum, zip(*side)) for side in zip(*turns))  # noqa: B905
        cores = [f"{library_cpu / library_wall:.2f}", f"{cpu / wall:.2f}"]
        yield [form, f"{library_cpu / repeats:.1f}", f"{cpu / repeats:.1f}", f"{cpu / library_cpu:.2f}", *cores]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M")
    parser.add_argument("--characters", type=int, default=10_000_000)
    parser.add_argument("--form", action="append", choices=_FORMS)
    parser.add_argument("--repeats", type=int, default=2)
    arguments = parser.parse_args()
    print_table(
        ["corpus", "library, CPU s", "prepare, CPU s", "ratio", "library, busy cores", "prepare, busy cores"],
        compare(arguments.model, arguments.characters, arguments.form or list(_FORMS), arguments.repeats),
    )


if __name__ == "__main__":
    main()
