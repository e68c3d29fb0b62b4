"""A size-bounded TTL cache of recent writes, since most messages and blobs are read right after their upload."""

import threading
from collections.abc import Callable, Hashable
from contextlib import suppress
from typing import Final

from cachetools import TTLCache

_MAX_AGE_SECONDS: Final = 30
_OVERHEAD_BYTES: Final = 512


class RecentCache[V]:
    """A thread-safe `TTLCache` that keeps values for half a minute. `count_bytes` returns the size of a value."""

    def __init__(self, max_bytes: int, count_bytes: Callable[[V], int]) -> None:
        self._values: TTLCache[Hashable, V] = TTLCache(
            max_bytes, _MAX_AGE_SECONDS, getsizeof=lambda value: count_bytes(value) + _OVERHEAD_BYTES
        )
        self._lock = threading.Lock()

    def get(self, key: Hashable) -> V | None:
        """Return a value, or None if it is absent or has expired."""
        with self._lock:
            return self._values.get(key)

    def put(self, key: Hashable, value: V) -> None:
        """Add a value, and evict others to make room. A value that is larger than the whole cache is not kept."""
        with self._lock, suppress(ValueError):
            self._values[key] = value

    def discard(self, key: Hashable) -> None:
        """Remove a value, if it is there."""
        with self._lock:
            self._values.pop(key, None)
