"""Chooses between a swarm's synchronous steps and local steps. All functions are pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from sentinel_market.node.estimates.deterrence import judging_seconds, relies_on_slash
from sentinel_market.node.estimates.machines import find_missed_round
from sentinel_market.node.estimates.workload import JobWorkload
from sentinel_market.protocol.job import JobSpec, VerificationSection
from sentinel_market.protocol.limits import REPLAY_SHARE
from sentinel_market.submitter.quoting.links import plan_job_training
from sentinel_market.submitter.quoting.request import JobRequest
from sentinel_market.submitter.quoting.rounds import NEGLIGIBLE_SECONDS, plan_rounds
from sentinel_market.train.config.spec import ComputeClass
from sentinel_market.train.planning.hyperparameters import OVERHEAD_SHARE
from sentinel_market.utils.errors import SpecError

_CHOICES: Final = (1, 2, 5, 10, 20, 30, 50, 100, 200, 300, 500, 700, 1000, 2000, 5000)
_MIN_ROUNDS: Final = 20
"""The replicas learn from each other only once in a round."""
_MIN_SPEEDUP: Final = 2
"""Local steps learn less from a token, so they must be this many times faster than synchronous ones."""


def choose_local_steps(
    request: JobRequest, workload: JobWorkload, compute_class: ComputeClass, verification: VerificationSection
) -> int:
    """Return 1 unless local steps are much faster, and then the fewest that are nearly as fast as any.

    More local steps save records and transfers, but make each audit longer.
    """
    jobs = list(_draft_choices(request, workload, compute_class, verification))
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
    request: JobRequest, workload: JobWorkload, compute_class: ComputeClass, verification: VerificationSection
) -> Iterator[tuple[JobSpec, float]]:
    """Yield jobs with ever more local steps, each with its seconds, as far as the spec and the network allow them."""
    rules, unmeasured = request.rules, replace(request, lengths=None)
    for local_steps in _CHOICES:
        fitted = replace(workload, local_steps=local_steps)
        training = plan_job_training(fitted, request.shape, request.options)
        try:
            spec = unmeasured.to_spec(training, workload.parallelism, compute_class)
        except SpecError:
            return
        rounds = plan_rounds(fitted, training, request.options)
        job = JobSpec.from_train_spec(spec, rounds=rounds, verification=verification)
        if local_steps > 1 and (
            training.steps < _MIN_ROUNDS * workload.parallelism.replicas * local_steps
            or find_missed_round(fitted, job, grace_period=rules.grace_period)
            or (relies_on_slash(job) and judging_seconds(fitted, job) > REPLAY_SHARE * rules.slashable_period)
        ):
            return
        yield job, fitted.training_seconds(job)
