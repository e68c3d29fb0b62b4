"""Fits a run to a machine's memory, by smaller microbatches and by layer streaming."""

import math
from collections.abc import Callable, Iterator
from dataclasses import replace

from sentinel_market.engine.config.spec import MAX_BATCH_SIZE, ComputeClass, ParallelismSection, TrainSpec
from sentinel_market.estimates.hardware import Hardware
from sentinel_market.estimates.memory import MemoryPlan, deepest_stage, needs_activation_checkpointing
from sentinel_market.estimates.step_time import Workload
from sentinel_market.train.options import TrainOptions, given_or
from sentinel_market.train.planning.hyperparameters import choose_microbatch_size, choose_optimizer
from sentinel_market.train.planning.plan import TrainRequest
from sentinel_market.utils.errors import Obstacle
from sentinel_market.utils.text import format_gigabytes


def draft_workload(request: TrainRequest, compute_class: ComputeClass, hardware: Hardware) -> Workload:
    """Return the workload before a spec exists. It assumes that no layer is recomputed or streamed."""
    options = request.options
    return Workload(
        model=request.model,
        parallelism=ParallelismSection(stages=given_or(options.stages, 1), replicas=options.replicas),
        mean_length=request.shape.mean_length,
        hardware=hardware,
        precision=options.precision or compute_class.default_precision,
        local_steps=given_or(options.local_steps, 0),
        inner_optimizer=choose_optimizer(request.model, options),
        portable=compute_class.is_portable,
    )


def draft_specs[S: TrainSpec](
    workload: Workload,
    options: TrainOptions,
    *,
    write: Callable[[Workload], S],
    fit: Callable[[TrainSpec], Workload],
) -> Iterator[S]:
    """Yield specs with ever smaller microbatches. A given size is kept.

    Local steps that train all weights may stream, and then keep the activations of their whole batch.
    So after those specs, the same search runs once more with half the default batch.

    Args:
        write: Chooses the hyperparameters for a workload.
        fit: Returns the workload of a spec on the machines that are to run it.
    """
    size = options.microbatch_size or choose_microbatch_size(workload)
    while size:
        # Only a first draft tells whether layers are recomputed or streamed, which changes the time of a step.
        draft = write(replace(workload, microbatch_size=size))
        fitted = replace(fit(draft), max_batch_size=workload.max_batch_size, inner_optimizer=workload.inner_optimizer)
        spec = write(replace(fitted, microbatch_size=size))
        size = 0 if options.microbatch_size else spec.training.microbatch_size // 2
        # On a CPU, a smaller microbatch is faster than activation checkpointing. So skip a spec that needs
        # checkpointing, unless it is the last one (`size` is 0).
        if not size or workload.hardware.has_gpu or not needs_activation_checkpointing(spec, deepest_stage(spec)):
            yield spec
    may_shrink = options.batch_size is None and workload.max_batch_size == MAX_BATCH_SIZE
    if may_shrink and spec.training.has_local_steps and not spec.model.is_lora:
        halved = replace(workload, max_batch_size=math.ceil(spec.training.batch_size / 2))
        yield from draft_specs(halved, options, write=write, fit=fit)


def find_memory_shortage(spec: TrainSpec, need: MemoryPlan, hardware: Hardware) -> Obstacle | None:
    """Return the kind of memory of which a machine has too little, or None if the plan fits."""
    smaller = "--lora-rank" if spec.model.is_lora else "--batch-size"
    if spec.training.microbatch_size > 1:
        smaller = "--microbatch-size"
    lora = "--method lora, " if spec.model.method == "full" and spec.model.is_pretrained else ""
    way_out = f"use {lora}a smaller --seq-len or {smaller}, or a smaller model"
    if need.device_bytes > hardware.gpu_bytes:
        return Obstacle(f"less than {format_gigabytes(need.device_bytes)} of free GPU memory", way_out)
    if need.host_bytes > hardware.host_bytes:
        return Obstacle(f"less than {format_gigabytes(need.host_bytes)} of free main memory", way_out)
    return None
