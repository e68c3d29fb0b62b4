"""Replay a step of decoding as one CUDA graph, which saves the time to launch its thousands of small kernels.

A graph runs the same kernels as the function that it was captured from, so it changes no bit. No GPU has run this
code. Therefore each graph is checked once, and after any failure the process goes on without graphs.
See https://docs.pytorch.org/docs/stable/notes/cuda.html#cuda-graphs.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import ClassVar

import torch
from torch import Tensor

from sentinel_market.utils.text import first_line

log = logging.getLogger(__name__)


class GraphedStep:
    """A function that is captured in its first call, checked in its second call, and only replayed after that.

    The graph keeps the memory of the function's temporary tensors until this object is dropped. The second call
    needs that memory twice. An autocast block around the first call must last until the last call, because the graph
    reads the copies of the weights that autocast has cached.

    Args:
        step: Reads tensors that the caller overwrites in place between calls, and returns an integer tensor. To be
            captured, it must be idempotent, never wait for the device, and use no value on the host that changes.
        device: The device of those tensors.
        enabled: Whether `step` can be captured. If not, or if the device is not CUDA, each call runs it once.
    """

    is_allowed: ClassVar[bool] = True
    """Whether this process uses graphs. The first failure turns them off."""

    def __init__(self, step: Callable[[], Tensor], device: torch.device, *, enabled: bool) -> None:
        self._step = step
        self._device = device
        self._enabled = enabled and device.type == "cuda"
        self._graph: torch.cuda.CUDAGraph | None = None
        self._is_checked = False

    def __call__(self) -> Tensor:
        """Return the result of `step`, which is valid until the next call."""
        if not (self._enabled and GraphedStep.is_allowed):
            return self._step()
        if self._graph is None:
            # A capture computes nothing. This call is also the warm-up, which loads and compiles the kernels.
            result = self._step()
            try:
                self._capture()
            except RuntimeError as error:
                self._turn_off(error)
            return result
        try:
            return self._replay(self._graph)
        except RuntimeError as error:
            self._turn_off(error)
        return self._step()

    def _turn_off(self, error: RuntimeError) -> None:
        GraphedStep.is_allowed = False
        self._graph = None
        log.warning("A CUDA graph failed (%s), so sampling runs more slowly.", first_line(error))

    def _capture(self) -> None:
        self._graph = torch.cuda.CUDAGraph()
        stream = torch.cuda.Stream(self._device)  # type: ignore[no-untyped-call]
        try:
            # The outer context restores the stream, which `torch.cuda.graph` does not do after a failure.
            # With `thread_local`, other threads may use the device in the meantime.
            with (
                torch.cuda.stream(stream),
                torch.cuda.graph(self._graph, stream=stream, capture_error_mode="thread_local"),
            ):
                self._output = self._step()
        finally:
            # cuBLAS has put a workspace into the graph's memory, which no later kernel or graph may share.
            torch._C._cuda_clearCublasWorkspaces()

    def _replay(self, graph: torch.cuda.CUDAGraph) -> Tensor:
        graph.replay()
        # The inputs have changed since the capture, so the check also finds a value that was captured as a constant.
        if not self._is_checked and not torch.equal(self._output.clone(), self._step()):
            raise RuntimeError("its replay gave a different result")
        self._is_checked = True
        return self._output
