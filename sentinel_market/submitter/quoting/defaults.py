"""The defaults that a single replica and a swarm share: hyperparameters, checkpoints and timeouts."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from sentinel_market.engine.config.boundaries import ActivationBits
from sentinel_market.engine.config.spec import GradientBits, TrainingSection, TrainSpec
from sentinel_market.node.estimates.workload import (
    JobWorkload,
)
from sentinel_market.protocol.costs.rates import STEP_TIMEOUT_FACTOR
from sentinel_market.protocol.job import JobSpec, RoundsSection, VerificationSection
from sentinel_market.protocol.limits import STALL_TIMEOUT_SECONDS, max_round_seconds, max_wait_seconds
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.request import JobRequest
from sentinel_market.train.options import given_or
from sentinel_market.train.planning.hyperparameters import OVERHEAD_SHARE, plan_training

_MIN_STEP_TIMEOUT_SECONDS: Final = 30
_MAX_STEP_TIMEOUT_SECONDS: Final = 86_400
_TIMEOUT_SECONDS: Final = 120
"""The default total delay after which a worker is dropped, before its time to catch up is added."""
_CHECKPOINT_SHARE: Final = 1 / 20
"""The share of its time that a verifier may spend on uploading checkpoints, not counting the last and the best."""
_MIN_CHECKPOINT_ROUNDS: Final = 3
"""The fewest rounds between two checkpoint uploads.

Each upload lets the coordinator delete older blobs, which a submitter may still be downloading.
"""
_MAX_CATCH_UP_SECONDS: Final = 3000
"""The longest time that a new worker should need to load a checkpoint and apply the later updates."""
NEGLIGIBLE_SECONDS: Final = 600
"""A job shorter than this is not worth speeding up with fewer audits or with local steps."""


def plan_job_training(
    request: JobRequest,
    workload: JobWorkload,
    *,
    min_step_seconds: float,
    can_send: Callable[[int, GradientBits], bool],
) -> TrainingSection:
    """Return the training settings. On a slow link the steps get larger, and then the tensors get fewer bits.

    Args:
        min_step_seconds: A step of the default size computes for at least this long.
        can_send: Tells whether the link is fast enough for a batch size and a bit width.
    """
    options = request.options
    evaluation_speed = min(1, workload.flops(workload.verifier) / workload.flops(workload.worker))
    training = plan_training(
        workload, request.shape, options, upload_seconds=min_step_seconds, evaluation_speed=evaluation_speed
    )
    widths: tuple[GradientBits, ...] = (8, 4)
    widest: GradientBits = next((width for width in widths if can_send(training.batch_size, width)), 2)
    bits = options.bits or widest
    activation_bits = options.activation_bits or _choose_activation_bits(workload, training.batch_size, bits)
    return replace(training, bits=bits, activation_bits=activation_bits)


def _choose_activation_bits(workload: JobWorkload, batch_size: int, bits: GradientBits) -> ActivationBits | None:
    """Return the widest activation bit width with which a step is nearly as fast as with 4 bits."""
    widths: tuple[ActivationBits | None, ...] = (None, 8)
    acceptable = (1 + OVERHEAD_SHARE) * replace(workload, activation_bits=4).pace_seconds(batch_size, bits)
    for width in widths:
        if replace(workload, activation_bits=width).pace_seconds(batch_size, bits) <= acceptable:
            return width
    return 4


def make_job(
    workload: JobWorkload, spec: TrainSpec, options: Options, *, rounds: RoundsSection, num_audits: int
) -> JobSpec:
    """Return the job file. `num_audits` applies unless the options set it.

    The default `eval_sequences` is halved until the verifier can evaluate in time.
    """
    verification = VerificationSection(audit=options.audit, num_audits=given_or(options.num_audits, num_audits))
    job = JobSpec.from_train_spec(spec, rounds=rounds, verification=verification)
    if options.eval_sequences is None:
        while job.training.eval_sequences > 1 and not workload.can_evaluate_in_time(job):
            job = replace(job, training=replace(job.training, eval_sequences=job.training.eval_sequences // 2))
    return job


def plan_rounds(
    workload: JobWorkload, spec: TrainSpec, options: Options, *, round_steps: int, round_seconds: int
) -> RoundsSection:
    """Return rounds of this length, with their checkpoint interval and their timeouts.

    A worker may be ten times slower than estimated, and may take twice the estimated time to catch up with the job.
    """
    training = spec.training
    step_seconds = workload.step_seconds(training.batch_size, training.bits)
    checkpoint_steps = options.checkpoint_steps or _choose_checkpoint_steps(workload, training, round_steps)
    catch_up_seconds = workload.longest_catch_up_seconds(
        spec, checkpoint_steps=checkpoint_steps, round_steps=round_steps
    )

    step_timeout = math.ceil(max(_MIN_STEP_TIMEOUT_SECONDS / training.local_steps, STEP_TIMEOUT_FACTOR * step_seconds))
    timeout = _TIMEOUT_SECONDS + math.ceil(2 * catch_up_seconds)
    seconds = given_or(options.round_seconds, min(round_seconds, max_round_seconds(training.local_steps)))
    max_wait = max_wait_seconds(seconds, training.local_steps)
    return RoundsSection(
        steps=round_steps,
        seconds=seconds,
        step_seconds=given_or(options.step_seconds, min(step_timeout, _MAX_STEP_TIMEOUT_SECONDS)),
        timeout_seconds=given_or(options.timeout_seconds, min(timeout, STALL_TIMEOUT_SECONDS)),
        audit_seconds=min(max_wait, int(workload.update_audit_seconds(training))),
        record_seconds=min(max_wait, math.ceil(workload.record_seconds(training.batch_size, training.bits))),
        checkpoint_steps=checkpoint_steps,
        keep_history=options.keep_history,
    )


def _choose_checkpoint_steps(workload: JobWorkload, training: TrainingSection, round_steps: int) -> int:
    """Return an interval that leaves most of the verifier's uplink free, as long as a new worker can catch up."""
    num_replicas = workload.parallelism.replicas
    seconds_between_steps = workload.pace_seconds(training.batch_size, training.bits) / num_replicas
    steps = math.ceil(workload.checkpoint_seconds() / (_CHECKPOINT_SHARE * seconds_between_steps))
    steps_per_round = round_steps * num_replicas
    steps = max(steps, _MIN_CHECKPOINT_ROUNDS * steps_per_round)
    replay_seconds = _MAX_CATCH_UP_SECONDS - workload.catch_up_seconds(0, training.bits)
    replayable_steps = int(replay_seconds / workload.follow_seconds(training.bits))
    if training.has_local_steps:  # A newcomer applies one merged update per round, and has time for at least three.
        replayable_steps = max(_MIN_CHECKPOINT_ROUNDS, replayable_steps) * steps_per_round
    return max(1, min(steps, replayable_steps, training.steps))
