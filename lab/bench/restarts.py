"""Count what a restart tokenizes again, and what a dry run reads of a corpus and of one that is 100 times larger.

The corpus is this repository's documentation in shuffled paragraphs, as one `.jsonl` file. Each case runs in a forked
process, and one of them is killed with SIGKILL. Blocks are smaller than usual, so that the corpus becomes shards.
"""

from __future__ import annotations

import argparse
import io
import json
import multiprocessing
import os
import random
import signal
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import Any
from unittest.mock import patch

from lab.bench.streams import CountingFile
from lab.harness.tables import print_table
from sentinel_market.train.data.cache import TokenCache
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.planning.prepare import prepare_run
from sentinel_market.utils.files import cache_folder


@dataclass
class Counts:
    """The bytes that were read of the sources, and the characters that the tokenizer was given."""

    read: int = 0
    tokenized: int = 0


def _count_characters(value: Any) -> int:
    if isinstance(value, list | tuple):
        return sum(map(_count_characters, value))
    return len(value) if isinstance(value, str) else 0


@contextmanager
def count_work(*paths: Path, kill_after: float = float("inf"), kill: Any = signal.raise_signal) -> Iterator[Counts]:
    """Count the work on these files, and call `kill` with SIGKILL once `kill_after` characters are tokenized."""
    counts, open_file, call = Counts(), Path.open, TokenCache.call

    def open_counting(path: Path, *args: Any, **kwargs: Any) -> Any:
        return io.BufferedReader(CountingFile(path)) if path in paths else open_file(path, *args, **kwargs)

    def call_counting(cache: TokenCache, function: Any, *arguments: Any) -> Any:
        @wraps(function)
        def counting(*arguments: Any) -> Any:
            if counts.tokenized >= kill_after:
                kill(signal.SIGKILL)
            counts.tokenized += _count_characters(arguments)
            return function(*arguments)

        return call(cache, counting, *arguments)

    CountingFile.total = 0
    with patch.object(Path, "open", open_counting), patch.object(TokenCache, "call", call_counting):
        yield counts
    counts.read = CountingFile.total


def write_corpus(path: Path, size: int, copies: int) -> None:
    """Write about `size` bytes of documents, `copies` times."""
    pages = sorted(Path(__file__).parents[2].glob("docs/**/*.md"))
    paragraphs = [paragraph for page in pages for paragraph in page.read_text(encoding="utf-8").split("\n\n")]
    generator, content = random.Random(0), bytearray()
    while len(content) < size:
        content += json.dumps({"text": "\n\n".join(generator.sample(paragraphs, 8))}).encode() + b"\n"
    with path.open("wb") as file:
        file.writelines([content] * copies)


def measure(model: str, path: Path, *, dry_run: bool = False, kill_after: float = float("inf")) -> list[str]:
    """Prepare a run, and return the measured cells of a row of the table."""
    start = time.process_time()
    with (
        count_work(path, kill_after=kill_after) as counts,
        patch("sentinel_market.train.data.prepare.BLOCK_TOKENS", 1 << 20),
    ):
        run = prepare_run(model, path, TrainOptions(seq_len=512, trainable_tokens=()), dry_run=dry_run)
    seconds = time.process_time() - start
    assert run.report is not None
    kept = sum(file.stat().st_size for file in (cache_folder() / "tokens").rglob("*") if file.is_file())
    digest = "estimate" if run.report.is_estimate else run.request.data.digest[:8]
    numbers = path.stat().st_size, counts.read, counts.tokenized, run.report.tokens, kept
    return [*(f"{number:,}" for number in numbers), f"{seconds:.1f}", digest]


def main() -> None:
    """Print a row for each case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M")
    parser.add_argument("--megabytes", type=int, default=20)
    arguments = parser.parse_args()
    size, rows = arguments.megabytes * 10**6, []
    with tempfile.TemporaryDirectory() as directory:
        small, large = Path(directory, "1.jsonl"), Path(directory, "100.jsonl")
        write_corpus(small, size, 1)
        write_corpus(large, size, 100)
        cases: list[tuple[str, str, Path, dict[str, Any]]] = [
            ("first run", "a", small, {}),
            ("restart", "a", small, {}),
            ("killed", "b", small, {"kill_after": 0.75 * size}),
            ("restart after a kill at 75 %", "b", small, {}),
            ("dry run", "c", small, {"dry_run": True}),
            ("dry run, 100x", "d", large, {"dry_run": True}),
        ]
        hub = os.environ.get("HF_HOME") or str(cache_folder().with_name("huggingface"))
        for label, cache, path, options in cases:
            with (
                patch.dict(os.environ, XDG_CACHE_HOME=str(Path(directory, cache)), HF_HOME=hub),
                ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool,
                suppress(BrokenProcessPool),
            ):
                rows.append([label, *pool.submit(measure, arguments.model, path, **options).result()])
    header = ("case", "bytes", "bytes read", "characters tokenized", "tokens", "bytes kept", "CPU s", "digest")
    print_table(header, rows)


if __name__ == "__main__":
    main()
