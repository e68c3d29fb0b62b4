"""What verification asks of a worker's link and of all verifiers, from the job file alone. Arithmetic, no torch.

Costs are in forward passes of a frame's stage: a forward frame is 1, a backward frame 2, and whoever repeats a backward
frame does its forward again, 3. Honest workers after warm-up are assumed, so every replay agrees.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from sentinel_market.domain.assignment import enough_for_one_honest, num_reviewers
from sentinel_market.domain.cross_audit import CROSS_AUDIT_DIVISOR
from sentinel_market.domain.job_settings import PPM
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.pay_math import ceil_div
from sentinel_market.domain.quote import expected_pay, over_steps, stage_flops, train_flops

HONEST_FLAG_PPM: Final = 5_000
"""Share of honest frames that the screen is set to flag at most (0.5 %), in parts per million."""
RECOMPUTE_PPM: Final = 250_000
"""Share of audits and confirmations that goes straight to a recompute: a random quarter."""
REPEAT: Final = 4 / 3
"""Work of a repeated frame: the mean of 1 and 3, over that of 1 and 2."""
CROSS_AUDIT: Final = 1 / CROSS_AUDIT_DIVISOR
"""Cross-audits, a reviewer's audits and whole-gradient audits are each this share of the audit share."""
FLOAT_BYTES: Final = 4
TENSORS_A_TOKEN: Final = 4
"""In and out, forward and backward: what a worker's link carries of the boundary tensors."""
CORE_GFLOPS: Final = 50.0
"""fp32 GFLOP/s of a verifier's core."""
CORE_GBYTES: Final = 1.0
"""GB/s of frames that such a core screens and hashes."""
MESSAGE_SECONDS: Final = 0.003
"""CPU seconds at each end of one signed message and its answer."""
WIRE_BYTES: Final = 150e6
"""Bytes of tensors that a CPU second sends or receives, with hashing, screening and adding up."""
WORKER_START_SECONDS: Final = 2.0
SEAT_START_SECONDS: Final = 6.0
"""CPU seconds to start one program. A seat also compiles its kernels."""
WAITING_SHARE: Final = 0.03
"""Of a core: what a seat uses all the time to watch the chain and the other seats."""


@dataclass(frozen=True, kw_only=True, slots=True)
class WorkerNeeds:
    """What one worker of ``tflops`` TFLOP/s asks of all verifiers together, and of its link."""

    tflops: int
    tokens_per_second: float
    audit_cores: float
    screen_cores: float
    mbits: float


def seat_share(spec: JobSpec, step: int | None = None) -> float:
    """Work of all seats, recomputes and audits of any kind: a share of all workers' computation in that step.
    By default in the last one."""
    step = spec.training.steps - 1 if step is None else step
    audits, spot = spec.audit_ppm(step) / PPM, spec.spot_check_ppm(step) / PPM
    flags = HONEST_FLAG_PPM / PPM if spec.verification.policy != "none" else 0.0
    straight = RECOMPUTE_PPM / PPM if spec.parallelism.replicas >= 3 else 1.0
    flops = stage_flops(spec.model, spec.parallelism.stages)
    # A spot check is of one sequence: its forward at the first stage, its forward and backward at the last.
    ends = (flops[0] + 3 * flops[-1]) / (3 * sum(flops) * spec.training.microbatch_size)
    whole = CROSS_AUDIT * audits  # all that the replica did in the step, so nothing is done twice
    reviews = _reviewers(spec) * (flags + CROSS_AUDIT * audits)  # a reviewer asks for no replay
    return ((audits + flags) * straight + CROSS_AUDIT * audits + reviews) * REPEAT + whole + ends * spot


def _reviewers(spec: JobSpec) -> int:
    """How many each driver has under the job's policy."""
    return num_reviewers(spec.seats.num) if "confirm" in spec.verification.policy else 0


def worker_needs(spec: JobSpec, tflops: int) -> WorkerNeeds:
    """Of a worker at the stage with the most FLOPs, which sets the pace of all."""
    model, stages = spec.model, spec.parallelism.stages
    heaviest = max(stage_flops(model, stages))
    tokens = tflops * 1e12 * model.seq_len / (3 * heaviest)
    activations = TENSORS_A_TOKEN * FLOAT_BYTES * (model.dim if stages > 1 else 1) * tokens
    # Once a step its gradient goes out and the new weights come in; it computes its part of the step's tokens.
    own_tokens = spec.step_tokens / spec.parallelism.replicas
    updates = 2 * FLOAT_BYTES * model.trained_in_stage(stages) * tokens / own_tokens
    return WorkerNeeds(
        tflops=tflops,
        tokens_per_second=tokens,
        audit_cores=seat_share(spec) * tflops * 1e3 / CORE_GFLOPS,
        screen_cores=(1 + _reviewers(spec)) * activations / (CORE_GBYTES * 1e9)
        if spec.verification.policy != "none"
        else 0.0,
        mbits=8 * (activations + updates) / 1e6,
    )


def cpu_seconds(spec: JobSpec) -> tuple[int, int]:
    """Of all workers, and of all seats, over a whole run: an estimate (docs/job-file.md, "What a verifier earns")."""
    training, model, shape, seats = spec.training, spec.model, spec.parallelism, spec.seats.num
    steps, microbatches = training.steps, training.steps * training.microbatches
    epochs = ceil_div(steps, training.epoch_steps)
    compute = train_flops(spec) / (CORE_GFLOPS * 1e9)
    weights = FLOAT_BYTES * model.trained_in_stage(shape.stages) * shape.stages
    frames = TENSORS_A_TOKEN * FLOAT_BYTES * model.dim * (shape.stages - 1) * spec.step_tokens
    tasks = microbatches * (2 * shape.stages - 1) + 2 * steps * shape.num_slots
    both_ends = tasks * MESSAGE_SECONDS + steps * (frames + 2 * shape.replicas * weights) / WIRE_BYTES
    # Seats also agree on each step, read each checkpoint back, recompute, and measure the held-out loss.
    keepers = enough_for_one_honest(seats)
    agreeing = 2 * steps * (seats - 1) * (4 * seats + keepers * shape.stages) * MESSAGE_SECONDS
    # Further keepers get all sums from the primary. Each keeper writes the weights and two moments.
    keeping = steps * (2 * (keepers - 1) * shape.replicas + 3 * keepers) * weights / WIRE_BYTES
    # Each frame goes once to each reviewer. That is half of what the driver moves, at both ends.
    reviewing = _reviewers(spec) * steps * (frames / WIRE_BYTES + 2 * seats * seats * MESSAGE_SECONDS)
    checkpoints = epochs * (3 + seats) * weights / WIRE_BYTES
    share = over_steps(spec, lambda step: round(PPM * seat_share(spec, step)), steps) / (PPM * steps)
    share += epochs * training.validation_sequences / (3 * microbatches * training.microbatch_size)
    share += WAITING_SHARE * seats / shape.num_slots
    return (
        round(shape.num_slots * WORKER_START_SECONDS + both_ends + compute),
        round(seats * SEAT_START_SECONDS + both_ends + agreeing + keeping + reviewing + checkpoints + share * compute),
    )


def pay_per_cpu_hour(spec: JobSpec) -> tuple[int, int]:
    """Base units that a worker, and that a verifier, earns for one hour of CPU time, by ``cpu_seconds``."""
    (workers, seats), (worker_seconds, seat_seconds) = expected_pay(spec), cpu_seconds(spec)
    return 3600 * workers // worker_seconds, 3600 * seats // seat_seconds
