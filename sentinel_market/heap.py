"""The return of free memory to the system."""

from __future__ import annotations

import ctypes

_MALLOC_TRIM = getattr(ctypes.CDLL(None), "malloc_trim", None)


def release_free_memory() -> None:
    """Give the free pages of glibc's heap back. Other allocators need no such call.

    Small objects that live long split the gaps that large tensors leave. Later tensors do not fit into those gaps,
    so the heap grows by about one layer's tensors with each layer.
    """
    if _MALLOC_TRIM is not None:
        _MALLOC_TRIM(0)
