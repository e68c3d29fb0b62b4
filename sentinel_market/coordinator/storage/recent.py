"""A size-bounded TTL cache of recent writes, since most messages and blobs are read right after their upload."""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, Generic, NamedTuple, TypeVar

V = TypeVar("V")

_MAX_AGE_SECONDS: Final = 30
_OVERHEAD_BYTES: Final = 512


class _Entry(NamedTuple, Generic[V]):
    value: V
    size: int
    expires_at: float


class RecentCache(Generic[V]):
    """Keeps the newest values for half a minute, up to `max_bytes`. It is thread-safe."""

    def __init__(self, max_bytes: int) -> None:
        self._free_bytes = max_bytes
        self._entries: OrderedDict[Hashable, _Entry[V]] = OrderedDict()
        self._lock = threading.RLock()

    def get(self, key: Hashable) -> V | None:
        """Return a value, or None if it is absent or has expired."""
        entry = self._entries.get(key)
        return None if entry is None or entry.expires_at < time.monotonic() else entry.value

    def put(self, key: Hashable, value: V, *, size: int) -> None:
        """Add a value of `size` bytes, and evict the oldest ones to make room."""
        entry = _Entry(value, size + _OVERHEAD_BYTES, time.monotonic() + _MAX_AGE_SECONDS)
        with self._lock:
            self.discard(key)
            self._entries[key] = entry
            self._free_bytes -= entry.size
            while self._free_bytes < 0:
                self.discard(next(iter(self._entries)))

    def discard(self, key: Hashable) -> None:
        """Remove a value, if it is there."""
        with self._lock:
            if (entry := self._entries.pop(key, None)) is not None:
                self._free_bytes += entry.size
