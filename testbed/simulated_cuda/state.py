"""The settings of the simulated device, and its trace of kernels."""

from __future__ import annotations

import ctypes
import math
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    import torch

LIBRARY_VARIABLE: Final = "SIMULATED_CUDA_LIBRARY"
SETTINGS_VARIABLE: Final = "SIMULATED_CUDA_SETTINGS"
CONTEXT_BYTES: Final = 800_000_000
"""The memory that CUDA itself is assumed to take. `torch.cuda.max_memory_allocated` leaves it out, as on a card."""


@dataclass(frozen=True)
class Gpu:
    """A simulated card. The default is a sound RTX 4090 that rounds like this CPU.

    Attributes:
        memory_gib: Its memory. There is no fragmentation.
        has_values: If false, operations on large tensors only allocate their results, which read as zeros.
        other_rounding: Use all freedom that IEEE 754 and torch leave. Sums have another order, ties go to the highest
            index, and a division by a host scalar multiplies by its reciprocal. All other float operations that the
            standard does not define, among them each multiply-add, are wrong in the last bit.
        tensor_core_bits: The significant bits at which `mm` and `bmm` with `out_dtype` truncate their sums.
        fp32_gemm_bits: The significant bits to which an fp32 GEMM rounds its operands: 11 for TF32, and 8 for bf16.
        has_fp64: If false, it stands for a Mac. No kernel or copy takes or returns fp64, and `scatter_add` has no
            deterministic kernel.
        has_bf16: If false, it is a Turing card such as the T4. It emulates bf16, for which it has no fused attention.
        long_sums_are_wrong: As on Apple's M1, a matrix product of 32,767 or more terms is wrong.
        spills: As on WSL, allocations beyond its memory succeed, unless the process has set a memory fraction.
    """

    memory_gib: float = 24.0
    has_values: bool = True
    other_rounding: bool = False
    tensor_core_bits: int = 24
    fp32_gemm_bits: int = 24
    has_fp64: bool = True
    has_bf16: bool = True
    long_sums_are_wrong: bool = False
    spills: bool = False

    @property
    def memory_bytes(self) -> int:
        return int(self.memory_gib * 2**30)


class Operand(NamedTuple):
    """The layout of a tensor that a kernel reads or writes."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype

    @property
    def nbytes(self) -> int:
        """The bytes that it covers. A broadcast dimension counts once."""
        sizes = (size for size, stride in zip(self.shape, self.strides, strict=True) if stride)
        return math.prod(sizes) * self.dtype.itemsize


class Launch(NamedTuple):
    """A kernel or a copy.

    Attributes:
        name: An aten operator without its overload, such as `mm` or `add_`. Copies are `copy_` on the device, and
            else `to_device` or `to_host`, with the suffix `_async` if they are non-blocking and use pinned memory.
    """

    name: str
    inputs: tuple[Operand, ...]
    outputs: tuple[Operand, ...]


gpu = Gpu()
"""The current settings."""
traces: list[list[Launch]] = []


@cache
def load_library() -> ctypes.CDLL:
    """Return the compiled part of the device. The first call must come before torch is imported."""
    if LIBRARY_VARIABLE not in os.environ:
        raise RuntimeError("this process has no simulated device; use on_gpu, call_on_gpu or gpu_environment")
    return ctypes.CDLL(os.environ[LIBRARY_VARIABLE], ctypes.RTLD_GLOBAL)


def library_variable(name: str) -> ctypes.c_int64:
    """Return a variable of `device.cpp`, such as `peak`."""
    return ctypes.c_int64.in_dll(load_library(), f"simulated_{name}")


def set_gpu(settings: Gpu) -> None:
    """Change the settings of this process."""
    global gpu
    library_variable("capacity").value = 2**62 if settings.spills else settings.memory_bytes - CONTEXT_BYTES
    library_variable("has_values").value = settings.has_values
    gpu = settings


@contextmanager
def use_gpu(settings: Gpu) -> Iterator[None]:
    """Change the settings for a block, in a process that sees the device. Its children are not affected."""
    previous = gpu
    set_gpu(settings)
    try:
        yield
    finally:
        set_gpu(previous)


@contextmanager
def trace_kernels() -> Iterator[list[Launch]]:
    """Collect the kernels that any thread launches during a block, in a process that sees the device."""
    load_library()
    traces.append([])
    try:
        yield traces[-1]
    finally:
        traces.pop()
