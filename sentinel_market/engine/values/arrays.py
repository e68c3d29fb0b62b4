"""The array operations with which clipping, quantization and AdamW give the same bits on the host and on a GPU.

The host computes with numpy, which is faster than torch on small chunks, releases the GIL, and starts no threads of
its own. A GPU computes with torch. Both round `+`, `-`, `*` and the quotient of two arrays as IEEE 754 defines, and
round a Python number to fp32 first. So the same code serves both, if it uses the `divide` and `sqrt` of this module.
"""

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from torch import Tensor

from sentinel_market.engine.compute import kernels
from sentinel_market.engine.compute.chunks import DEVICE_VECTOR_CHUNK, HOST_VECTOR_CHUNK
from sentinel_market.engine.compute.mapped import join_tensors
from sentinel_market.engine.compute.products import split

type Array = Any
"""A numpy array on the host, or a tensor on a GPU."""


# The threads compute at most this many chunks ahead of their reader.
_WINDOW_CHUNKS = 32


def as_array(tensor: Tensor) -> Array:
    """Return an array that shares its memory with the tensor."""
    return tensor.detach().numpy() if tensor.is_cpu else tensor


def divide(x: Array, divisor: float) -> Array:
    """Return the correctly rounded quotient of an fp32 array and a number."""
    return kernels.divide(x, divisor) if isinstance(x, Tensor) else x / divisor


def sqrt(x: Array) -> Array:
    """Return the correctly rounded square root of an fp32 array, which it may overwrite."""
    return kernels.sqrt(x) if isinstance(x, Tensor) else np.sqrt(x, out=x)


def map_chunks[T](function: Callable[[slice], T], size: int, *, on_host: bool = True) -> list[T]:
    """Call a function for each chunk of a flat vector of `size` elements, and return the results in order.

    The host uses all its cores. The chunks are whole blocks of the quantizer, and do not depend on the number of cores.
    An overflow gives no warning, so the caller must check its result.
    """
    return list(iter_chunks(function, size, on_host=on_host))


def iter_chunks[T](function: Callable[[slice], T], size: int, *, on_host: bool = True) -> Iterator[T]:
    """Like `map_chunks`, but yield the results, so that only a few of them are in memory."""
    chunks = list(split(size, HOST_VECTOR_CHUNK if on_host else DEVICE_VECTOR_CHUNK))
    function = np.errstate(all="ignore")(function)
    if len(chunks) == 1 or not on_host:
        yield from map(function, chunks)
        return
    # Each call has its own pool, because threads do not survive a fork.
    with ThreadPoolExecutor(os.cpu_count(), "chunks") as pool:
        yield from pool.map(function, chunks, buffersize=_WINDOW_CHUNKS)


def make_vector(function: Callable[[slice], Tensor], size: int) -> Tensor:
    """Compute an fp32 vector chunk by chunk. A large vector is memory-mapped and read-only. Raises DiskError."""
    return join_tensors(iter_chunks(function, size))
