"""Tensors in the blobs of `utils.mapped`. A large tensor is memory-mapped and read-only, so clone it to write."""

from collections.abc import Iterable, Iterator
from typing import Final

import numpy as np
import torch
from torch import Tensor

from sentinel_market.utils.mapped import Blob, join_blob
from sentinel_market.utils.memory import release_free_memory

_TRIM_BYTES: Final = 32 << 20


def to_buffer(tensor: Tensor) -> memoryview:
    """Return the bytes of a tensor's elements. They share their memory with a contiguous tensor on the host."""
    # Torch may refuse to view an empty tensor as another type.
    elements = tensor.detach().cpu().contiguous().view(-1) if tensor.numel() else torch.zeros(0, dtype=torch.uint8)
    return elements.view(torch.uint8).numpy().data


def from_buffer(blob: Blob) -> Tensor:
    """Return a blob as a tensor: uint8, shape [len(blob)]. Only `bytes` are copied."""
    return torch.from_numpy(np.frombuffer(bytearray(blob) if isinstance(blob, bytes) else blob, np.uint8))


def join_tensors(parts: Iterable[Tensor], dtype: torch.dtype = torch.float32) -> Tensor:
    """Concatenate the elements of tensors of one type into a flat tensor, holding one at a time. Raises DiskError."""
    return from_buffer(join_blob(map(to_buffer, trim_between(parts)))).view(dtype)


def trim_between(parts: Iterable[Tensor]) -> Iterator[Tensor]:
    """Yield tensors, and trim the heap periodically. Otherwise fragmentation can double the memory that they use."""
    untrimmed_bytes = 0
    for part in parts:
        yield part
        untrimmed_bytes += part.nbytes
        if untrimmed_bytes >= _TRIM_BYTES:
            release_free_memory()
            untrimmed_bytes = 0
