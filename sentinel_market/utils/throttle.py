"""Bandwidth limiting."""

import math
import threading
import time
from typing import Final

_BURST_SECONDS: Final = 0.1
"""The size of the bucket: an idle link saves up at most this many seconds of bandwidth."""


class Throttle:
    """A token bucket for one direction of a link, which threads may share. With None it has no limit."""

    def __init__(self, bits_per_second: int | None = None) -> None:
        self._bits_per_second = bits_per_second
        self._lock = threading.Lock()
        self._free_at = -math.inf

    def wait(self, num_bytes: int) -> None:
        """Sleep until the limit allows this many more bytes."""
        if self._bits_per_second is None:
            return
        with self._lock:
            now = time.monotonic()
            start = max(self._free_at, now - _BURST_SECONDS)
            duration = 8 * num_bytes / self._bits_per_second
            self._free_at = start + duration
            seconds = self._free_at - now
        time.sleep(max(0, seconds))
