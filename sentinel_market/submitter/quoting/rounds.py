"""Chooses the length of a round, its audits, the checkpoint interval and the timeouts. All functions are pure."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

from sentinel_market.node.estimates.machines import CUT_MARGIN
from sentinel_market.node.estimates.workload import (
    JobWorkload,
    downlink,
)
from sentinel_market.protocol.costs.rates import STEP_TIMEOUT_FACTOR
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.limits import (
    MAX_AUDIT_SECONDS,
    MAX_RECORD_SECONDS,
    MAX_ROUND_SECONDS,
    STALL_TIMEOUT_SECONDS,
)
from sentinel_market.protocol.rounds import max_stall_seconds
from sentinel_market.submitter.options import Options
from sentinel_market.train.config.options import given_or
from sentinel_market.train.config.spec import TrainingSection

_MIN_ROUNDS: Final = 10
_USUAL_ROUND_SECONDS: Final = 300
"""The work of this time is worth much more than the gas of its record."""
_MIN_ROUND_STEPS: Final = 8
"""Each round has an audit, so with fewer steps a verifier would repeat much of the training."""
_MIN_CUT_SECONDS: Final = 60
_MIN_STEP_TIMEOUT_SECONDS: Final = 30
_MAX_STEP_TIMEOUT_SECONDS: Final = 86_400
_TIMEOUT_SECONDS: Final = 120
_CHECKPOINT_SHARE: Final = 1 / 20
"""The share of the time in which a verifier uploads checkpoints, besides the last and the best one."""
_MIN_CHECKPOINT_ROUNDS: Final = 3
"""The coordinator deletes once in `checkpoint_steps`, and a submitter needs time to download a running job."""
_MAX_CATCH_UP_SECONDS: Final = 3000
_SLOW_VERIFIER_FACTOR: Final = 2
NEGLIGIBLE_SECONDS: Final = 600
"""Neither audits nor synchronous steps are given up to shorten a job that takes less than this."""


def fit_to_verifier(workload: JobWorkload, spec: JobSpec, options: Options) -> JobSpec:
    """Return the job file with rounds, audits and evaluations that its verifier can handle. Given options are kept.

    While a slow verifier holds up the workers, fewer steps are drawn, and then the rounds get longer. Each round keeps
    its last audit, which makes skipping steps unprofitable. A swarm's audits follow from its stake instead.
    """

    def with_round_steps(current: JobSpec, steps: int | None) -> JobSpec:
        rounds = plan_rounds(workload, spec.training, replace(options, round_steps=steps), data_bytes=spec.data.size)
        return replace(current, rounds=rounds)

    may_shrink = options.eval_sequences is None
    while may_shrink and spec.training.eval_sequences > 1 and not workload.can_evaluate_in_time(spec):
        spec = replace(spec, training=replace(spec.training, eval_sequences=spec.training.eval_sequences // 2))
    spec = with_round_steps(spec, options.round_steps)
    if spec.is_swarm:
        return spec
    while options.num_audits is None and spec.verification.num_audits > 0 and _is_held_up(workload, spec):
        spec = replace(spec, verification=replace(spec.verification, num_audits=spec.verification.num_audits - 1))
    if options.round_steps is not None:
        return spec
    longest = _max_round_steps(workload, spec.training, options)
    while spec.rounds.steps < longest and _is_held_up(workload, spec):
        spec = with_round_steps(spec, min(longest, math.ceil(1.25 * spec.rounds.steps)))

    # Workers leave if a record takes too long. The audits that a round's length adds may double before that happens.
    limit = (workload.round_checking_seconds(with_round_steps(spec, 1)) + max_stall_seconds(spec)) / 2
    while spec.rounds.steps > 1 and workload.round_checking_seconds(spec) > limit:
        spec = with_round_steps(spec, 3 * spec.rounds.steps // 4)
    return spec


def has_slow_verifier(workload: JobWorkload, training: TrainingSection) -> bool:
    """Return whether an audit takes several times as long as a worker's step."""
    step_seconds = workload.step_seconds(training.batch_size, training.bits)
    return workload.audit_seconds(training.batch_size) > _SLOW_VERIFIER_FACTOR * step_seconds


def _is_held_up(workload: JobWorkload, spec: JobSpec) -> bool:
    """Return whether fewer audits would shorten the job, and the verifier's speed is the cause."""
    if spec.audits_every_step or not has_slow_verifier(workload, spec.training):
        return False
    return workload.checking_seconds(spec) > max(NEGLIGIBLE_SECONDS, workload.stepping_seconds(spec))


def _max_round_steps(workload: JobWorkload, training: TrainingSection, options: Options) -> int:
    step_seconds = workload.step_seconds(training.batch_size, training.bits)
    by_time = int(given_or(options.round_seconds, MAX_ROUND_SECONDS) / step_seconds)
    return min(by_time, training.steps // _MIN_ROUNDS)


def plan_rounds(
    workload: JobWorkload, training: TrainingSection, options: Options, *, data_bytes: int = 0
) -> RoundsSection:
    """Return the length of a round, the steps between two uploaded checkpoints, and the timeouts.

    By default a round has five minutes or eight steps, whichever is longer, and a job has at least ten rounds. A worker
    may be ten times slower than assumed, and may take twice as long as assumed to catch up with the job. A swarm's cut
    admits workers that are half as fast.
    """
    num_replicas, local_steps = workload.parallelism.replicas, training.local_steps
    step_seconds = workload.step_seconds(training.batch_size, training.bits)
    usual_steps = max(_MIN_ROUND_STEPS, int(_USUAL_ROUND_SECONDS / step_seconds))
    round_steps = given_or(options.round_steps, max(1, min(usual_steps, _max_round_steps(workload, training, options))))
    round_seconds = max(_USUAL_ROUND_SECONDS, math.ceil(round_steps * step_seconds))
    if workload.is_swarm:
        round_steps = local_steps
        round_seconds = max(_MIN_CUT_SECONDS, math.ceil(2 * CUT_MARGIN * local_steps * step_seconds))

    download_seconds = workload.catch_up_seconds(0, training.bits)
    longest_replay = local_steps * int(
        (_MAX_CATCH_UP_SECONDS - download_seconds) / workload.follow_seconds(training.bits)
    )
    pace_seconds = workload.pace_seconds(training.batch_size, training.bits)
    steps_for_uplink = choose_checkpoint_steps(workload.checkpoint_seconds(), pace_seconds / num_replicas)
    checkpoint_steps = min(max(_MIN_CHECKPOINT_ROUNDS * round_steps * num_replicas, steps_for_uplink), longest_replay)
    checkpoint_steps = given_or(options.checkpoint_steps, max(1, min(checkpoint_steps, training.steps)))
    catch_up_seconds = workload.longest_catch_up_seconds(
        training, checkpoint_steps=checkpoint_steps, round_steps=round_steps
    )
    catch_up_seconds += 8 * data_bytes / downlink(workload.worker)

    step_timeout = math.ceil(max(_MIN_STEP_TIMEOUT_SECONDS / local_steps, STEP_TIMEOUT_FACTOR * step_seconds))
    timeout = _TIMEOUT_SECONDS + math.ceil(2 * catch_up_seconds)
    return RoundsSection(
        steps=round_steps,
        seconds=given_or(options.round_seconds, min(round_seconds, MAX_ROUND_SECONDS)),
        step_seconds=given_or(options.step_seconds, min(step_timeout, _MAX_STEP_TIMEOUT_SECONDS)),
        timeout_seconds=given_or(options.timeout_seconds, min(timeout, STALL_TIMEOUT_SECONDS)),
        audit_seconds=min(MAX_AUDIT_SECONDS, int(local_steps * workload.audit_seconds(training.batch_size))),
        record_seconds=min(MAX_RECORD_SECONDS, math.ceil(workload.record_seconds(training.batch_size, training.bits))),
        checkpoint_steps=checkpoint_steps,
        keep_history=options.keep_history,
    )


def choose_checkpoint_steps(checkpoint_seconds: float, step_seconds: float) -> int:
    """Return the steps between two uploads, so that they leave most of the verifier's uplink free."""
    return math.ceil(checkpoint_seconds / (_CHECKPOINT_SHARE * step_seconds))
