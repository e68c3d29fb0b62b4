"""The defaults of a job with a single replica. All functions are pure, and keep the values that the options give."""

from __future__ import annotations

import math
from typing import Final

from sentinel_market.engine.config.spec import ComputeClass, GradientBits, TrainSpec
from sentinel_market.node.estimates.workload import JobWorkload
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.limits import MAX_ROUND_SECONDS
from sentinel_market.protocol.rounds import max_stall_seconds
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.defaults import NEGLIGIBLE_SECONDS, make_job, plan_job_training, plan_rounds
from sentinel_market.submitter.quoting.request import JobRequest
from sentinel_market.train.options import given_or

_NUM_AUDITS: Final = 20
_MIN_ROUNDS: Final = 10
_USUAL_ROUND_SECONDS: Final = 300
"""A round of this length is worth much more than the gas of its record."""
_MIN_ROUND_STEPS: Final = 8
"""The fewest steps of a usual round. Each round has an audit, so shorter rounds would replay much of the training."""
_SLOW_VERIFIER_FACTOR: Final = 2
"""A verifier is slow if its audit takes more than this many times as long as a worker's step."""


def write_spec(request: JobRequest, compute_class: ComputeClass, workload: JobWorkload) -> TrainSpec:
    """Return a spec in which a step's computation overlaps at least 90 % of the previous gradient's upload."""

    def can_send(batch_size: int, bits: GradientBits) -> bool:
        return 0.9 * workload.upload_seconds(bits) <= workload.compute_seconds(batch_size)

    upload_seconds = workload.upload_seconds(request.options.bits or 8)
    training = plan_job_training(request, workload, min_step_seconds=upload_seconds, can_send=can_send)
    return request.to_spec(training, workload.parallelism, compute_class)


def add_rounds(workload: JobWorkload, spec: TrainSpec, options: Options) -> JobSpec:
    """Return the job file, with its rounds and audits.

    A round lasts five minutes or eight steps, whichever is longer. It is shortened to give the job ten rounds.
    If a slow verifier would hold up the workers, the job gets the longest rounds and no random audits. Each round
    still ends with one audit, which makes skipping steps unprofitable.
    """
    training = spec.training
    step_seconds = workload.step_seconds(training.batch_size, training.bits)

    def make(steps: int, num_audits: int) -> JobSpec:
        steps = options.round_steps or max(1, steps)
        seconds = max(_USUAL_ROUND_SECONDS, math.ceil(steps * step_seconds))
        rounds = plan_rounds(workload, spec, options, round_steps=steps, round_seconds=seconds)
        return make_job(workload, spec, options, rounds=rounds, num_audits=num_audits)

    usual = max(_MIN_ROUND_STEPS, int(_USUAL_ROUND_SECONDS / step_seconds))
    longest = min(int(given_or(options.round_seconds, MAX_ROUND_SECONDS) / step_seconds), training.steps // _MIN_ROUNDS)
    job = make(min(usual, longest), _NUM_AUDITS)

    is_slow = workload.audit_seconds(training.batch_size) > _SLOW_VERIFIER_FACTOR * step_seconds
    holds_up = workload.checking_seconds(job) > max(NEGLIGIBLE_SECONDS, workload.stepping_seconds(job))
    if is_slow and holds_up and not job.audits_every_step:
        job = make(longest, num_audits=0)
    if options.round_steps:
        return job

    # Workers leave if a record takes too long. So shorten the round until its checking time is at most halfway
    # between the checking time of a one-step round and the workers' limit.
    num_audits = job.verification.num_audits
    limit = (workload.round_checking_seconds(make(1, num_audits)) + max_stall_seconds(job)) / 2
    while job.rounds.steps > 1 and workload.round_checking_seconds(job) > limit:
        job = make(3 * job.rounds.steps // 4, num_audits)
    return job
