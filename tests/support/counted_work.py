"""Counts the bytes that preparing a corpus reads, and the characters that it tokenizes."""

import io
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import Any
from unittest.mock import patch

from sentinel_market.train.data.cache import TokenCache


class CountingFile(io.FileIO):
    """A file that adds the bytes that are read from it to a total of the process."""

    total = 0

    def readinto(self, buffer: Any) -> int:
        """Read into the buffer, and count the bytes."""
        size = super().readinto(buffer) or 0
        CountingFile.total += size
        return size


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
