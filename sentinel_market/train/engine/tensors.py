"""Digests of tensors, and bounded safetensors serialization.

Checkpoints and gradients come from other machines, which are not trusted. So `load_tensors` limits the size of a file
before it parses it, and `require_tensor` checks each tensor's shape, type and values.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping

import blake3
import safetensors
import safetensors.numpy
import safetensors.torch
import torch
from torch import Tensor

from sentinel_market.utils.errors import MalformedError, SentinelError

_HEADER_BYTES_PER_TENSOR = 256


class NonFiniteError(SentinelError):
    """A computation gave NaN or Inf, so training has diverged. The result must be discarded."""


def digest_tensors(tensors: Mapping[str, Tensor]) -> str:
    """Return the BLAKE3 digest of the tensors' names, types, shapes and values, as 64 hex digits."""
    names = sorted(tensors)
    header = json.dumps([(name, str(tensors[name].dtype), list(tensors[name].shape)) for name in names])
    hasher = blake3.blake3(header.encode() + b"\n")
    for name in names:
        hasher.update(tensors[name].contiguous().view(-1).view(torch.uint8).numpy().data)
    return hasher.hexdigest()


def save_tensors(tensors: Mapping[str, Tensor]) -> bytes:
    """Return the tensors as a safetensors file."""
    # The library's writer for torch refuses tensors that share memory, such as two slices of one batch. Its writer for
    # numpy needs no copies, but numpy lacks bf16.
    if any(tensor.dtype == torch.bfloat16 for tensor in tensors.values()):
        copies = {name: tensor.clone(memory_format=torch.contiguous_format) for name, tensor in tensors.items()}
        return bytes(safetensors.torch.save(copies))
    return bytes(safetensors.numpy.save({name: tensor.contiguous().numpy() for name, tensor in tensors.items()}))


def with_prefix(prefix: str, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors with `prefix` and a dot before their names."""
    return {f"{prefix}.{name}": tensor for name, tensor in tensors.items()}


def pop_prefixed(prefix: str, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Invert `with_prefix`: pop the tensors with this prefix, and return them without it."""
    names = [name for name in tensors if name.startswith(f"{prefix}.")]
    return {name.removeprefix(f"{prefix}."): tensors.pop(name) for name in names}


def file_limit(max_tensors: int, max_payload_bytes: int) -> int:
    """Return the size of the largest file that `load_tensors` reads under these limits."""
    # A safetensors file is the length of its header in 8 bytes, the JSON header, and the payload: the tensors' data.
    return 8 + max_tensors * _HEADER_BYTES_PER_TENSOR + max_payload_bytes


def load_tensors(data: bytes, *, max_tensors: int, max_payload_bytes: int) -> dict[str, Tensor]:
    """Read an untrusted safetensors file. Time and memory are linear in the two limits.

    Raises:
        MalformedError: The file is too large or damaged.
    """
    header_bytes = int.from_bytes(data[:8], "little")  # A safetensors file starts with the length of its header.
    if header_bytes > max_tensors * _HEADER_BYTES_PER_TENSOR or len(data) > 8 + header_bytes + max_payload_bytes:
        raise MalformedError(f"a file of {len(data):,} bytes is larger than the spec allows, or has too long a header")
    try:
        return dict(safetensors.torch.load(data))
    except (safetensors.SafetensorError, KeyError, TypeError, ValueError, RuntimeError):
        # The library's message would repeat untrusted text from the file.
        raise MalformedError("the bytes are not a safetensors file") from None


def is_finite(tensor: Tensor) -> bool:
    """Return whether a tensor that is not empty is free of NaN and Inf. It makes no copy."""
    smallest, largest = torch.aminmax(tensor.detach())
    return math.isfinite(smallest) and math.isfinite(largest)


def require_tensor(tensor: Tensor | None, name: str, shape: tuple[int, ...], *, dtype: torch.dtype) -> Tensor:
    """Return the tensor if it is there, has this shape and type, and is finite.

    Raises:
        MalformedError: The tensor fails one of these checks. The message refers to it as `name`.
    """
    if tensor is None or tensor.dtype != dtype or tensor.shape != shape:
        raise MalformedError(f"{name} must be {dtype} of shape {list(shape)}")
    if not is_finite(tensor):
        raise MalformedError(f"{name} contains NaN or Inf")
    return tensor
