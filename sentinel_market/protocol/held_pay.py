"""When an account's held pay is expected, and why it is late. See `protocol.settlement` for the rules.

These are pure functions, for the worker's log, `sentinel status` and the page.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from sentinel_market.protocol.market import Job
from sentinel_market.protocol.settlement import MAX_PERIOD_SECONDS, Position
from sentinel_market.protocol.status import SeenStatus
from sentinel_market.protocol.waits import find_verifier_status, shorten_reason
from sentinel_market.utils.text import format_duration, short_address

MAX_HELD_SECONDS: Final = 2 * MAX_PERIOD_SECONDS
"""Held pay is overdue after this time without a settlement. A due pay period may wait for its replay."""
OVERDUE_SECONDS: Final = 86_400
"""After a job's end, all its held pay is late when none was settled for this long."""
_LAST_RESORT: Final = "Held pay does not expire, and the network's owner can release it after the job."


class PayWait(NamedTuple):
    """Whole sentences about an account's held pay in a job, and whether some of that pay is late."""

    text: str
    is_late: bool = False


def explain_held_pay(
    job: Job, position: Position, *, statuses: Sequence[SeenStatus] | None = None, contact_seconds: int = 0
) -> PayWait | None:
    """Return when an account's held pay is expected, or why it is late. Return None if it has no held pay.

    Args:
        position: The account's position in the job.
        statuses: The job's statuses, or None if they are not known.
        contact_seconds: The network's contact period, which is needed with `statuses`.
    """
    if not position.steps.held:
        return None
    obstacle = _find_obstacle(job, position, statuses, contact_seconds)
    if obstacle is not None:
        return PayWait(f"The held pay is late: {obstacle}. {_LAST_RESORT}", is_late=True)
    seconds = _estimate_longest_wait(job, position)
    if seconds <= 0:
        return PayWait("The held pay awaits its audit, and is released if that passes.")
    return PayWait(f"At the job's pace so far, the held pay is due for its audit within {format_duration(seconds)}.")


def is_overdue(job: Job, position: Position) -> bool:
    """Return whether some of an account's held pay should have been settled by now."""
    return position.steps.held > 0 and job.time - position.held_since > MAX_HELD_SECONDS


def _find_obstacle(
    job: Job, position: Position, statuses: Sequence[SeenStatus] | None, contact_seconds: int
) -> str | None:
    """Return the best known reason why held pay is late, or None if it is not."""
    name = f"verifier {short_address(job.terms.verifier)}"
    if job.lacks_verifier:
        return f"the network's owner has removed {name}"
    if statuses is not None:
        verifier = find_verifier_status(job, statuses)
        if verifier is not None and verifier.status.state == "refused":
            return f"{name} has given up the job ({shorten_reason(verifier.status.reason)})"
        if verifier is None or verifier.age > contact_seconds:
            return f"{name} is out of contact"
    if is_overdue(job, position) or job.seconds_without_settlement > OVERDUE_SECONDS:
        return f"{name} has not settled it in time"
    return None


def _estimate_longest_wait(job: Job, position: Position) -> float:
    """Return the seconds until a pay period is due by its age or the job's end, at the job's mean pace.

    It is often due sooner by its length, but that depends on the job file, which the chain does not have.
    """
    if all(lease.worker != position.worker for lease in job.holders.values()):
        return 0
    step_seconds = max(1, job.time - job.accepted_at) / max(1, job.recorded_steps)
    until_end = (job.terms.steps - job.recorded_steps) * step_seconds
    return min(until_end, position.held_since + MAX_PERIOD_SECONDS - job.time)
