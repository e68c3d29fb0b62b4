"""`torch.cuda.CUDAGraph` for the simulated device. torch's own `torch.cuda.graph` drives it.

A capture runs its kernels to learn the layouts of their results, and undoes their writes at its end. It records each
tensor by its place in memory, and each number by its value. In a replay, memory that was freed since then holds NaN.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor

from testbed.simulated_cuda import runtime, state
from testbed.simulated_cuda.state import Launch

_host_view: Final = torch.ops.simulated_cuda.host_view.default
_allocated: Final = state.library_variable("allocated")
_peak: Final = state.library_variable("peak")
_capacity: Final = state.library_variable("capacity")
_leaked_pools: Final[list[Tensor]] = []


class _Address:
    """A tensor on the device as a graph knows it. It does not keep the memory alive."""

    def __init__(self, tensor: Tensor) -> None:
        self.storage = weakref.ref(tensor.untyped_storage())  # All views of a storage get the same reference.
        self._nbytes = tensor.untyped_storage().nbytes()
        self._dtype = tensor.dtype
        self._layout = (tensor.storage_offset(), tensor.shape, tensor.stride())

    def open(self, stand_ins: dict[int, Any]) -> Tensor:
        """Return the tensor. If its storage was freed, take new memory, and remember that in `stand_ins`."""
        storage = self.storage()
        if storage is None:
            if id(self.storage) not in stand_ins:
                stand_ins[id(self.storage)] = _allocate(self._nbytes).untyped_storage()
            storage = stand_ins[id(self.storage)]
        return torch.empty(0, dtype=self._dtype, device="cuda").set_(storage, *self._layout)


class CUDAGraph:
    """A list of kernels, and the memory pool of their temporary tensors."""

    def __init__(self) -> None:
        self._kernels: list[tuple[Callable[..., object], Any]] = []
        self._launches: list[Launch] = []
        self._old_values: list[tuple[_Address, Tensor | None]] = []
        self._pool: Tensor | None = None
        self._is_invalidated = False

    def capture_begin(self, capture_error_mode: str = "global", check_input_liveness: bool = False) -> None:
        self.stream = runtime.current_stream()
        if self.stream is runtime.DEFAULT_STREAM:
            raise RuntimeError("CUDA graphs must be captured on a non-default stream.")
        self._thread = threading.current_thread()
        self._restricts_all_threads = capture_error_mode == "global"
        self._outer_traces, state.traces[:] = state.traces[:], [self._launches]
        self._outer_peak, _peak.value = _peak.value, _allocated.value
        runtime.capture = self

    def refuse(self, operation: str) -> None:
        """Invalidate the capture and raise RuntimeError, unless the calling thread is free to wait for the device."""
        if self._restricts_all_threads or threading.current_thread() is self._thread:
            self._is_invalidated = True
            raise RuntimeError(f"CUDA error: operation not permitted when stream is capturing\nIt was {operation}.")

    def save(self, targets: Sequence[Tensor]) -> None:
        """Remember the values of tensors that a captured kernel is about to overwrite."""
        if state.gpu.capture_fails and self._kernels:
            self.refuse("an injected failure")
        self._old_values += [(_Address(target), _host_view(target).clone()) for target in targets]

    def add(self, kernel: Callable[..., object], arguments: Sequence[Any], created: Sequence[Tensor] = ()) -> None:
        """Record a call, and the new tensors that it has returned."""
        self._kernels.append((kernel, _map(_freeze, arguments)))
        self._old_values += [(_Address(tensor), None) for tensor in created]

    def capture_end(self) -> None:
        runtime.capture = None
        state.traces[:] = self._outer_traces
        pool_bytes = _peak.value - _allocated.value
        _peak.value = max(_peak.value, self._outer_peak)
        with _unobserved():
            self._undo_writes()
            pool = _allocate(pool_bytes)
        if self._is_invalidated:
            _leaked_pools.append(pool)  # torch releases only the pool of a capture that has succeeded.
            raise RuntimeError("CUDA error: operation failed due to a previous error during capture")
        self._pool = pool
        self._launches = [Launch("graph", (), ()), *(launch._replace(in_graph=True) for launch in self._launches)]

    def replay(self) -> None:
        if self._pool is None:
            raise RuntimeError("Called CUDAGraph::replay without a preceding successful capture.")
        for trace in state.traces:
            trace += self._launches
        with _unobserved():
            self._run_kernels()
        if not state.gpu.has_values:
            self._kernels.clear()

    def _undo_writes(self) -> None:
        while self._old_values:
            address, values = self._old_values.pop()
            if address.storage() is None:
                continue
            tensor = address.open({})
            if values is None:
                _host_view(tensor).untyped_storage().fill_(0xFF if state.gpu.has_values else 0)
            else:
                _host_view(tensor).copy_(values)

    def _run_kernels(self) -> None:
        stand_ins: dict[int, Any] = {}
        for kernel, arguments in self._kernels:
            kernel(*_map(lambda value: value.open(stand_ins) if isinstance(value, _Address) else value, arguments))


@contextmanager
def _unobserved() -> Iterator[None]:
    """Hide a block from dispatch modes, autograd, traces and the memory's statistics and limit."""
    traces, peak, capacity = state.traces[:], _peak.value, _capacity.value
    state.traces.clear()
    _capacity.value = 1 << 62
    try:
        with torch._C._DisableTorchDispatch(), torch.no_grad():
            yield
    finally:
        state.traces[:], _peak.value, _capacity.value = traces, peak, capacity


def _allocate(nbytes: int) -> Tensor:
    return torch.empty(nbytes, dtype=torch.uint8, device="cuda")


def _freeze(value: Any) -> Any:
    """A scalar on the host is passed to a kernel by value. Pinned memory is read again by each replay."""
    if not isinstance(value, Tensor):
        return value
    if value.is_cuda:
        return _Address(value)
    return value if value.is_pinned() else value.clone()


def _map(function: Callable[[Any], Any], value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _map(function, item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_map(function, item) for item in value]
    return function(value)


def register() -> None:
    """Replace the parts of CUDA graphs that need NVIDIA's libraries."""
    vars(torch.cuda).update(CUDAGraph=CUDAGraph)
    vars(torch._C).update(_host_emptyCache=lambda: None, _cuda_clearCublasWorkspaces=lambda: None)
