"""The defaults of a swarm. All functions are pure, and keep the values that the options give."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from sentinel_market.node.estimates.deterrence import (
    USUAL_AUDITS,
    count_deterring_audits,
    judging_seconds,
    relies_on_slash,
)
from sentinel_market.node.estimates.machines import CUT_MARGIN, find_missed_round
from sentinel_market.node.estimates.workload import JobWorkload
from sentinel_market.protocol.job import JobSpec, VerificationSection
from sentinel_market.protocol.limits import REPLAY_SHARE
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.defaults import NEGLIGIBLE_SECONDS, make_job, plan_job_training, plan_rounds
from sentinel_market.submitter.quoting.pricing import plan_terms
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.train.config.spec import ComputeClass, GradientBits, TrainSpec
from sentinel_market.train.planning.hyperparameters import OVERHEAD_SHARE
from sentinel_market.utils.errors import SpecError

_CHOICES: Final = (1, 2, 5, 10, 20, 30, 50, 100, 200, 300, 500, 700, 1000, 2000, 5000)
"""The candidate numbers of local steps."""
_MIN_ROUNDS: Final = 20
"""The fewest rounds that local steps must leave, because the replicas synchronize only once per round."""
_MIN_SPEEDUP: Final = 2
"""The speedup over synchronous steps that local steps must reach, because they learn less per token."""
_COMPUTE_PER_WAIT: Final = 4
"""The target ratio of a synchronous step's computing time to its waiting time."""
_MIN_CUT_SECONDS: Final = 60
"""The shortest default *cut*: the time limit after which a round ends without its late replicas."""


def write_spec(request: JobRequest, compute_class: ComputeClass, workload: JobWorkload) -> TrainSpec:
    """Return a spec whose local steps, batch size and bits suit the links."""
    local_steps = request.options.local_steps or _choose_local_steps(request, workload, compute_class)
    return _draft_spec(request, compute_class, replace(workload, local_steps=local_steps))


def add_rounds(workload: JobWorkload, spec: TrainSpec, options: Options) -> JobSpec:
    """Return the job file. A round has one update of each replica, and waits for workers that are half as fast."""
    training = spec.training
    cut = 2 * CUT_MARGIN * training.local_steps * workload.step_seconds(training.batch_size, training.bits)
    seconds = max(_MIN_CUT_SECONDS, math.ceil(cut))
    rounds = plan_rounds(workload, spec, options, round_steps=training.local_steps, round_seconds=seconds)
    return make_job(workload, spec, options, rounds=rounds, num_audits=USUAL_AUDITS)


def fit_audits(request: JobRequest, plan: JobPlan) -> JobPlan:
    """Return the plan with the fewest audits that deter. Raises ConfigError if its terms are out of bounds."""
    if request.options.num_audits is not None or plan.spec.audits_every_step:
        return plan
    num_audits = 0
    while True:
        # Workers are paid while they wait, so more audits raise the price, which may call for more audits.
        terms = plan_terms(plan, request.options, request.rules)
        num_audits = max(num_audits, count_deterring_audits(plan.spec, terms.stake, terms.highest_price))
        if num_audits == plan.spec.verification.num_audits:
            return plan
        plan = replace(plan, spec=replace(plan.spec, verification=VerificationSection(num_audits=num_audits)))


def _draft_spec(request: JobRequest, compute_class: ComputeClass, workload: JobWorkload) -> TrainSpec:
    """Return the spec for the workload's local steps."""

    def can_send(batch_size: int, bits: GradientBits) -> bool:
        return workload.pace_seconds(batch_size, bits) <= (1 + OVERHEAD_SHARE) * workload.pace_seconds(batch_size, 2)

    # Without local steps, enlarge the step until computing outweighs the waits for transfers and for the record.
    # With local steps, those waits are already spread over several steps.
    waiting = workload.pace_seconds(1, request.options.bits or 8) - workload.compute_seconds(1)
    min_step_seconds = _COMPUTE_PER_WAIT * waiting if workload.local_steps == 1 else 0.0
    training = plan_job_training(request, workload, min_step_seconds=min_step_seconds, can_send=can_send)
    return request.to_spec(training, workload.parallelism, compute_class)


def _choose_local_steps(request: JobRequest, workload: JobWorkload, compute_class: ComputeClass) -> int:
    """Return the fewest local steps that come close to the best speed, or 1 if local steps gain too little.

    More local steps save records and transfers, but make each audit longer.
    """
    jobs = list(_draft_choices(request, workload, compute_class))
    if not jobs or jobs[0][1] <= NEGLIGIBLE_SECONDS:
        return 1
    sequence_seconds = {
        job.training.local_steps: seconds / (job.training.steps * job.training.batch_size) for job, seconds in jobs
    }
    fastest = min(sequence_seconds.values())
    if sequence_seconds[1] <= _MIN_SPEEDUP * fastest:
        return 1
    return min(steps for steps, seconds in sequence_seconds.items() if seconds <= (1 + OVERHEAD_SHARE) * fastest)


def _draft_choices(
    request: JobRequest, workload: JobWorkload, compute_class: ComputeClass
) -> Iterator[tuple[JobSpec, float]]:
    """Yield jobs with ever more local steps, each with its seconds, as far as the spec and the network allow them."""
    rules = request.rules
    for local_steps in _CHOICES:
        fitted = replace(workload, local_steps=local_steps)
        try:
            spec = _draft_spec(replace(request, lengths=None), compute_class, fitted)
        except SpecError:
            return
        job = add_rounds(fitted, spec, request.options)
        # Stop once more local steps leave too few rounds, miss a round's deadline, or take too long to judge.
        if local_steps > 1 and (
            spec.training.steps < _MIN_ROUNDS * workload.parallelism.replicas * local_steps
            or find_missed_round(fitted, job, grace_period=rules.grace_period)
            or (relies_on_slash(job) and judging_seconds(fitted, job) > REPLAY_SHARE * rules.slashable_period)
        ):
            return
        yield job, fitted.training_seconds(job)
