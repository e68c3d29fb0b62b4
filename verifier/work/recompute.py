"""A frame computed again, here, in fp32 from the canonical weights. Only this convicts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TypeVar

import torch

from sentinel_market.evidence.gradient import RunningSum
from sentinel_market.evidence.recompute import Recomputed, recompute
from sentinel_market.heap import trimmed
from sentinel_market.models.packing import with_marks
from sentinel_market.models.stage import Stage
from verifier.context import SeatContext
from verifier.work.cpu_meter import CpuMeter
from verifier.work.weights import WeightsStore

__all__ = ["Recomputed", "Recomputer"]

T = TypeVar("T")
LARGEST_GRADIENT = 1e18
"""AdamW squares the gradient, and fp32 ends at 3e38."""


class Recomputer:
    """One recompute at a time, in a thread: a seat is a relay first."""

    def __init__(self, context: SeatContext, weights: WeightsStore, meter: CpuMeter) -> None:
        self.context = context
        self._weights = weights
        self._meter = meter
        # One thread: a recompute whose caller was cancelled ends before the next one touches the stage. And the matrix
        # library keeps buffers for each thread.
        self._thread = ThreadPoolExecutor(1)
        self._stages: dict[int, Stage] = {}

    async def run(
        self,
        step: int,
        stage: int,
        x: torch.Tensor,
        incoming: torch.Tensor | None,
        flat: torch.Tensor | None = None,
        precise: bool = False,
    ) -> Recomputed:
        """Tokens [B, T] or activation [B, T, D] forward, and with ``incoming`` backward: gradient [B, T, D], or the
        targets [B, T] at the last stage (whose output is its loss). ``flat`` [N]: other weights than the step's.
        ``precise``: in fp64, to see how much of a difference may be rounding."""
        found = partial(recompute, job_id=self.context.job_id, step=step, input=x, incoming=incoming, precise=precise)
        return await self._on(step, stage, flat, partial(found, backward=incoming is not None))

    async def add_gradient(
        self,
        step: int,
        stage: int,
        x: torch.Tensor,
        incoming: torch.Tensor,
        total: RunningSum,
        precise: bool = False,
    ) -> None:
        """Recompute one microbatch's parameter gradient and add it to ``total``. Arguments as of ``run``."""
        await self._on(step, stage, None, lambda module: total.add(module, x, incoming, precise=precise))

    async def diverges(self, step: int, tokens: torch.Tensor, targets: torch.Tensor) -> bool:
        """Whether the whole model gives NaN or Inf for a microbatch [B, T]. No worker has a part in the answer."""
        inputs = [tokens]
        for stage in range(self.context.num_stages - 1):
            output = (await self.run(step, stage, inputs[-1], None)).output
            inputs.append(with_marks(output, tokens) if self.context.shapes.packed else output)
        incoming: torch.Tensor | None = targets
        for stage in reversed(range(self.context.num_stages)):
            found = await self.run(step, stage, inputs[stage], incoming)
            if found.at_edge() or (found.sketch is not None and found.sketch.abs().max() > LARGEST_GRADIENT):
                return True
            incoming = found.gradient
        return False

    async def _on(self, step: int, stage: int, flat: torch.Tensor | None, work: Callable[[Stage], T]) -> T:
        """``work`` with the stage, when it is its turn."""
        weights = await self._weights.flat(step, stage) if flat is None else flat

        def run() -> T:
            module = self._stages.get(stage)
            if module is None:
                module = self._stages[stage] = Stage(self.context.config, stage, self.context.num_stages)
            with self._meter.section("recompute"), trimmed(weights.nbytes):
                module.load_flat(weights)
                return work(module)

        return await asyncio.get_running_loop().run_in_executor(self._thread, run)
