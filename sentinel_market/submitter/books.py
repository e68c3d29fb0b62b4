"""The accounting of a job's budget, as pure functions without torch. Amounts are in base units."""

from __future__ import annotations

from sentinel_market.protocol.market import Job, Terms
from sentinel_market.utils.text import format_duration


def acceptance_fees(terms: Terms) -> int:
    """Return the start fees and the storage fee, which the acceptance pays and which are not refunded."""
    return terms.start_fee * len(terms.verifiers) + terms.storage_fee


def describe_refund(job: Job) -> str:
    """Describe the refund of a closed job, or when and how it is due."""
    if job.refunded:
        return f"Job {job.number} is over, and the rest of its budget has returned."
    when = "now" if job.has_ended else f"after its last record, or in {format_duration(job.ends_at - job.time)}"
    return (
        f"Job {job.number} is closed. The rest of its budget can be refunded {when}: "
        f"run `sentinel job close {job.number}`."
    )
