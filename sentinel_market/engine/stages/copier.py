"""Copies between the host and a device, in a background thread, while the device computes.

A GPU overlaps a copy with its kernels only if the host's side is pinned. torch rounds each pinned block up to a power
of two and never frees it, so all copies go through two small pinned buffers.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from itertools import cycle
from typing import Any

import torch
from torch import Tensor

from sentinel_market.engine.compute.chunks import PINNED_BUFFER_BYTES

_Copy = tuple[Tensor, Tensor]
"""A target and its source."""


class Copier:
    """Loads the next item of a sequence onto a device, and writes the previous item back, during `prefetch`.

    On CUDA, `to_device` and `write` only queue their copies. Any other device copies at once.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="copier")
        self._reads: deque[_Copy] = deque()
        self._writes: deque[_Copy] = deque()
        self._stream: torch.cuda.Stream | None = None
        if device.type == "cuda":
            self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
            self._buffers = [torch.empty(PINNED_BUFFER_BYTES, dtype=torch.uint8, pin_memory=True) for _ in range(2)]

    def prefetch[K, V](self, load: Callable[[K], V], keys: Sequence[K]) -> Generator[V]:
        """Yield `load(key)` for each key. The background thread loads the next value while the caller computes.

        The caller must close the generator, which finishes all writes. The background thread reuses free memory at
        once, so the caller must `synchronize` before it drops a loaded tensor.
        """
        loads: list[Callable[[], Any]] = [partial(load, key) for key in keys]
        loads.append(lambda: None)  # The last job only writes.
        loading = self._start(loads[0])
        try:
            for upcoming in loads[1:]:
                value = loading.result()
                loading = self._start(upcoming)
                yield value
        finally:
            # One more job finishes the queued writes, and raises the error of the last load, if there is one.
            self._start(loading.result).result()

    def to_device(self, source: Tensor) -> Tensor:
        """Within a `load` of `prefetch`, return a copy on the device. Its values arrive before `prefetch` yields."""
        target = torch.empty_like(source, device=self._device)
        self._enqueue(self._reads, target, source)
        return target

    def write(self, target: Tensor, source: Tensor) -> None:
        """Within a loop over `prefetch`, copy a tensor to the host. The source must not change afterwards."""
        self._enqueue(self._writes, target, source)

    def synchronize(self) -> None:
        """Wait for the kernels that have been launched so far."""
        if self._stream is not None:
            torch.cuda.current_stream(self._device).synchronize()

    def _enqueue(self, queue: deque[_Copy], target: Tensor, source: Tensor) -> None:
        if self._stream is None:
            target.copy_(source.detach())
        else:
            queue.append((target.detach(), source.detach()))

    def _start[V](self, load: Callable[[], V]) -> Future[V]:
        """In the background, finish the queued writes, which frees their sources, and then call `load`."""
        self.synchronize()
        writes, self._writes = self._writes, deque()

        def run() -> V:
            if self._stream is None:
                return load()
            with torch.cuda.device(self._device), torch.cuda.stream(self._stream):
                self._copy_through_buffers(writes)
                value = load()
                self._copy_through_buffers(self._reads)
            return value

        return self._thread.submit(run)

    def _copy_through_buffers(self, queue: deque[_Copy]) -> None:
        """Empty a queue. One buffer is filled with the next chunk, while the other buffer is drained."""
        draining: list[_Copy] = []
        for buffer, (target, source) in zip(cycle(self._buffers), _pop_chunks(queue)):
            staged = buffer[: len(source)]
            _copy_together([(staged, source), *draining])
            draining = [(target, staged)]
        _copy_together(draining)


def _pop_chunks(queue: deque[_Copy]) -> Iterator[_Copy]:
    """Remove each copy from a queue, and yield it in chunks of bytes that fit a buffer."""
    while queue:
        target, source = queue.popleft()
        # With its dimensions in this order the target is contiguous, so its chunks are views and not copies.
        memory_order = sorted(range(target.ndim), key=target.stride, reverse=True)
        flat = (tensor.permute(memory_order).contiguous().view(-1).view(torch.uint8) for tensor in (target, source))
        yield from zip(*(torch.split(tensor, PINNED_BUFFER_BYTES) for tensor in flat), strict=True)


def _copy_together(copies: Sequence[_Copy]) -> None:
    """Start the GPU's copy first, so that the host's copy runs meanwhile, and wait for both."""
    for target, source in sorted(copies, key=lambda copy: copy[0].is_cpu and copy[1].is_cpu):
        target.copy_(source, non_blocking=True)
    torch.cuda.current_stream().synchronize()
