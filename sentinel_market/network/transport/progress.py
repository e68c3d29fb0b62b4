"""A progress bar for the uploads and downloads that a user waits for."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from time import monotonic
from typing import Final

import click
from huggingface_hub.utils.tqdm import tqdm

from sentinel_market.network.transport.client import CoordinatorClient

_TERMINAL_SECONDS: Final = 1
_PIPE_SECONDS: Final = 10
_COUNT_SECONDS: Final = 60
_ERASE_LINE: Final = "\x1b[K"  # click leaves this code out in a pipe.


@contextmanager
def show_transfer(coordinator: CoordinatorClient, title: str, total_bytes: int | None = None) -> Iterator[None]:
    """Show on stderr how many bytes of blobs the client has transferred inside this block.

    A terminal's bar is redrawn every second, and a pipe gets a line every 10 seconds. A shorter transfer shows nothing.
    """
    is_terminal = sys.stderr.isatty()
    interval = _TERMINAL_SECONDS if is_terminal else _PIPE_SECONDS
    line_end = "\r" if is_terminal else "\n"
    began_at = shown_at = monotonic()
    done_bytes = 0

    def advance(num_bytes: int) -> None:
        nonlocal done_bytes, shown_at
        done_bytes += num_bytes
        if monotonic() - shown_at >= interval:
            shown_at = monotonic()
            bar = tqdm.format_meter(
                done_bytes, total_bytes, shown_at - began_at, prefix=title, unit="B", unit_scale=True
            )
            _replace_line(bar + line_end)

    coordinator.on_transfer = advance
    try:
        yield
    finally:
        coordinator.on_transfer = None
        _replace_line("")


class BlobCounter:
    """Shows the progress of a long series of small transfers between other output, with a line a minute on stderr."""

    def __init__(self, title: str, total: int) -> None:
        self._title = title
        self._total = total
        self._done = 0
        self._shown_at = monotonic()

    def advance(self) -> None:
        """Count one more blob."""
        self._done += 1
        if monotonic() - self._shown_at >= _COUNT_SECONDS:
            self._shown_at = monotonic()
            _replace_line(f"{self._title}: {self._done:,} of {self._total:,}.\n")


def _replace_line(text: str) -> None:
    with suppress(OSError):  # A closed terminal or pipe must not end the transfer.
        click.echo(_ERASE_LINE + text, nl=False, err=True)
