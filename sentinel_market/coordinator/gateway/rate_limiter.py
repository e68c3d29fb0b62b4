"""A token-bucket rate limiter whose memory is bounded."""

from array import array
from typing import Final

_NUM_BUCKETS: Final = 1 << 18


class RateLimiter:
    """Keeps one bucket for each key. Times are monotonic seconds.

    A bucket is stored as the time at which it will be full again. Keys are hashed into a fixed array of buckets.
    Python's hash is randomized, so an attacker cannot choose a key that collides with a victim's. There is no lock,
    because a race loses only one charge.

    Args:
        rate: The refill rate, in credits per second.
        burst: The capacity of a bucket.
    """

    def __init__(self, rate: float, burst: float) -> None:
        self._rate = rate
        self._burst_seconds = burst / rate
        self._full_at = array("d", [0]) * _NUM_BUCKETS

    def acquire(self, key: str, cost: float, *, now: float) -> float:
        """Take `cost` credits and return 0. If there are too few, take none, and return the seconds to wait."""
        # The missing credit is measured in seconds of refill. With this cost, it must not exceed a whole bucket.
        refill_seconds = max(0, self._full_at[self._locate(key)] - now)
        retry_seconds = refill_seconds + cost / self._rate - self._burst_seconds
        if retry_seconds > 0:
            return retry_seconds
        self.charge(key, cost, now=now)
        return 0

    def charge(self, key: str, cost: float, *, now: float) -> None:
        """Charge for a served request, even if that leaves a debt. A negative cost gives credit back."""
        index = self._locate(key)
        self._full_at[index] = max(now, self._full_at[index]) + cost / self._rate

    def _locate(self, key: str) -> int:
        return hash(key) % _NUM_BUCKETS
