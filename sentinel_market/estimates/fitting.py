"""Derives the workload of a spec on a given machine."""

from collections.abc import Sequence

from sentinel_market.engine.config.spec import TrainSpec
from sentinel_market.estimates.hardware import Hardware
from sentinel_market.estimates.memory import (
    MemoryPlan,
    deepest_stage,
    needs_activation_checkpointing,
    offloaded_bytes_per_step,
    streamed_bytes_per_step,
)
from sentinel_market.estimates.sizes import stored_base_bytes
from sentinel_market.estimates.step_time import COPY_SPEED, Streaming, Workload


def fit_workload(spec: TrainSpec, hardware: Hardware, streaming: Streaming | None) -> Workload:
    """Return the workload of a spec on a machine. `streaming` is the result of `find_streaming`."""
    return Workload(
        model=spec.model,
        parallelism=spec.parallelism,
        mean_length=spec.data.mean_length or spec.model.seq_len,
        validation_length=spec.data.validation_length or spec.model.seq_len,
        hardware=hardware,
        precision=spec.training.precision,
        microbatch_size=spec.training.microbatch_size,
        local_steps=spec.training.local_steps,
        inner_optimizer=spec.training.optimizer,
        activation_checkpointing=streaming is not None or needs_activation_checkpointing(spec, deepest_stage(spec)),
        portable=spec.compute_class.is_portable,
        streaming=streaming,
    )


def keeps_most_layers(spec: TrainSpec, plan: MemoryPlan) -> bool:
    """Return whether an estimate leaves out activation checkpointing. It counts either all layers or none."""
    return plan.kept_layers * spec.parallelism.stages > spec.model.num_layers / 2


def find_streaming(
    spec: TrainSpec, hardware: Hardware, plans: Sequence[MemoryPlan], *, all_stages: bool
) -> Streaming | None:
    """Return how a machine streams its share of the model, or None if the share fits or the run cannot stream."""
    resident, *streamed = plans
    if not streamed or resident.fits(host_bytes=hardware.host_bytes, device_bytes=hardware.gpu_bytes):
        return None
    if not spec.model.is_lora:  # Trained layers come from the main memory.
        return Streaming(group=streamed[0].group, loading_seconds=offloaded_bytes_per_step(spec) / COPY_SPEED)
    # On a GPU machine, the layers may stay in the page cache. Assume that it gets half of the unused memory.
    stored_bytes = stored_base_bytes(spec.model, 1 if all_stages else spec.parallelism.stages)
    is_cached = hardware.has_gpu and 2 * stored_bytes < hardware.host_bytes - resident.host_bytes
    loading_seconds = 0.0 if is_cached else streamed_bytes_per_step(spec) / hardware.disk_speed
    return Streaming(group=streamed[0].group, loading_seconds=loading_seconds)
