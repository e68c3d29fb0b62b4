"""Chooses how a device holds a run's stages, whole or by layer streaming, and builds them. No choice changes a bit."""

import sys
from collections.abc import Callable, Sequence
from functools import partial

from sentinel_market.engine.compute.device import free_device_memory
from sentinel_market.engine.config.spec import TrainSpec
from sentinel_market.engine.layers.layer_runner import LayerRunner
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.stages.offloading import OffloadedPipelineStage, OffloadedStage
from sentinel_market.engine.stages.streaming import StreamedStage
from sentinel_market.estimates import memory
from sentinel_market.estimates.memory import MemoryPlan, choose_memory_plan
from sentinel_market.utils.errors import InsufficientMemoryError
from sentinel_market.utils.memory import add_wsl_hint, free_memory
from sentinel_market.utils.text import describe_shortage


def require_free_memory(plans: Sequence[MemoryPlan], device: str, *, max_device_bytes: int = sys.maxsize) -> MemoryPlan:
    """Return the fastest plan that fits the memory that is free now. Raises InsufficientMemoryError."""
    free = free_memory()
    free_on_gpu = free_device_memory(device) or 0
    # The estimates include the libraries and the CUDA context, which this process has loaded already.
    device_bytes = min(free_on_gpu + memory.GPU_RUNTIME_BYTES, max_device_bytes)
    plan = choose_memory_plan(plans, host_bytes=free + memory.PROGRAM_BYTES, device_bytes=device_bytes)
    needed = plan.host_bytes - memory.PROGRAM_BYTES
    if needed > free:
        raise InsufficientMemoryError(add_wsl_hint(describe_shortage("free memory", needed, free)))
    if plan.device_bytes > device_bytes:
        raise InsufficientMemoryError(describe_shortage(f"free memory on {device}", plan.device_bytes, device_bytes))
    return plan


def make_stage(
    spec: TrainSpec, stage: int, device: str, *, group: int, max_kept: int = 0, layer_runner: LayerRunner | None = None
) -> StageModel:
    """Return a stage on one device. See `MemoryPlan` for `group`, and `StageModel` for the last two arguments."""
    build: Callable[..., StageModel]
    if group == memory.RESIDENT:
        checkpoints = memory.needs_activation_checkpointing(spec, stage)
        build = partial(StageModel, checkpoint_activations=checkpoints, max_kept=max_kept)
    elif spec.model.is_lora:
        build = partial(StreamedStage, group_size=group)
    elif spec.parallelism.stages == 1:
        build = partial(OffloadedStage, group_size=group)
    else:
        build = partial(OffloadedPipelineStage, group_size=group, max_kept=max_kept)
    return build(
        spec.model,
        stage,
        spec.parallelism.stages,
        device=device,
        precision=spec.training.precision,
        portable=spec.compute_class.is_portable,
        layer_runner=layer_runner,
    )
