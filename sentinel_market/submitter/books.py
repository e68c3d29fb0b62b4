"""The accounting of a job's budget, as pure functions without torch. Amounts are in base units."""

from __future__ import annotations

from sentinel_market.protocol.market import Job, Terms
from sentinel_market.protocol.pool import Pool
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.text import format_count, format_duration


def acceptance_fees(terms: Terms) -> int:
    """Return the start fees and the storage fee, which the acceptance pays and which are not refunded."""
    return terms.start_fee * len(terms.verifiers) + terms.storage_fee


def describe_refund(job: Job) -> str:
    """Describe the refund of a closed job, or when and how it is due."""
    if job.refunded:
        return f"Job {job.number} is over, and the rest of its budget has returned."
    if job.has_ended:
        when = "now"
    else:
        when = f"after its last record, or in {format_duration(job.ends_at - job.time)}"
    return (
        f"Job {job.number} is closed. The rest of its budget can be refunded {when}: "
        f"run `sentinel job close {job.number}`."
    )


def describe_pool(pool: Pool) -> str:
    """Describe the state of a pool, and what its backers can do now."""
    name = f"Pool {pool.number}"
    job = pool.job
    refund = f"`sentinel job refund {pool.number}`"
    if pool.state == "funding":
        return (
            f"{name} has {show_amount(pool.pledged)} of {show_amount(pool.target)} from "
            f"{format_count(pool.num_backers, 'backer')}, and closes in {format_duration(pool.closes_at - pool.time)}."
        )
    if pool.state == "full":
        return (
            f"{name} is full. Unless its organizer posts the job within "
            f"{format_duration(pool.posting_ends_at - pool.time)}, {refund} then returns each pledge."
        )
    if job is None or pool.state == "expired":
        return f"{name} has closed without a job, and {refund} returns each pledge."
    if pool.state == "ended":
        return f"{name} has paid for job {job.number}, and {refund} returns each backer's share of the rest."
    when = f"in at most {format_duration(job.ends_at - job.time)}" if job.is_closed else "after the job"
    return f"{name} pays for job {job.number}. {refund} returns each backer's share of the rest {when}."
