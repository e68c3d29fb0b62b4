"""Find, close and refund a submitter's jobs.

A closed job takes no new workers, but accepts round records for a grace period. After that, the remaining escrow can be
refunded, except for what held or frozen pay may still claim.
"""

from collections.abc import Iterator
from typing import Final, Literal

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.reverts import ignore_revert
from sentinel_market.network.keys import Identity
from sentinel_market.protocol.market import Job
from sentinel_market.utils.errors import ConfigError

_RECENT_JOBS: Final = 200
"""The number of the newest jobs that `find_funded_jobs` searches."""

JobState = Literal["waiting", "running", "closing", "ended", "done"]


def get_job(chain: ChainClient, number: int) -> Job:
    """Return the job with this short number. Raises ConfigError if there is none."""
    job_id = chain.market.find_job_id(number)
    if job_id is None:
        raise ConfigError(f"there is no job {number} on this chain; see `sentinel job list`")
    return chain.market.get_job(job_id)


def list_newest_jobs(chain: ChainClient, limit: int) -> list[Job]:
    """Return up to `limit` jobs, newest first."""
    return list(_iterate_newest_jobs(chain, limit))


def find_funded_jobs(chain: ChainClient, submitter: str) -> Iterator[Job]:
    """Yield the recent jobs of a submitter, newest first, except those that were closed without a paid step."""
    for job in _iterate_newest_jobs(chain, _RECENT_JOBS):
        was_abandoned = job.is_closed and not job.recorded_steps
        if job.submitter == submitter and not was_abandoned:
            yield job


def get_job_state(job: Job) -> JobState:
    """Return a job's lifecycle state.

    A job is `done` when all steps are recorded. Before that, an open job is `running` if it has a worker, and
    `waiting` otherwise. A closed job is `closing` in its grace period, and `ended` after it.
    """
    if job.recorded_steps == job.terms.steps:
        return "done"
    if job.is_closed:
        return "ended" if job.is_over else "closing"
    return "running" if job.holders else "waiting"


def find_poster(chain: ChainClient, job: Job) -> str:
    """Return the account that uploads a job's data and may close it: its submitter, or the organizer of its pool."""
    pool = chain.pools.find_pool(job)
    return pool.organizer if pool else job.submitter


def list_predecessors(chain: ChainClient, job: Job) -> list[Job]:
    """Return the accepted jobs that a job's pool has paid for before it, oldest first."""
    pool = chain.pools.find_pool(job)
    if pool is None:
        return []
    return [earlier for earlier in pool.accepted_jobs if earlier.number < job.number]


def require_poster(chain: ChainClient, job: Job, identity: Identity) -> None:
    """Raise ConfigError unless this identity may close the job."""
    poster = find_poster(chain, job)
    if poster != identity.account:
        raise ConfigError(f"only {poster}, who posted job {job.number}, can close it, and not {identity.name}")


def close_and_refund(sender: ChainClient, job: Job) -> Job:
    """Close a job, and return its new state.

    If closing ends the job, the refund is collected too. `sender` signs as the submitter, or as the organizer of its
    pool.
    """
    if not job.is_closed:
        sender.market.close_job(job.id)
        job = sender.market.get_job(job.id)
    if job.is_over:
        collect_refund(sender, job)
    return sender.market.get_job(job.id)


def collect_refund(chain: ChainClient, job: Job) -> None:
    """Refund a job that is over, and withdraw the submitter's balance."""
    if not job.refunded:
        with ignore_revert("AlreadyRefunded"):
            chain.market.refund_job(job.id)
    if chain.vault.get_account(job.submitter).withdrawable(chain.head_time()):
        chain.vault.withdraw(job.submitter)


def _iterate_newest_jobs(chain: ChainClient, limit: int) -> Iterator[Job]:
    for number in range(chain.market.job_count(), 0, -1)[:limit]:
        yield get_job(chain, number)
