"""Estimates whether a machine is fast enough for a job, and how long a step keeps it busy.

Workers and verifiers decide by these functions whether to take a job, and the quote sets its prices by them.
They build the model's skeleton to see what fits the memory, and raise ConfigError if it cannot be built.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from sentinel_market.engine.config.spec import TrainSpec
from sentinel_market.estimates.fitting import find_streaming, fit_workload, keeps_most_layers
from sentinel_market.estimates.hardware import MAX_RATE
from sentinel_market.estimates.memory import MemoryPlan, choose_memory_plan, keep_layers
from sentinel_market.node.estimates.memory import list_memory_plans
from sentinel_market.node.estimates.swarm import SwarmWorkload
from sentinel_market.node.estimates.workload import (
    JobWorkload,
)
from sentinel_market.protocol.costs.rates import planned_step_seconds
from sentinel_market.protocol.costs.storage import min_update_steps
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import ListedRole, Machine
from sentinel_market.protocol.pay_waits import settling_seconds
from sentinel_market.protocol.rounds import max_stall_seconds
from sentinel_market.utils.errors import Obstacle
from sentinel_market.utils.text import describe_shortage, format_duration

VERIFIER_PRESENCE: Final = 0.25
"""Besides its computing time, a verifier is paid this share of the job's duration. It can serve other jobs too."""
VERIFIER_TOLERANCE: Final = 2
"""A verifier may need this many times the planned time of an audit, or of a swarm's record."""
UNLIMITED_LINK: Final = {"uplink": MAX_RATE, "max_downlink": None, "round_trip_ms": 0}
"""The fields of a `Machine` whose transfers take no time."""
MIN_STEP_SECONDS: Final = 0.1
"""The shortest time of a step. However small the model is, each step has to be signed, sent and recorded."""


def memory_plans(spec: TrainSpec, machine: Machine, role: ListedRole) -> tuple[MemoryPlan, ...]:
    """Return the ways in which a machine can hold a job in a role. The first is resident, and the others stream."""
    return list_memory_plans(spec, on_gpu=machine.has_gpu, is_verifier=role == "verifier")


def find_worker_shortage(spec: TrainSpec, machine: Machine) -> str | None:
    """Describe the memory that a worker lacks for one stage of a job. Return None if the stage fits."""
    return _find_shortage(memory_plans(spec, machine, "worker"), machine)


def find_judge_shortage(spec: TrainSpec, machine: Machine) -> str | None:
    """Describe the memory that a judge lacks for the stages that it replays. Return None if they fit."""
    role: ListedRole = "verifier" if spec.num_replayed_stages > 1 else "worker"
    return _find_shortage(memory_plans(spec, machine, role), machine)


def _find_shortage(plans: Sequence[MemoryPlan], machine: Machine) -> str | None:
    plan = choose_memory_plan(plans, host_bytes=machine.host_bytes, device_bytes=machine.gpu_bytes)
    if plan.device_bytes > machine.gpu_bytes:
        return describe_shortage("GPU memory", plan.device_bytes, machine.gpu_bytes)
    if plan.host_bytes > machine.host_bytes:
        return describe_shortage("memory", plan.host_bytes, machine.host_bytes)
    return None


def job_workload(spec: TrainSpec, worker: Machine, verifier: Machine) -> JobWorkload:
    """Return the workload of a job on these machines."""
    worker_streaming = find_streaming(spec, worker, memory_plans(spec, worker, "worker"), all_stages=False)
    verifier_streaming = find_streaming(spec, verifier, memory_plans(spec, verifier, "verifier"), all_stages=True)
    workload = fit_workload(spec, worker, worker_streaming)
    is_recomputed = workload.activation_checkpointing or verifier_streaming is not None
    workload_type = SwarmWorkload if spec.is_swarm else JobWorkload
    return workload_type(
        **vars(replace(workload, activation_checkpointing=is_recomputed)),
        verifier=verifier,
        activation_bits=spec.training.activation_bits,
        verifier_streaming=verifier_streaming,
        shard_bytes=spec.data.shard_bytes,
    )


def workload_on(spec: JobSpec, machine: Machine) -> JobWorkload:
    """Return a job's workload if all its parties had this machine."""
    return job_workload(spec, machine, machine)


def with_kept_layers(spec: JobSpec, workload: JobWorkload) -> JobWorkload:
    """Return the workload without activation checkpointing, if a job's only worker has the room to keep most layers.

    Time limits must not use it, because a worker recomputes all layers once its GPU has run out of memory.
    """
    worker = workload.worker
    if spec.num_slots > 1 or not worker.has_gpu or workload.streaming:
        return workload
    plan = keep_layers(spec, memory_plans(spec, worker, "worker")[0], worker.gpu_bytes)
    if not keeps_most_layers(spec, plan):
        return workload
    # The audits stay as long, because a verifier keeps no layers while it serves several jobs.
    audit_seconds = workload.audit_seconds(spec.training.batch_size)
    return replace(workload, activation_checkpointing=False, min_audit_seconds=audit_seconds)


def worker_seconds(spec: JobSpec, machine: Machine) -> float:
    """Return how long a step keeps a worker busy, with its waits for the verifier.

    The verifier is assumed to compute as fast as this worker, unless the job plans longer audits and records.
    """
    spec = machine.choose_class(spec)
    workload = replace(
        workload_on(spec, machine),
        verifier=machine.model_copy(update=UNLIMITED_LINK | {"disk_speed": MAX_RATE}),
        min_audit_seconds=spec.rounds.audit_seconds / spec.training.local_steps,
    )
    workload = with_kept_layers(spec, workload)
    return max(MIN_STEP_SECONDS, workload.working_seconds(spec) / workload.count_worker_steps(spec))


def verifier_seconds(spec: JobSpec, machine: Machine) -> float:
    """Return the time for which a verifier is paid in each step. It does not depend on the machine's link.

    The price of a mixed job assumes that all workers take its slowest class.
    """
    return max(_verifier_seconds_in_class(in_class, machine) for in_class in spec.by_class)


def verifier_start_seconds(spec: JobSpec, machine: Machine) -> float:
    """Return how long a verifier computes before any step is paid. It replays a qualifying step in each class."""
    return sum(workload_on(in_class, machine).start_seconds(in_class) for in_class in spec.by_class)


def _verifier_seconds_in_class(spec: JobSpec, machine: Machine) -> float:
    seconds_between_steps = planned_step_seconds(spec) / spec.round_kind.priced_replicas()
    workload = workload_on(spec, machine)
    # The start fee pays for the first evaluation.
    computing = workload.checking_seconds(spec) - workload.validation_seconds(spec)
    settling = VERIFIER_PRESENCE * settling_seconds(spec, machine.num_devices)
    return (computing + settling) / spec.training.steps + VERIFIER_PRESENCE * seconds_between_steps


def can_audit_in_time(spec: JobSpec, machine: Machine) -> bool:
    """Return whether a verifier is about as fast as the job plans, and checks a round before the workers give up."""
    workload = workload_on(spec, machine)
    rounds = spec.rounds
    allowed = min(spec.max_wait_seconds, max(VERIFIER_TOLERANCE * rounds.audit_seconds, spec.update_seconds))
    is_as_planned = workload.update_audit_seconds(spec.training) <= allowed
    return is_as_planned and workload.round_checking_seconds(spec) <= max_stall_seconds(spec)


def find_verifier_delay(spec: JobSpec, machine: Machine) -> Obstacle | None:
    """Return an obstacle if a verifier's evaluations, audits or uploads would hold up the job's records."""
    for in_class in spec.by_class:
        delay = _find_delay_in_class(in_class, machine)
        if delay is not None:
            return delay
    return None


def _find_delay_in_class(spec: JobSpec, machine: Machine) -> Obstacle | None:
    workload = workload_on(spec, machine)
    training = spec.training
    record_seconds = workload.record_seconds(training.batch_size, training.bits)
    link = f"at {machine.uplink / 1e6:.4g} Mbit/s"
    tolerated_seconds = VERIFIER_TOLERANCE * spec.rounds.record_seconds + spec.update_seconds
    if record_seconds > min(spec.max_wait_seconds, tolerated_seconds):
        reason = f"{format_duration(record_seconds)} to download and merge a round {link}"
        way_out = "use fewer --replicas or --bits, or a smaller model"
    elif not workload.can_evaluate_in_time(spec):
        reason = f"{format_duration(workload.validation_seconds(spec))} for a validation loss"
        way_out = "use fewer --eval-sequences, a larger --eval-steps, or --validation 0"
    elif not can_audit_in_time(spec, machine):
        reason = f"{format_duration(workload.update_audit_seconds(training))} for an audit"
        way_out = "use a smaller --batch-size or --seq-len, shorter rounds, fewer --eval-sequences, or a smaller model"
    elif workload.checkpoint_seconds() > workload.max_checkpoint_seconds(spec):
        upload = format_duration(workload.checkpoint_seconds())
        reason = f"{upload} for the upload of a checkpoint {link}"
        way_out = "use a lower --lora-rank" if spec.model.is_lora else "use --method lora, or a smaller model"
    else:
        return None
    return Obstacle(f"too slow, with {reason}", way_out)


def is_fast_enough(spec: JobSpec, machine: Machine) -> bool:
    """Return whether a worker needs at most half of a step's time limit, and catches up before it is dropped.

    Otherwise a job could burn an honest worker's deposit with its settings alone.
    """
    workload = workload_on(spec, machine)
    training = spec.training
    rounds = spec.rounds
    step_seconds = workload.longest_step_seconds(training.batch_size, training.bits)
    catch_up_seconds = workload.longest_catch_up_seconds(
        spec, checkpoint_steps=rounds.checkpoint_steps, round_steps=rounds.steps
    )
    catches_up_in_time = catch_up_seconds + step_seconds <= spec.update_seconds + rounds.timeout_seconds
    return catches_up_in_time and 2 * step_seconds <= rounds.step_seconds


def find_missed_round(workload: JobWorkload, spec: JobSpec, *, grace_period: int) -> Obstacle | None:
    """Return an obstacle if the workload's worker could miss a swarm's rounds, or the last record of a closed job.

    A closed job waits for updates during half of the grace period. A worker then stops after its current step.
    """
    if not isinstance(workload, SwarmWorkload):
        return None
    training, rounds = spec.training, spec.rounds
    seconds = workload.update_seconds(training.batch_size, training.bits, steps=1)
    if seconds + max(seconds, rounds.record_seconds) > grace_period:
        reason = f"too slow to finish a round within the network's grace period of {format_duration(grace_period)}"
        smaller = "use fewer --bits or --replicas, a smaller --batch-size or a smaller model"
        return Obstacle(reason, f"{smaller}, or a network with more --grace-minutes")
    if workload.count_steps_within(training, rounds.seconds) < min_update_steps(spec):
        reason = f"too slow for rounds of {rounds.seconds} s"
        return Obstacle(reason, "use a longer --round-seconds, fewer --bits, or a smaller --batch-size")
    return None
