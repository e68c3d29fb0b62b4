"""Show the jobs of a pool as one run. Each job counts its steps from 0, and the run counts from its first job."""

from collections.abc import Sequence
from dataclasses import dataclass

from sentinel_market.coordinator.page.views.job import JobSummary
from sentinel_market.protocol.pool import Pool
from sentinel_market.utils.amounts import show_sum

Curve = list[tuple[int, float]]


@dataclass(frozen=True, kw_only=True)
class RunJobView:
    """One job of a run.

    Attributes:
        first_step: The run's steps before this job.
        kept_steps: Those of its recorded steps that the newest model has. A successor may have gone back.
        learning_rate: None if the coordinator lacks the job file.
    """

    summary: JobSummary
    posted_at: int
    first_step: int
    kept_steps: int
    learning_rate: float | None


@dataclass(frozen=True, kw_only=True)
class RunCurves:
    """The loss of the newest model over all jobs, as pairs of a step and a value.

    Attributes:
        restarts: For each successor, its first step and the loss that is nearest to it.
    """

    training_curve: Curve
    validation_curve: Curve
    restarts: Curve


def join_curves(jobs: Sequence[RunJobView], training: Sequence[Curve], validation: Sequence[Curve]) -> RunCurves:
    """Join the curves of the jobs, and leave out their discarded steps."""
    training_curve = _join(jobs, training)
    validation_curve = _join(jobs, validation)
    points = validation_curve + training_curve
    restarts = []
    for job in jobs[1:]:
        if points and job.kept_steps:
            _, loss = min((abs(step - job.first_step), loss) for step, loss in points)
            restarts.append((job.first_step, loss))
    return RunCurves(training_curve=training_curve, validation_curve=validation_curve, restarts=restarts)


def _join(jobs: Sequence[RunJobView], curves: Sequence[Curve]) -> Curve:
    joined = {}
    for job, curve in zip(jobs, curves, strict=True):
        for step, loss in curve:
            is_kept = job.kept_steps > 0 and step <= job.kept_steps
            if is_kept or job is jobs[-1]:  # The newest job's workers can be ahead of its records.
                joined[job.first_step + step] = loss
    return sorted(joined.items())


def list_books(pool: Pool, fee_bps: int) -> list[tuple[str, str]]:
    """Return titles and amounts that add up to the pledges. The unspent amount includes the refunds."""
    if not pool.accepted_jobs:
        return []
    spent = sum(job.spent(fee_bps) for job in pool.jobs)
    undecided = sum(job.undecided_pay for job in pool.jobs)
    unspent = pool.pledged - spent - undecided
    _, spent_text, undecided_text, unspent_text = show_sum(spent, undecided, unspent)
    return [
        ("Spent on pay and fees", spent_text),
        ("Held or frozen pay", undecided_text),
        # A successor can also spend tokens that somebody has sent to the pool without a pledge.
        ("Unspent" if unspent >= 0 else "Covered by donations", unspent_text.removeprefix("-")),
    ]
