"""Estimates the peak memory of a worker and of a verifier, in the terms of the trainer's `estimates.memory`."""

from functools import lru_cache
from typing import Final

from sentinel_market.engine.config.spec import TrainSpec
from sentinel_market.estimates.memory import (
    RESIDENT,
    MemoryPlan,
    base_bytes,
    choose_memory_plan,
    largest_chunk_size,
    list_pipeline_plans,
    list_stage_plans,
    replay_state,
    vector_sizes,
)
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import ListedRole, Machine
from sentinel_market.utils.text import describe_shortage

# The vectors are memory-mapped. `lab.bench.memory` measures what remains in RAM.
# That is a few chunks, the blobs that are too small for a file, and the scales of a few quantized updates.
_CHUNK_BYTES: Final = 256 << 20
_SCALES_DIVISOR: Final = 32  # Those scales take 1/32 of the bytes of one vector.
# The host encodes the first weights of an update chunk by chunk, with this many bytes for each element.
_ENCODING_BYTES: Final = 8


@lru_cache(maxsize=256)  # The quote needs the plans for each machine that it tries.
def list_memory_plans(spec: TrainSpec, *, on_gpu: bool, is_verifier: bool) -> tuple[MemoryPlan, ...]:
    """Return the ways to hold a job, the fastest first.

    A verifier holds all stages, while a worker holds only one stage.
    """
    if is_verifier and isinstance(spec, JobSpec) and spec.portable is not None:
        native, portable = spec.by_class  # The portable class needs more memory to compute.
        plans = list_memory_plans(portable, on_gpu=on_gpu, is_verifier=True)
        return tuple(_with_idle_stage(plan, native) for plan in plans)
    if is_verifier and spec.parallelism.stages > 1:
        plans = list_pipeline_plans(spec, replay_state(spec, on_gpu=on_gpu), on_gpu=on_gpu)
    else:
        plans = list_stage_plans(spec, on_gpu=on_gpu, num_vectors=0)
    return tuple(_with_local_buffers(plan, spec) for plan in plans)


def _with_local_buffers(plan: MemoryPlan, spec: TrainSpec) -> MemoryPlan:
    """Add what a worker or a verifier holds beside its stage.

    A verifier pauses a running replay to merge or evaluate. `plan` already includes the state of that replay.
    """
    temporary = _ENCODING_BYTES * largest_chunk_size(spec)
    scales = max(vector_sizes(spec)) // _SCALES_DIVISOR
    return plan._replace(host_bytes=plan.host_bytes + _CHUNK_BYTES + scales + temporary)


def _with_idle_stage(plan: MemoryPlan, spec: TrainSpec) -> MemoryPlan:
    """Add the idle model of a mixed job's other class, which holds only the weights that are not streamed."""
    idle = base_bytes(spec, precision=spec.training.precision, group=plan.group)
    if plan.group == RESIDENT or spec.model.is_lora:
        idle += sum(vector_sizes(spec))
    if plan.device_bytes:
        return plan._replace(device_bytes=plan.device_bytes + idle)
    return plan._replace(host_bytes=plan.host_bytes + idle)


def memory_plans(spec: TrainSpec, machine: Machine, role: ListedRole) -> tuple[MemoryPlan, ...]:
    """Return the ways in which a machine can hold a job in a role. The first is resident, and the others stream."""
    return list_memory_plans(spec, on_gpu=machine.has_gpu, is_verifier=role == "verifier")


def find_judge_shortage(spec: TrainSpec, machine: Machine) -> str | None:
    """Describe the memory that a judge lacks for the stages to replay. Return None if the stages fit."""
    role: ListedRole = "verifier" if spec.parallelism.stages > 1 else "worker"
    return find_shortage(spec, machine, role)


def find_shortage(spec: TrainSpec, machine: Machine, role: ListedRole) -> str | None:
    """Describe the memory that a machine lacks for a job in a role. Return None if the job fits."""
    plans = memory_plans(spec, machine, role)
    plan = choose_memory_plan(plans, host_bytes=machine.host_bytes, device_bytes=machine.gpu_bytes)
    if plan.device_bytes > machine.gpu_bytes:
        return describe_shortage("GPU memory", plan.device_bytes, machine.gpu_bytes)
    if plan.host_bytes > machine.host_bytes:
        return describe_shortage("memory", plan.host_bytes, machine.host_bytes)
    return None
