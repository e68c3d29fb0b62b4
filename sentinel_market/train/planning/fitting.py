"""Fits a run to a machine's memory, by smaller microbatches and waves, and by layer streaming."""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final, TypeVar

from sentinel_market.engine.config.spec import (
    MAX_BATCH_SIZE,
    ComputeClass,
    ParallelismSection,
    TrainSpec,
)
from sentinel_market.estimates.fitting import uses_graphs
from sentinel_market.estimates.hardware import Hardware
from sentinel_market.estimates.memory import (
    MemoryPlan,
    list_pipeline_plans,
    needs_activation_checkpointing,
    pipeline_state,
)
from sentinel_market.estimates.workload import Workload
from sentinel_market.train.options import TrainOptions, given_or
from sentinel_market.train.planning.hyperparameters import choose_microbatch_size, choose_optimizer
from sentinel_market.train.planning.plan import TrainRequest
from sentinel_market.utils.errors import Obstacle
from sentinel_market.utils.text import format_gigabytes

W = TypeVar("W", bound=Workload)

_USABLE_MEMORY_SHARE: Final = 0.9
"""Waves fill this share of the free memory, so that a run can resume, or move to a similar card, with a little less."""


def draft_workload(request: TrainRequest, compute_class: ComputeClass, hardware: Hardware) -> Workload:
    """Return the workload before a spec exists. It assumes that no layer is recomputed or streamed."""
    options = request.options
    return Workload(
        model=request.model,
        parallelism=ParallelismSection(stages=given_or(options.stages, 1), replicas=options.replicas),
        mean_length=request.shape.mean_length,
        hardware=hardware,
        precision=options.precision or compute_class.default_precision,
        objective=options.objective,
        uses_reference_model=options.uses_reference_model,
        sampling=request.sampling,
        local_steps=given_or(options.local_steps, 1),
        inner_optimizer=choose_optimizer(request.model, options),
        portable=compute_class.is_portable,
        has_graphs=uses_graphs(request.model, compute_class),
    )


def draft_specs(
    workload: W,
    options: TrainOptions,
    machines: Sequence[Hardware],
    *,
    write: Callable[[W], TrainSpec],
    fit: Callable[[TrainSpec], W],
) -> Iterator[TrainSpec]:
    """Yield specs with ever smaller microbatches, each with the largest waves that fit. Given sizes are kept.

    Local steps that train all weights may stream, and then keep the activations of their whole batch.
    So after those specs, the same search runs once more with half the default batch.

    Args:
        machines: Each of them must hold a wave.
        write: Chooses the hyperparameters for a workload.
        fit: Returns the workload of a spec on the same machines.
    """
    size = options.microbatch_size or choose_microbatch_size(workload)
    while size:
        # Only a first draft tells whether layers are recomputed or streamed, which changes the time of a step.
        draft = write(replace(workload, microbatch_size=size))
        if draft.training.sampling:
            draft = _fit_waves(draft, machines, options.wave_size)
        fitted = replace(fit(draft), max_batch_size=workload.max_batch_size, inner_optimizer=workload.inner_optimizer)
        spec = write(replace(fitted, microbatch_size=size))
        size = 0 if options.microbatch_size else spec.training.microbatch_size // 2
        # On a CPU, a smaller microbatch is faster than activation checkpointing. So skip a spec that needs
        # checkpointing, unless it is the last one (`size` is 0).
        if not size or workload.hardware.has_gpu or not needs_activation_checkpointing(spec, stage=0):
            yield spec
    may_shrink = options.batch_size is None and workload.max_batch_size == MAX_BATCH_SIZE
    if may_shrink and spec.training.has_local_steps and not spec.model.is_lora:
        halved = replace(workload, max_batch_size=math.ceil(spec.training.batch_size / 2))
        yield from draft_specs(halved, options, machines, write=write, fit=fit)


def _fit_waves(spec: TrainSpec, machines: Sequence[Hardware], given_size: int | None) -> TrainSpec:
    """Return the spec with its `wave_size` and `stores_codes`.

    Codes are the portable class's rounded base weights. Storing them speeds up sampling, but leaves less memory for a
    wave. They are stored if the given wave size still fits, or by default if they shrink a wave by at most half.
    """
    stored = with_sampling(spec, stores_codes=True)
    on_the_fly = with_sampling(spec, stores_codes=False)
    acceptable_size = given_size or choose_wave_size(on_the_fly, machines) / 2
    needed = min(acceptable_size, spec.training.batch_size)
    codes_fit = all(_max_wave_size(stored, machine) >= needed for machine in machines)
    spec = stored if codes_fit else on_the_fly
    return with_sampling(spec, wave_size=given_size or choose_wave_size(spec, machines))


def choose_wave_size(spec: TrainSpec, machines: Sequence[Hardware]) -> int:
    """Return the size that splits a step into the fewest waves that fit all machines, as evenly as possible."""
    batch_size = spec.training.batch_size
    largest_wave = min(_max_wave_size(spec, machine) for machine in machines)
    num_waves = math.ceil(batch_size / largest_wave)
    return math.ceil(batch_size / num_waves)


def _max_wave_size(spec: TrainSpec, machine: Hardware) -> int:
    """Return how many completions of a step a machine can sample together. Only stored codes can make it 0."""

    def needed_bytes(wave_size: int, **changes: bool) -> int:
        changed = with_sampling(spec, wave_size=wave_size, **changes)
        # These are the plans of a verifier, which needs a little more than a worker. The last one is the smallest.
        plan = list_pipeline_plans(changed, pipeline_state(spec), on_gpu=machine.has_gpu)[-1]
        if spec.compute_class.kind == "mps":  # A Mac's GPU uses the main memory.
            return plan.device_bytes + plan.host_bytes
        return plan.device_bytes or plan.host_bytes

    # Sampling reuses the memory of the training passes. Waves that are smaller than that would save nothing.
    training_bytes = needed_bytes(1, stores_codes=False)
    usable_bytes = _USABLE_MEMORY_SHARE * (machine.gpu_bytes or machine.host_bytes)
    limit = max(training_bytes, usable_bytes)
    return bisect(range(1, spec.training.batch_size + 1), limit, key=needed_bytes)


def with_sampling(spec: TrainSpec, **changes: Any) -> TrainSpec:
    """Return a spec that samples, with these changes to its `SamplingSection`."""
    training = spec.training
    assert training.sampling
    return replace(spec, training=replace(training, sampling=replace(training.sampling, **changes)))


def find_memory_shortage(spec: TrainSpec, need: MemoryPlan, hardware: Hardware) -> Obstacle | None:
    """Return the kind of memory of which a machine has too little, or None if the plan fits."""
    smaller = "--lora-rank" if spec.model.is_lora else "--batch-size"
    if spec.training.microbatch_size > 1:
        smaller = "--microbatch-size"
    if spec.training.sampling:
        smaller += " or --wave-size"
    lora = "--method lora, " if spec.model.method == "full" and spec.model.is_pretrained else ""
    way_out = f"use {lora}a smaller --seq-len or {smaller}, or a smaller model"
    if need.device_bytes > hardware.gpu_bytes:
        return Obstacle(f"less than {format_gigabytes(need.device_bytes)} of free GPU memory", way_out)
    if need.host_bytes > hardware.host_bytes:
        return Obstacle(f"less than {format_gigabytes(need.host_bytes)} of free main memory", way_out)
    return None
