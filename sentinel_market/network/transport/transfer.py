"""What `downloads.py` and `uploads.py` share: the progress of a transfer, and when to retry after a lost connection."""

import logging
from collections.abc import Callable
from time import monotonic
from typing import Final

from sentinel_market.network.transport.api import MIN_BYTES_PER_SECOND

log = logging.getLogger(__name__)

_FIRST_LOG_SECONDS: Final = 10
_LOG_SECONDS: Final = 30
_MAX_FRUITLESS_ATTEMPTS: Final = 3


class Progress:
    """Logs how far a long transfer has come.

    Args:
        on_transfer: A progress bar's callback, which replaces the log. Repeated bytes are counted only once.
    """

    def __init__(self, title: str, on_transfer: Callable[[int], None] | None) -> None:
        self._title = title
        self._on_transfer = on_transfer
        self._shown_bytes = 0
        self._log_at = monotonic() + _FIRST_LOG_SECONDS

    def show(self, done_bytes: int, total_bytes: int) -> None:
        """Report the transfer's position, which includes the bytes of earlier attempts."""
        if self._on_transfer is not None:
            self._on_transfer(max(0, done_bytes - self._shown_bytes))
            self._shown_bytes = max(self._shown_bytes, done_bytes)
        elif monotonic() >= self._log_at:
            self._log_at = monotonic() + _LOG_SECONDS
            log.info("%s: %s of %s MB.", self._title, f"{done_bytes / 1e6:,.1f}", f"{total_bytes / 1e6:,.1f}")


class Attempts:
    """Lets a transfer go on as long as it makes progress, and otherwise for three attempts or `timeout` seconds."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self.reset()

    def reset(self) -> None:
        """Forget all attempts so far."""
        self._began_at = monotonic()
        self._gained_bytes = 0
        self._failures = 0

    def gain(self, num_bytes: int) -> None:
        """Count bytes that need not be transferred again."""
        self._gained_bytes += num_bytes

    def may_retry(self) -> bool:
        """Count a failed attempt, and return whether another should follow."""
        seconds = monotonic() - self._began_at
        # A trickle is no progress, or a hostile server could keep the transfer going for ever.
        if self._gained_bytes >= MIN_BYTES_PER_SECOND * max(1, seconds):
            self.reset()
            return True
        self._failures += 1
        return self._failures < _MAX_FRUITLESS_ATTEMPTS and seconds < self._timeout
