"""Reads the chain and the database for the *views* (JSON responses) of the public web page.

`routes.py` calls it through a cache, and the pure functions in `views` shape the results. It does not use `ChainCache`,
so that visitors cannot slow down the reads that running jobs need.

A *finding* is a verifier's message that it has refused a step. A *case* is a report before the court on the chain. An
*accusation* is either, or both together. Each is against a *generation*: the time that one worker holds a slot.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Final

from fastapi import HTTPException

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.earnings import Earnings
from sentinel_market.chain.history import RecentJob, read_recent_jobs
from sentinel_market.chain.staking import list_locks
from sentinel_market.config.job import JobSpec
from sentinel_market.coordinator.database.database import Database
from sentinel_market.coordinator.page.views.account import AccountFunds, AccountView, build_account_view
from sentinel_market.coordinator.page.views.case import Accusation, CaseView, build_case_view, case_matches_finding
from sentinel_market.coordinator.page.views.job import (
    JobDetailView,
    JobProgress,
    JobSummary,
    build_job_view,
    summarize_job,
)
from sentinel_market.coordinator.page.views.market import MarketView, build_market_view
from sentinel_market.coordinator.services.jobs import parse_stored_job_file
from sentinel_market.protocol.listing import Listing
from sentinel_market.protocol.market import Case, CaseStatus, GenerationId, Job
from sentinel_market.protocol.messages import FindingMessage

_LISTED_JOBS: Final = 20
_MAX_POINTS: Final = 500
_MAX_FINDINGS: Final = 50
_MAX_RULINGS: Final = 500
_MAX_GENERATIONS: Final = 16
"""Cases without a finding are searched for among this many generations of a job."""
_HISTORY_SECONDS: Final = 15


class ViewReader:
    """Builds the views. Each method blocks, and may raise ChainUnavailableError or HTTPException.

    Different methods may run on different threads, but no method may run on two at the same time.
    """

    def __init__(self, chain: ChainClient, database: Database) -> None:
        self._chain = chain
        self._database = database
        self._fee_bps = chain.deployment.coordinator_fee_bps
        self._listed_jobs: dict[int, tuple[Job, JobSummary]] = {}
        self._earnings = Earnings(chain)
        self._recent_jobs: list[RecentJob] = []
        self._history_read_at = -math.inf

    def read_market(self, listings: Sequence[Listing], open_jobs: Sequence[Job]) -> MarketView:
        """Return the view of the market. `open_jobs` must be ordered from the oldest to the newest."""
        newest = [(job, self._get_spec(job)) for job in reversed(open_jobs[-_LISTED_JOBS:])]
        chain = self._chain
        return build_market_view(
            chain.network, chain.deployment, listings, open_jobs=newest, num_open_jobs=len(open_jobs)
        )

    def read_recent_jobs(self) -> list[JobSummary]:
        """Return the newest jobs. One that has ended is not read again."""
        block = self._chain.block_number()
        count = self._chain.market.job_count(block=block)
        listed = {}
        for number in range(count, max(0, count - _LISTED_JOBS), -1):
            if number not in self._listed_jobs:
                job = self._get_job(number)
            else:
                job, summary = self._listed_jobs[number]
                if job.has_ended:
                    listed[number] = (job, summary)
                    continue
                job = self._chain.market.get_job(job.id, block=block)
            listed[number] = (job, summarize_job(job, self._get_spec(job), self._fee_bps))
        self._listed_jobs = listed
        return [summary for _, summary in listed.values()]

    def read_job(self, number: int) -> JobDetailView:
        """Return the view of a job."""
        job = self._get_job(number)
        record = self._chain.market.newest_record(job)
        recorded_cursor = min(record.cursors, default=0) if record is not None else 0
        held_out = self._database.progress.list_held_out_losses(job.id, 10 * _MAX_POINTS)
        stride = len(held_out) // _MAX_POINTS + 1
        # Keep evenly spaced points, and always the last one.
        thinned = held_out[:-1][::stride] + held_out[-1:]
        progress = JobProgress(
            record=record,
            recorded_at=job.posted_at if record is None else self._chain.reader.block_time(job.newest_record_block),
            # A cursor counts a replica's batches, so the last recorded step has `recorded_cursor - 1`.
            cursors=self._database.progress.get_newest_cursors(job.id, since=recorded_cursor - 1),
            training_losses=self._database.progress.list_training_losses(job.id, _MAX_POINTS),
            held_out_losses=[(point.steps, point.loss) for point in thinned],
            accusations=self._list_accusations(job),
        )
        return build_job_view(job, self._get_spec(job), progress, fee_bps=self._fee_bps)

    def read_account(self, address: str) -> AccountView:
        """Return the view of a checksummed address. The recent jobs are cached, and shared by all accounts."""
        chain = self._chain
        if time.monotonic() - self._history_read_at > _HISTORY_SECONDS:
            self._recent_jobs = read_recent_jobs(chain)
            self._history_read_at = time.monotonic()
        block = chain.block_number()
        account = chain.vault.get_account(address, block=block)
        funds = AccountFunds(
            account=account,
            locks=list_locks(chain, address, block=block) if account.locked_stake else [],
            earnings=self._earnings.by_job(address) if self._earnings.update() else None,
            time=chain.reader.block_time(block),
        )
        return build_account_view(
            address,
            funds,
            self._recent_jobs,
            is_recommended=address in chain.network.verifiers,
            is_arbitrator=address in chain.deployment.arbitrators,
        )

    def read_case(self, case_id: str) -> CaseView:
        """Return the view of a case, with its finding if the coordinator has one."""
        case = self._chain.court.get_case(case_id)
        if case.status is CaseStatus.NONE:
            raise HTTPException(404, "there is no case with this id")
        job = self._chain.market.get_job(case.report.job)
        findings = (
            finding for verifier, finding in self._list_findings(job) if case_matches_finding(case, finding, verifier)
        )
        return self._build_case_view(_accusation_from_case(case, next(findings, None)), job)

    def read_finding(self, job_number: int, number: int) -> CaseView:
        """Return the view of a job's finding, with its case if it has one. Findings count from 1."""
        job = self._get_job(job_number)
        findings = self._list_findings(job)
        if number > len(findings):
            raise HTTPException(404, f"job {job_number} has no finding with this number")
        verifier, finding = findings[number - 1]
        cases = self._chain.court.list_cases_against(job.id, finding.accused, block=job.block)
        accusation = self._accusation_from_finding(job, finding, verifier, number=number, cases=cases)
        return self._build_case_view(accusation, job)

    def _get_job(self, number: int) -> Job:
        job_id = self._chain.market.find_job_id(number)
        if job_id is None:
            raise HTTPException(404, "there is no job with this number")
        return self._chain.market.get_job(job_id)

    def _get_spec(self, job: Job) -> JobSpec | None:
        return parse_stored_job_file(self._database.jobs.get_file(job.id), job.terms)

    def _build_case_view(self, accusation: Accusation, job: Job) -> CaseView:
        rulings = self._database.progress.list_rulings(job.id, _MAX_RULINGS)
        return build_case_view(accusation, job, self._chain.deployment, rulings=rulings)

    def _list_findings(self, job: Job) -> list[tuple[str, FindingMessage]]:
        findings = self._database.progress.list_findings(job.id, _MAX_FINDINGS)
        return [(verifier, finding) for verifier, finding in findings if job.has_generation(finding.accused)]

    def _list_accusations(self, job: Job) -> list[Accusation]:
        """Return the job's findings, each with its case if it has one, and then the cases without a finding."""
        findings = self._list_findings(job)
        generations = {finding.accused for _, finding in findings} | set(_list_generations_to_search(job))
        cases: list[Case] = []
        for generation in sorted(generations):
            cases += self._chain.court.list_cases_against(job.id, generation, block=job.block)
        accusations = [
            self._accusation_from_finding(job, finding, verifier, number=number, cases=cases)
            for number, (verifier, finding) in enumerate(findings, start=1)
        ]
        explained = {accusation.id for accusation in accusations}
        return accusations + [_accusation_from_case(case, None) for case in cases if case.id not in explained]

    def _accusation_from_finding(
        self, job: Job, finding: FindingMessage, verifier: str, *, number: int, cases: Sequence[Case]
    ) -> Accusation:
        for case in cases:
            if case_matches_finding(case, finding, verifier):
                return _accusation_from_case(case, finding)
        return Accusation(
            id=f"{job.number}-{number}",
            accused=finding.accused,
            worker=self._chain.market.get_generation(job.id, finding.accused, block=job.block).worker,
            reporter=verifier,
            finding=finding,
            case=None,
        )


def _accusation_from_case(case: Case, finding: FindingMessage | None) -> Accusation:
    report = case.report
    return Accusation(
        id=case.id, accused=report.accused, worker=case.worker, reporter=report.reporter, finding=finding, case=case
    )


def _list_generations_to_search(job: Job) -> list[GenerationId]:
    """Return the generations that may have a case: first those with an open one, and then those that have ended."""
    newest = [slot.newest for slot in job.slots if slot.newest is not None]
    candidates = [generation.id for generation in newest if generation.open_cases]
    for generation in newest:
        last_ended = generation.id.generation
        if generation.ends_at > job.time:  # The slot's newest generation has not ended yet.
            last_ended -= 1
        for number in range(last_ended, 0, -1)[:_MAX_GENERATIONS]:
            candidates.append(GenerationId(generation.id.slot, number))
    return candidates[:_MAX_GENERATIONS]
