"""When an account's held pay is expected, and why it is late. See `protocol.settlement` for the rules.

These are pure functions, for the worker's log, `sentinel status` and the page.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from sentinel_market.protocol.limits import STALL_TIMEOUT_SECONDS
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.messages import SettlementMessage
from sentinel_market.protocol.settlement import MAX_RECORDS_BEHIND, MAX_SAMPLE_SECONDS, SAMPLES_PER_JOB, Outcome, Sample
from sentinel_market.protocol.status import SeenStatus
from sentinel_market.protocol.waits import shorten_reason, verifier_statuses
from sentinel_market.utils.text import format_duration, short_address

OVERDUE_RECORDS: Final = 2 * MAX_RECORDS_BEHIND
"""A closed sample is overdue after this many more records. That leaves time for the wait for other verifiers."""
OVERDUE_SECONDS: Final = 86_400
"""After a job's end, its samples are overdue when none was settled for this long."""
_LAST_RESORT: Final = "Held pay does not expire, and the network's owner can release it after the job."


class PayWait(NamedTuple):
    """Whole sentences about an account's held pay in a job, and whether some of that pay is late."""

    text: str
    is_late: bool = False


def explain_held_pay(
    job: Job,
    samples: Iterable[Sample],
    *,
    statuses: Sequence[SeenStatus] | None = None,
    verdicts: Iterable[SettlementMessage] = (),
    contact_seconds: int = 0,
) -> PayWait | None:
    """Return when an account's oldest held pay is expected, or why it is late. Return None if it has no held pay.

    Args:
        samples: The account's samples in the job. The settled ones may be left out.
        statuses: The job's statuses, or None if they are not known.
        verdicts: The settlement messages that the job's verifiers have signed, oldest first.
        contact_seconds: The network's contact period, which is needed with `statuses`.
    """
    pending = [sample for sample in samples if sample.outcome is Outcome.PENDING]
    oldest = min(pending, key=lambda sample: sample.number, default=None)
    if oldest is None:
        return None
    obstacle = _find_obstacle(job, oldest, statuses, verdicts=verdicts, contact_seconds=contact_seconds)
    if obstacle is not None:
        return PayWait(f"The held pay is late: {obstacle}. {_LAST_RESORT}", is_late=True)
    if oldest.is_closed:
        return PayWait(f"Sample {oldest.number} awaits its replay, which releases its pay if it passes.")
    wait = format_duration(_estimate_wait(job, oldest))
    return PayWait(f"At the job's pace so far, the held pay is expected in about {wait}.")


def is_overdue(job: Job, sample: Sample) -> bool:
    """Return whether the chain alone shows that a sample should have been settled by now."""
    if sample.outcome is not Outcome.PENDING or not sample.is_closed:
        return False
    if job.has_ended and job.seconds_without_settlement > OVERDUE_SECONDS:
        return True
    # A small job can make many records while one transaction waits for its block.
    is_old = job.time - sample.opened_at > STALL_TIMEOUT_SECONDS
    return is_old and job.rounds - sample.last_round >= OVERDUE_RECORDS


def _find_obstacle(
    job: Job,
    sample: Sample,
    statuses: Sequence[SeenStatus] | None,
    *,
    verdicts: Iterable[SettlementMessage],
    contact_seconds: int,
) -> str | None:
    """Return the best known reason why a pending sample is late, or None if it is not."""
    if job.lacks_verifiers:
        return "too few of the job's verifiers are still admitted"
    num_spare = len(job.terms.verifiers) - job.terms.threshold
    obstacles = []
    for verdict in verdicts:
        if verdict.settlement.sample == sample.number and verdict.settlement.outcome is Outcome.PENDING:
            obstacles.append(f"a verifier cannot replay sample {sample.number} ({shorten_reason(verdict.reason)})")
    num_unable = len(obstacles)
    if statuses is not None:
        verifiers = verifier_statuses(job, statuses)
        for account in job.terms.verifiers:
            seen = verifiers.get(account)
            name = f"verifier {short_address(account)}"
            if seen is not None and seen.status.state == "refused":
                obstacles.append(f"{name} has given up the job ({shorten_reason(seen.status.reason)})")
            elif seen is None or seen.age > contact_seconds:
                obstacles.append(f"{name} is out of contact")
            elif seen.status.state == "queued" and sample.is_closed:
                obstacles.append(f"{name} has queued the job ({shorten_reason(seen.status.reason)})")
    num_absent = len(obstacles) - num_unable
    # A verdict does not name its sender, who may be among the absent verifiers.
    if max(num_unable, num_absent) <= num_spare and not is_overdue(job, sample):
        return None
    return ", and ".join(obstacles[:2]) or f"the verifiers have not settled sample {sample.number} in time"


def _estimate_wait(job: Job, sample: Sample) -> float:
    """Return the seconds until an open sample is closed and replayed, at the job's mean pace."""
    elapsed = max(1, job.time - job.accepted_at)
    step_seconds = elapsed / max(1, job.recorded_steps)
    round_seconds = elapsed / max(1, job.rounds - 1)
    steps_left = sample.opened_steps + job.terms.steps / SAMPLES_PER_JOB - job.recorded_steps
    until_ripe = min(steps_left * step_seconds, sample.opened_at + MAX_SAMPLE_SECONDS - job.time)
    until_end = (job.terms.steps - job.recorded_steps) * step_seconds
    # The older samples are closed and replayed first. At worst they all become ripe together with this one.
    place = sample.number - job.payroll.closed_samples
    queue_rounds = place / max(1, job.terms.samples_per_record)
    return max(0, min(until_ripe, until_end)) + (queue_rounds + 1) * round_seconds
