"""Prepare a weighted mixture of `.jsonl.zst` files that are far larger than the budget, and print what that takes.

Each source has its own letters and row length, so the shares are counted in the corpus itself. A token is a byte. Each
case runs in a forked process, and its memory is the growth of the peak resident set. The control has neither a budget
nor weights. Blocks are smaller than usual, so that a small budget becomes shards.
"""

from __future__ import annotations

import argparse
import io
import multiprocessing
import os
import resource
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pyarrow

from lab.harness.tables import print_table
from sentinel_market.engine.corpus.sequences import Sequences
from sentinel_market.engine.corpus.shards import make_shard_reader, open_local_shards
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.prepare import prepare

ALPHABETS = ("abcdefgh", "ijklmnop", "qrstuvwx")
WEIGHTS = (0.6, 0.3, 0.1)
ROW_TOKENS = (3000, 20_000, 500)
SEQ_LEN = 512
TOKENIZER = byte_tokenizer()


class CountingFile(io.FileIO):
    """A file that adds the bytes that are read from it to a total of the process."""

    total = 0

    def readinto(self, buffer: Any) -> int:
        """Read into the buffer, and count the bytes."""
        size = super().readinto(buffer) or 0
        CountingFile.total += size
        return size


def write_sources(folder: Path, tokens: int) -> list[Path]:
    """Write sources of equal size, with this many random tokens in all."""
    paths = [folder / f"{alphabet}.jsonl.zst" for alphabet in ALPHABETS]
    for path, alphabet, length in zip(paths, ALPHABETS, ROW_TOKENS, strict=True):
        generator = np.random.default_rng(0)
        with pyarrow.CompressedOutputStream(str(path), "zstd") as file:
            for _ in range(tokens // len(paths) // length):
                letters = generator.integers(ord(alphabet[0]), ord(alphabet[-1]) + 1, length, dtype=np.uint8)
                file.write(b'{"text": "%s"}\n' % letters.tobytes())
    return paths


def format_shares(parts: list[Sequences]) -> str:
    """Return the percentage of each source among the targets."""
    ids = [TOKENIZER.encode(alphabet) for alphabet in ALPHABETS]
    counts = [sum(int(np.isin(part.targets, own).sum()) for part in parts) for own in ids]
    return " / ".join(f"{100 * count / sum(counts):.2f}" for count in counts)


def measure(paths: list[Path], tokens: int | None, block_tokens: int) -> list[str]:
    """Prepare the sources, and return the measured cells of a row of the table."""
    open_file = Path.open

    def open_counting(path: Path, *args: Any, **kwargs: Any) -> Any:
        return io.BufferedReader(CountingFile(path)) if path in paths else open_file(path, *args, **kwargs)

    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with (
        patch.object(Path, "open", open_counting),
        patch("sentinel_market.train.data.prepare.BLOCK_TOKENS", block_tokens),
    ):
        weights = WEIGHTS if tokens else ()
        prepared = prepare(paths, TOKENIZER, weights=weights, tokens=tokens, seq_len=SEQ_LEN, max_seq_len=SEQ_LEN)
    growth = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
    corpus = prepared.corpus
    read_shard = make_shard_reader(open_local_shards(corpus), seq_len=SEQ_LEN, vocab_size=len(TOKENIZER))
    return [
        f"{CountingFile.total / 1e6:.2f} of {sum(path.stat().st_size for path in paths) / 1e6:.2f}",
        f"{growth / 1024:.0f}",
        f"{prepared.report.tokens:,}",
        format_shares([corpus.train, *map(read_shard, corpus.shards)]),
        format_shares([corpus.validation]),
    ]


def main() -> None:
    """Print a row for streams of 10 and 100 times the budget, and one for the control."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", type=int, default=3_000_000, help="the budget")
    parser.add_argument("--block-tokens", type=int, default=1_000_000)
    arguments = parser.parse_args()
    rows = []
    for factor, budget in ((10, arguments.tokens), (100, arguments.tokens), (10, None)):
        with (
            tempfile.TemporaryDirectory() as folder,
            patch.dict(os.environ, XDG_CACHE_HOME=folder),
            ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool,
        ):
            paths = write_sources(Path(folder), factor * arguments.tokens)
            cells = pool.submit(measure, paths, budget, arguments.block_tokens).result()
        rows.append([f"{factor}x" if budget else f"{factor}x, control", *cells])
    print(f"The weights are {WEIGHTS}.")
    print_table(("stream", "MB read", "peak MiB added", "tokens", "% of training", "% of validation"), rows)


if __name__ == "__main__":
    main()
