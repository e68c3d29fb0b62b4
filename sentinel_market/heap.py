"""Memory of large buffers, kept for the next ones."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

_TRIM_THRESHOLD: Final = -1
_MMAP_THRESHOLD: Final = -3
_ARENA_MAX: Final = -8
_LARGEST_IN_HEAP: Final = 32 << 20
"""Bytes: glibc takes no more."""
_KEPT: Final = 512 << 20
"""Free bytes at the end of the heap that stay with the process."""


def keep_buffers() -> bool:
    """Tell this process's allocator not to give large buffers back to the system; False where it is not glibc's.

    A relay copies each frame some fifteen times, each time into a fresh buffer. Where those are mapped and cleared
    anew, 12.5 MB from one process to another cost 100 ms of CPU time; in kept memory it is 41.

    All threads share one heap. With one each, which is glibc's way, a thread keeps what the largest frame took that it
    ever held.
    """
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (AttributeError, OSError, TypeError):
        return False
    settings = {_MMAP_THRESHOLD: _LARGEST_IN_HEAP, _TRIM_THRESHOLD: _KEPT, _ARENA_MAX: 1}
    return all(mallopt(name, value) for name, value in settings.items())


@contextmanager
def trimmed(buffer_bytes: int) -> Iterator[None]:
    """Around seldom work with buffers of this size: give free memory back before and after, if they are large.

    The gaps that one kind of work leaves in the heap do not fit the buffers of another. So their peaks would add up.
    """

    def trim() -> None:
        if buffer_bytes > _LARGEST_IN_HEAP // 2:
            with suppress(AttributeError, OSError, TypeError):  # not glibc
                ctypes.CDLL(None).malloc_trim(0)

    trim()
    yield
    trim()
