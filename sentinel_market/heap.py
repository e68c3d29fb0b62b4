"""When free memory returns to the system."""

from __future__ import annotations

import ctypes

_MALLOC_TRIM = getattr(ctypes.CDLL(None), "malloc_trim", None)
_MALLOPT = getattr(ctypes.CDLL(None), "mallopt", None)
# These are the numbers of two settings in glibc's malloc.h.
_TRIM_THRESHOLD = -1
_MMAP_MAX = -4


def keep_free_memory() -> None:
    """Make glibc reuse the memory of large tensors, and not map them anew. This holds for the whole process.

    Each step makes several vectors as large as the trained weights. Fresh pages cost as much as the optimizer does.
    """
    if _MALLOPT is not None:
        _MALLOPT(_MMAP_MAX, 0)
        _MALLOPT(_TRIM_THRESHOLD, 2**31 - 1)


def release_free_memory() -> None:
    """Give the free pages of glibc's heap back. Other allocators need no such call.

    Small objects that live long split the gaps that large tensors leave. Later tensors do not fit into those gaps,
    so the heap grows by about one layer's tensors with each layer.
    """
    if _MALLOC_TRIM is not None:
        _MALLOC_TRIM(0)
