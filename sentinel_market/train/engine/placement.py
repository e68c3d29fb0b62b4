"""Chooses how a device holds a run's stages, whole or by layer streaming, and builds them. No choice changes a bit."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from sentinel_market.train.compute.device import free_device_memory
from sentinel_market.train.config.spec import TrainSpec
from sentinel_market.train.engine import memory
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.streaming import StreamedStage
from sentinel_market.utils.errors import InsufficientMemoryError
from sentinel_market.utils.memory import free_memory


class MemoryPlan(NamedTuple):
    """One way to hold the stages, with its peak memory.

    Attributes:
        group: The microbatches with which the layers are streamed, or `memory.RESIDENT`.
        host_bytes: The main memory.
        device_bytes: The memory of the GPU. It is 0 on a CPU.
    """

    group: int
    host_bytes: int
    device_bytes: int

    def fits(self, *, host_bytes: int, device_bytes: int) -> bool:
        """Return whether this much memory is enough."""
        return self.host_bytes <= host_bytes and self.device_bytes <= device_bytes


@lru_cache(maxsize=256)  # Planning asks the same for each candidate machine.
def list_memory_plans(spec: TrainSpec, *, on_gpu: bool, all_stages: bool) -> tuple[MemoryPlan, ...]:
    """Return the plans from the fastest, which is resident, to the slowest.

    Args:
        all_stages: Whether one process holds all stages. Otherwise it trains the largest.
    """
    groups = memory.group_sizes(spec)
    if not on_gpu:
        total = memory.replay_bytes if all_stages else memory.stage_bytes
        return tuple(MemoryPlan(group, total(spec, group), 0) for group in groups)
    on_host = memory.replay_host_bytes if all_stages else memory.stage_host_bytes
    on_device = memory.replay_device_bytes if all_stages else memory.stage_device_bytes
    return tuple(MemoryPlan(group, on_host(spec, group), on_device(spec, group)) for group in groups)


def choose_memory_plan(plans: Sequence[MemoryPlan], *, host_bytes: int = 0, device_bytes: int = 0) -> MemoryPlan:
    """Return the fastest plan that fits this much memory, or else the smallest."""
    fitting = (plan for plan in plans if plan.fits(host_bytes=host_bytes, device_bytes=device_bytes))
    return next(fitting, min(plans, key=lambda plan: (plan.device_bytes, plan.host_bytes)))


def require_free_memory(plans: Sequence[MemoryPlan], device: str, *, max_device_bytes: int = sys.maxsize) -> MemoryPlan:
    """Return the fastest plan that fits the memory that is free now. Raises InsufficientMemoryError."""
    free, free_on_gpu = free_memory(), free_device_memory(device) or 0
    # The estimates include the libraries and the CUDA context, which this process has loaded already.
    device_bytes = min(free_on_gpu + memory.GPU_RUNTIME_BYTES, max_device_bytes)
    plan = choose_memory_plan(plans, host_bytes=free + memory.PROGRAM_BYTES, device_bytes=device_bytes)
    if (needed := plan.host_bytes - memory.PROGRAM_BYTES) > free:
        raise InsufficientMemoryError(
            f"the model needs {needed / 1e9:.1f} GB of memory, and {free / 1e9:.1f} GB are free"
        )
    if plan.device_bytes > device_bytes:
        raise InsufficientMemoryError(
            f"the model needs {plan.device_bytes / 1e9:.1f} GB on {device}, and {free_on_gpu / 1e9:.1f} GB are free"
        )
    return plan


def make_stage(spec: TrainSpec, stage: int, device: str, *, group: int, max_kept: int = 0) -> StageModel:
    """Return a stage on one device. `group` is that of the `MemoryPlan`, and `max_kept` that of `StageModel`."""
    if group != memory.RESIDENT:
        return StreamedStage(
            spec.model,
            stage,
            spec.parallelism.stages,
            group_size=group,
            device=device,
            precision=spec.training.precision,
            portable=spec.compute_class.kind == "portable",
        )
    return StageModel(
        spec.model,
        stage,
        spec.parallelism.stages,
        device=device,
        checkpoint_activations=memory.needs_activation_checkpointing(spec, stage),
        max_kept=max_kept,
        precision=spec.training.precision,
        portable=spec.compute_class.kind == "portable",
    )
