"""Reads what accounts have done in the newest jobs, for the commands and the web page.

`read_recent_jobs` reads the jobs through the contracts' views, and `summarize_account` picks one account's part.
A *slot* is a worker's place in a job. Each worker that takes a slot starts a new *generation* of it, numbered from 1.
A *case* is a report of cheating before the court.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from sentinel_market.chain.client import ChainClient
from sentinel_market.protocol.market import Case, CaseStatus, GenerationId, Job

MAX_READS: Final = 300
"""This many requests are enough for 100 jobs with one worker each."""


@dataclass(frozen=True)
class RecentJob:
    """A job, the accounts of all workers that have held its slots, and all cases against them."""

    job: Job
    workers: frozenset[str]
    cases: tuple[Case, ...]


@dataclass(frozen=True, kw_only=True)
class AccountHistory:
    """An account's part in some jobs, newest first.

    Attributes:
        submitted: The jobs that it has posted.
        worked: The jobs in which it has claimed a slot.
        verified: The jobs that name it as a verifier and have recorded steps.
        reports: The cases that it has opened.
        accusations: The cases against it.
    """

    submitted: tuple[Job, ...]
    worked: tuple[Job, ...]
    verified: tuple[Job, ...]
    reports: tuple[Case, ...]
    accusations: tuple[Case, ...]

    @property
    def verified_steps(self) -> int:
        """The recorded steps of the jobs that it has verified."""
        return sum(job.recorded_steps for job in self.verified)

    def count_reports(self, status: CaseStatus) -> int:
        """Return how many of its reports have this status."""
        return sum(case.status is status for case in self.reports)


def read_recent_jobs(chain: ChainClient, *, max_reads: int = MAX_READS) -> list[RecentJob]:
    """Return the newest jobs, newest first. It stops after about `max_reads` requests to the node.

    A job whose generations do not fit into the remaining requests is left out.
    """
    block = chain.block_number()
    recent_jobs = []
    reads_left = max_reads
    for number in range(chain.market.job_count(block=block), 0, -1):
        reads_left -= 2  # One request reads the job's id, and one the job.
        if reads_left < 0 or (job_id := chain.market.find_job_id(number, block=block)) is None:
            break
        job = chain.market.get_job(job_id, block=block)
        generation_reads = _count_generation_reads(job)
        if generation_reads > reads_left:
            continue
        workers = _read_workers(chain, job, block=block)
        cases = chain.court.list_cases_of_job(job)
        reads_left -= generation_reads + len(cases)
        recent_jobs.append(RecentJob(job, workers, tuple(cases)))
    return recent_jobs


def _count_generation_reads(job: Job) -> int:
    """Return the requests that it takes to read a job's workers, and to list the cases against them."""
    # A slot with n generations takes n - 1 requests for the earlier ones, and n for their lists of cases.
    return sum(2 * slot.newest.id.generation - 1 for slot in job.slots if slot.newest is not None)


def _read_workers(chain: ChainClient, job: Job, *, block: int) -> frozenset[str]:
    """Return the accounts that have held a slot. `job` has only the newest generation of each, so the rest is read."""
    workers = set()
    for slot in job.slots:
        if slot.newest is None:
            continue
        workers.add(slot.newest.worker)
        for number in range(1, slot.newest.id.generation):
            earlier = chain.market.get_generation(job.id, GenerationId(slot.newest.id.slot, number), block=block)
            workers.add(earlier.worker)
    return frozenset(workers)


def summarize_account(account: str, recent_jobs: Sequence[RecentJob]) -> AccountHistory:
    """Return what the account with this checksummed address has done in these jobs."""
    jobs = [recent.job for recent in recent_jobs]
    cases = [case for recent in recent_jobs for case in recent.cases]
    return AccountHistory(
        submitted=tuple(job for job in jobs if job.submitter == account),
        worked=tuple(recent.job for recent in recent_jobs if account in recent.workers),
        verified=tuple(job for job in jobs if account in job.terms.verifiers and job.recorded_steps),
        reports=tuple(case for case in cases if case.report.reporter == account),
        accusations=tuple(case for case in cases if case.worker == account),
    )
