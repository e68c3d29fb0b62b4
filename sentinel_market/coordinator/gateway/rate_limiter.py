"""A token-bucket rate limiter whose memory is bounded."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

_MAX_BUCKETS: Final = 65_536


class RateLimiter:
    """Keeps one bucket for each key, and forgets the keys that were idle longest. Times are monotonic seconds.

    A bucket is stored as the time at which it will be full again.

    Args:
        rate: The credit that a bucket gains in a second.
        burst: The credit of a full bucket.
    """

    def __init__(self, rate: float, burst: float) -> None:
        self._rate = rate
        self._burst_seconds = burst / rate
        self._full_at: OrderedDict[str, float] = OrderedDict()

    def acquire(self, key: str, cost: float, *, now: float) -> float:
        """Take credit and return 0. If there is too little, take none, and return the seconds until there is enough."""
        # The missing credit is measured in seconds of refill. With this cost, it must not exceed a whole bucket.
        refill_seconds = max(0, self._full_at.get(key, now) - now)
        retry_seconds = refill_seconds + cost / self._rate - self._burst_seconds
        if retry_seconds > 0:
            return retry_seconds
        self.charge(key, cost, now=now)
        return 0

    def charge(self, key: str, cost: float, *, now: float) -> None:
        """Take credit for what has happened already, even if that leaves a debt. A negative cost gives credit back."""
        self._full_at[key] = max(now, self._full_at.get(key, now)) + cost / self._rate
        self._full_at.move_to_end(key)
        if len(self._full_at) > _MAX_BUCKETS:
            self._full_at.popitem(last=False)
