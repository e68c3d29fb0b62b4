"""Estimates the peak memory of a worker and of a verifier, in the terms of the trainer's `estimates.memory`."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from sentinel_market.engine.config.spec import TrainSpec
from sentinel_market.estimates.memory import (
    RESIDENT,
    MemoryPlan,
    PipelineState,
    base_bytes,
    decoded_update_bytes,
    largest_chunk_size,
    list_pipeline_plans,
    list_stage_plans,
    pipeline_state,
    replay_state,
    step_boundary_bytes,
    vector_sizes,
)
from sentinel_market.protocol.job import JobSpec

# These constants count fp32 vectors with one element for each trained parameter.
# A swarm's worker has one checkpoint (3), which it updates in place. For a moment, the gradient is both in the job's
# child process and in the main process (2). The masks and a quantized update share the last vector (1).
_SWARM_WORKER_VECTORS: Final = 6
# A swarm's verifier keeps the module with its masks, and the weights of the round, of an evaluation and of a replay.
_SWARM_VERIFIER_VECTORS: Final = 4
# The merge has one stage's old and new checkpoint, and the mean. A third checkpoint may be uploaded meanwhile.
_MERGE_VECTORS: Final = 10

# With local steps, the vectors are memory-mapped. `lab.bench.memory` measures what remains in RAM.
# That is a few chunks, the blobs that are too small for a file, and the scales of a few quantized updates.
_CHUNK_BYTES: Final = 256 << 20
_SCALES_DIVISOR: Final = 32  # Those scales take 1/32 of the bytes of one vector.
# The host encodes the first weights of an update chunk by chunk, with this many bytes for each element.
_ENCODING_BYTES: Final = 8


@lru_cache(maxsize=256)  # Each estimate of a job's time needs the plans, to tell whether a machine streams.
def list_memory_plans(spec: TrainSpec, *, on_gpu: bool, is_verifier: bool) -> tuple[MemoryPlan, ...]:
    """Return the ways to hold a job, the fastest first.

    A verifier holds all stages, while a worker holds only one stage.
    """
    if is_verifier and isinstance(spec, JobSpec) and spec.portable is not None:
        native, portable = spec.by_class  # The portable class needs more memory to compute.
        plans = list_memory_plans(portable, on_gpu=on_gpu, is_verifier=True)
        return tuple(_with_idle_stage(plan, native) for plan in plans)
    if spec.training.has_local_steps:
        if is_verifier and spec.parallelism.stages > 1:
            plans = list_pipeline_plans(spec, replay_state(spec, on_gpu=on_gpu), on_gpu=on_gpu)
        else:
            plans = list_stage_plans(spec, on_gpu=on_gpu, num_vectors=0)
        return tuple(_with_local_buffers(plan, spec) for plan in plans)
    if is_verifier:
        state = _swarm_verifier_state(spec) if spec.is_swarm else pipeline_state(spec)
        return list_pipeline_plans(spec, state, on_gpu=on_gpu)
    if spec.is_swarm:
        return list_stage_plans(spec, on_gpu=on_gpu, num_vectors=_SWARM_WORKER_VECTORS)
    return list_stage_plans(spec, on_gpu=on_gpu)


def _with_local_buffers(plan: MemoryPlan, spec: TrainSpec) -> MemoryPlan:
    """Add what a program with local steps holds beside its stage.

    A verifier pauses a running replay to merge or evaluate. `plan` already includes the state of that replay.
    """
    temporary = _ENCODING_BYTES * largest_chunk_size(spec)
    scales = vector_sizes(spec)[0] // _SCALES_DIVISOR
    return plan._replace(host_bytes=plan.host_bytes + _CHUNK_BYTES + scales + temporary)


def _with_idle_stage(plan: MemoryPlan, spec: TrainSpec) -> MemoryPlan:
    """Add the idle model of a mixed job's other class, which holds only the weights that are not streamed."""
    idle = base_bytes(spec, precision=spec.training.precision, group=plan.group)
    if plan.group == RESIDENT or spec.model.is_lora:
        idle += sum(vector_sizes(spec))
    if plan.device_bytes:
        return plan._replace(device_bytes=plan.device_bytes + idle)
    return plan._replace(host_bytes=plan.host_bytes + idle)


def _swarm_verifier_state(spec: TrainSpec) -> PipelineState:
    """Return the state for checking one replica. The checkpoints and the other replicas' tensors are on the disk."""
    sizes = vector_sizes(spec)
    vectors = _SWARM_VERIFIER_VECTORS * sum(sizes) + decoded_update_bytes(spec) + _MERGE_VECTORS * max(sizes)
    # The verifier keeps the boundary tensors of one step, while an audit computes one stage's tensors again.
    boundaries = (len(sizes) + 1) * step_boundary_bytes(spec)
    # The GPU has the weights of all stages, and two gradients of the audited stage.
    return PipelineState(vectors + boundaries, sum(sizes) + 2 * max(sizes))
