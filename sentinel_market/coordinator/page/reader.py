"""Read the event index, the feeds and the chain for the views of the public web page.

`routes.py` calls it through a cache, and the pure functions in `views` shape the results. It does not use `ChainCache`,
so that visitors cannot slow down the reads that running jobs need.
"""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Final

from fastapi import HTTPException

from sentinel_market.coordinator.database.progress import MAX_CURVE_UPDATES
from sentinel_market.coordinator.history.queries import JobCase
from sentinel_market.coordinator.page.views.account import (
    AccountView,
    MachineView,
    build_job_row,
    build_report_view,
    build_reservation_view,
)
from sentinel_market.coordinator.page.views.case import Accusation, CaseView, build_case_view
from sentinel_market.coordinator.page.views.job import (
    FeedProgress,
    JobDetailView,
    JobListView,
    JobSummary,
    PayView,
    build_amount_format,
    build_job_view,
    explain_end,
    summarize_job,
)
from sentinel_market.coordinator.page.views.market import MarketView, build_listing_view, build_market_view
from sentinel_market.coordinator.page.views.rounds import describe_events
from sentinel_market.coordinator.services.coordinator import Coordinator
from sentinel_market.engine.config.metrics import ValidationPoint
from sentinel_market.engine.config.spec import PPM
from sentinel_market.protocol.held_pay import explain_held_pay
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import Listing
from sentinel_market.protocol.market import Job, LeaseId, Report
from sentinel_market.protocol.messages import Finding
from sentinel_market.protocol.pool import Pool
from sentinel_market.protocol.waits import Wait
from sentinel_market.utils.amounts import currency_symbol, format_amount, show_amount
from sentinel_market.verification.report import JobReport, compile_report

JOBS_PER_PAGE: Final = 20
_RECENT_JOBS: Final = 5
_LEADERS: Final = 10
_MAX_POINTS: Final = 500
_MAX_EVALUATIONS: Final = 5000
_MAX_ROUNDS: Final = 100
_MAX_EVENTS: Final = 100
_MAX_ROWS: Final = 50
_MAX_NAMES: Final = 500


class ViewReader(ABC):
    """Builds the views, on any thread. Each method blocks, and may raise ChainUnavailableError or HTTPException."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._chain = coordinator.chain.client
        self._database = coordinator.database
        self._history = coordinator.history
        self._stalls = coordinator.stalls
        self._audits = coordinator.audits
        self._chain_id = self._chain.network.chain_id
        self._fee_bps = self._chain.deployment.coordinator_fee_bps

    def read_market(self, listings: Sequence[Listing], open_jobs: Sequence[Job]) -> MarketView:
        """Return the view of the market. `open_jobs` must be ordered from the oldest to the newest."""
        chain = self._chain
        history = self._history
        admitted = chain.registry.list_verifiers()
        leaders = history.list_leaders(limit=_LEADERS)
        newest_open = [(job, history.get_spec(job.id)) for job in reversed(open_jobs[-JOBS_PER_PAGE:])]
        return build_market_view(
            chain.network,
            chain.deployment,
            listings,
            owner=chain.registry.owner(),
            admitted=admitted,
            audits={verifier: self._audits.sum_audits(verifier) for verifier in admitted},
            open_jobs=[(job, spec, self._summarize(job, spec)) for job, spec in newest_open],
            record_times={job.id: self._find_record_time(job) for job, _ in newest_open},
            num_open_jobs=len(open_jobs),
            recent_jobs=self._summarize_all(history.list_jobs(limit=_RECENT_JOBS)),
            leaders=leaders,
            names=self._find_names([*admitted, *(leader.account for leader in leaders)]),
        )

    def read_jobs(self, page: int) -> JobListView:
        """Return a page of all jobs."""
        num_jobs = self._history.count_jobs()
        num_pages = max(1, math.ceil(num_jobs / JOBS_PER_PAGE))
        if page > num_pages:
            raise HTTPException(404, f"there is no such page; the last one is {num_pages}")
        jobs = self._history.list_jobs(before=num_jobs + 1 - (page - 1) * JOBS_PER_PAGE, limit=JOBS_PER_PAGE)
        return JobListView(jobs=self._summarize_all(jobs), page=page, num_pages=num_pages, num_jobs=num_jobs)

    def read_job(self, number: int, worker: LeaseId | None = None) -> JobDetailView:
        """Return the view of a job. If the chain has halted, use the indexed job, which has no roster or pool."""
        before = min(number + 1, 2**53)  # A stranger's number can exceed the database's integers.
        newest = self._history.list_jobs(before=before, limit=1) if self._stalls.measure_halt() else []
        indexed = next((job for job in newest if job.number == number), None)
        job = indexed or self._get_job(number)
        spec = self._history.get_spec(job.id)
        record = None if indexed else self._chain.market.newest_record(job)
        pool = None if indexed else self._chain.pools.find_pool(job)
        validation = self._list_points(job)
        events = self._history.list_events(job.id, limit=_MAX_EVENTS)
        accusations = self._list_accusations(job)
        parties = [pool.organizer if pool else job.submitter, job.terms.verifier]
        parties += [accusation.worker for accusation in accusations]
        parties += [slot.newest.worker for slot in job.slots if slot.newest is not None]
        parties += [event.account for event in events if event.account is not None]
        accounts = self._history.list_workers(job.id)
        parties += reversed(accounts.values())
        progress = FeedProgress(
            record=record,
            wait=self._explain_wait(job, spec),
            report=self._compile_report(job, spec, pool=pool, points=validation, accusations=accusations),
            late_pay=self._explain_late_pay(job),
            slot_times=self._database.progress.get_slot_times(job),
            training_curve=self._read_training_curve(job),
            validation_curve=self._thin_validation_curve(validation),
            accusations=accusations,
            rounds=self._history.list_rounds(job.id, limit=_MAX_ROUNDS)[::-1],
            messages=self._database.progress.list_round_messages(job.id, recorded_steps=job.recorded_steps),
            audits=self._audits.jobs.get(job.number),
            events=events,
            accounts=accounts,
            read_totals=cache(partial(self._history.get_account, job_id=job.id)),
            names=self._find_names(parties),
        )
        return build_job_view(
            job, spec, progress, pool=pool, fee_bps=self._fee_bps, chain_id=self._chain_id, worker=worker
        )

    def read_account(self, address: str) -> AccountView:
        """Return the view of a checksummed address."""
        chain = self._chain
        history = self._history
        block = chain.block_number()
        positions = chain.market.list_positions(address, block=block)[:_MAX_ROWS]
        account = chain.vault.get_account(address, block=block)
        totals = history.get_account(address)
        cases = history.list_account_cases(address, limit=_MAX_ROWS)
        parties = [address, *(party for row in cases for party in row.parties)]
        refunds = history.sum_refunds(address)
        reservations = []
        for position in positions:
            job = chain.market.get_job(position.job, block=block)
            reservations.append(build_reservation_view(job, position))
        account_jobs = history.list_account_jobs(address, limit=_MAX_ROWS)
        jobs_with_held_pay = [row.job for row in account_jobs if row.unreleased.get("held")]
        reasons = {job.number: self._explain_late_pay(job, address) for job in jobs_with_held_pay}
        pay = {state: PayView(amount=show_amount(amount), steps=steps) for state, (amount, steps) in totals.pay.items()}
        numbers = {row.job.id: row.job.number for row in account_jobs}
        events = history.list_account_events(address, list(numbers), limit=_MAX_ROWS)
        submitted = [row.job for row in account_jobs if "submitter" in row.roles]
        show = build_amount_format(submitted, self._fee_bps)
        pool = chain.pools.find_number(address)
        event_views = describe_events(events, (), self._chain_id, show=show, refunds_to_pool=pool is not None)
        block_time = chain.reader.block_time(block)
        machines = []
        for listing, expires_at in self._database.listings.find_last([address]):
            offline_since = None if expires_at > time.time() else expires_at
            machines.append(MachineView(listing=build_listing_view(listing), offline_since=offline_since))
        return AccountView(
            address=address,
            is_banned=account.banned,
            is_verifier=chain.registry.is_admitted(address, block=block),
            is_owner=address == chain.registry.owner(),
            pool=pool,
            time=block_time,
            earned=show_amount(totals.earned),
            pay=pay,
            late_pay={number: reason for number, reason in reasons.items() if reason},
            balance=show(account.withdrawable(block_time)),
            refunded=show(refunds),
            withdrawn=self._describe_withdrawals(address, show, at_least=totals.earned + refunds - account.balance),
            recipient=account.recipient or address,
            wallet=show_amount(chain.token.balance_of(address, block=block)),
            stake=show_amount(account.stake),
            reserved_stake=show_amount(account.reserved_stake),
            unbonding=show_amount(account.unbonding),
            unbonding_ends_at=account.unbonding_ends_at if account.unbonding else None,
            burnt_deposits=show_amount(totals.burnt_deposits),
            slashed=show_amount(totals.slashed),
            drops=history.list_drops(address),
            events=[(numbers[event.job], view) for event, view in zip(events, event_views, strict=True)],
            reservations=reservations,
            jobs=[build_job_row(row) for row in account_jobs],
            submitted=self._summarize_all(submitted),
            reports=[build_report_view(row) for row in cases],
            machines=machines,
            symbol=currency_symbol(),
            daily_earnings=[
                (day, float(format_amount(pay))) for day, pay in history.list_daily_earnings(address).items()
            ],
            names=self._find_names(parties),
        )

    def read_case(self, case_id: str) -> CaseView:
        """Return the view of a case, with its finding if the coordinator has one."""
        row = self._history.find_case(case_id)
        if row is None:
            raise HTTPException(404, "there is no case with this id")
        matches = (finding for finding, report in self._list_findings(row.job).items() if report == row.case.report)
        return self._build_case_view(_accusation_from_case(row, next(matches, None)), row.job)

    def read_finding(self, job_number: int, number: int) -> CaseView:
        """Return the view of a job's finding, with its case if it has one. Findings count from 1."""
        job = self._get_job(job_number)
        findings = [accusation for accusation in self._list_accusations(job) if accusation.finding]
        if number > len(findings):
            raise HTTPException(404, f"job {job_number} has no finding with this number")
        return self._build_case_view(findings[number - 1], job)

    def _describe_withdrawals(self, address: str, show: Callable[[int], str], *, at_least: int) -> str:
        """Return the sum of an account's withdrawals, or a lower bound if an index of release 0.30 lacks some."""
        withdrawn = self._history.sum_withdrawals(address)
        if self._history.lacks_old_withdrawals():
            return f"At least {show(max(withdrawn, at_least))}"
        return show(withdrawn)

    def _read_training_curve(self, job: Job) -> list[tuple[int, float]]:
        sampled = self._history.sample_rounds(job.id, limit=min(_MAX_POINTS, MAX_CURVE_UPDATES // len(job.slots)))
        curve = self._database.progress.list_training_curve(job.id, sampled[::-1])
        return [(steps, round(value) / PPM) for steps, value in curve]

    @staticmethod
    def _thin_validation_curve(points: list[ValidationPoint]) -> list[tuple[int, float]]:
        """Keep evenly spaced points, and always the last one."""
        stride = len(points) // _MAX_POINTS + 1
        thinned = points[:-1][::stride] + points[-1:]
        return [(point.steps, point.loss) for point in thinned if point.loss is not None]

    def _build_case_view(self, accusation: Accusation, job: Job) -> CaseView:
        judges = [] if accusation.case is None else accusation.case.judges
        names = self._find_names([accusation.worker, accusation.reporter, *judges])
        rewards = self._history.list_rewards(accusation.id)
        spec = self._history.get_spec(job.id)
        return build_case_view(accusation, job, rewards, spec=spec, names=names, chain_id=self._chain_id)

    def _find_names(self, accounts: Iterable[str]) -> dict[str, str]:
        """Return the name in the newest listing of each account that has one."""
        listings = self._database.listings.find_last(list(dict.fromkeys(accounts))[:_MAX_NAMES])
        return {listing.account: listing.name for listing, _ in reversed(listings) if listing.name}

    def _get_job(self, number: int) -> Job:
        job_id = self._chain.market.find_job_id(number)
        if job_id is None:
            raise HTTPException(404, "there is no job with this number")
        return self._chain.market.get_job(job_id)

    def _find_record_time(self, job: Job) -> int:
        """Return the time of a job's newest record, or the time of `job` while the index has another one."""
        rounds = self._history.list_rounds(job.id, limit=1)
        return rounds[0].time if rounds and rounds[0].digest == job.newest_record else job.time

    def _summarize_all(self, jobs: Iterable[Job]) -> list[JobSummary]:
        summaries = []
        for job in jobs:
            spec = self._history.get_spec(job.id)
            may_inherit = job.is_settled and spec is not None and spec.start.steps and not self._stalls.measure_halt()
            pool = self._chain.pools.find_pool(job) if may_inherit else None
            summaries.append(self._summarize(job, spec, self._list_tainted_predecessors(job, pool) if pool else ()))
        return summaries

    def _summarize(self, job: Job, spec: JobSpec | None, tainted_predecessors: Sequence[Job] = ()) -> JobSummary:
        verdict = JobReport.from_chain(job, spec, tainted_predecessors).verdict
        return summarize_job(job, spec, self._explain_wait(job, spec), verdict=verdict, fee_bps=self._fee_bps)

    def _list_points(self, job: Job) -> list[ValidationPoint]:
        return self._database.progress.list_validation_points(job.id, _MAX_EVALUATIONS)

    def _list_steps_until_suspect(self, job: Job) -> list[int]:
        """Return a job's steps after each record up to the first suspect one. Without one, the list is empty."""
        return self._history.list_recorded_steps(job.id, limit=job.payroll.first_suspect_round)

    @abstractmethod
    def _list_tainted_predecessors(self, job: Job, pool: Pool) -> list[Job]:
        """Return the earlier jobs of a pool whose false updates are in a job's model. `RunReader` knows the runs."""

    def _compile_report(
        self,
        job: Job,
        spec: JobSpec | None,
        *,
        pool: Pool | None,
        points: Sequence[ValidationPoint],
        accusations: Sequence[Accusation],
    ) -> JobReport:
        tainted = self._list_tainted_predecessors(job, pool) if pool else []
        if spec is None:
            return JobReport.from_chain(job, None, tainted)
        audits = self._audits.jobs.get(job.number)
        convicted = [entry for entry in accusations if entry.finding or entry.status == "slashed"]
        return compile_report(
            job,
            spec,
            record=job.rounds,
            tainted_predecessors=tainted,
            recorded_steps=self._list_steps_until_suspect(job),
            points=points,
            ledger=audits.ledger if audits and audits.is_complete else None,
            convicted={entry.accused: entry.worker for entry in convicted},
        )

    def _explain_late_pay(self, job: Job, account: str | None = None) -> str:
        """Return why the oldest held pay of an account, or of any account, is late. Return "" if it is not."""
        audits = self._audits.jobs.get(job.number)
        if audits is None or not job.payroll.steps.held:
            return ""
        held = [entry for entry in audits.positions if entry.steps.held and account in (None, entry.worker)]
        if not held:
            return ""
        wait = explain_held_pay(
            job,
            min(held, key=lambda position: position.held_since),
            statuses=[stored.seen(time.time()) for stored in self._database.statuses.list_statuses(job.id)],
            contact_seconds=self._chain.network.contact_seconds,
        )
        return wait.text if wait is not None and wait.is_late else ""

    def _explain_wait(self, job: Job, spec: JobSpec | None) -> Wait:
        if job.has_ended:
            statuses = [stored.status for stored in self._database.statuses.list_statuses(job.id)]
            return Wait(explain_end(job, statuses))
        return self._stalls.explain(job, spec)

    def _list_findings(self, job: Job) -> dict[Finding, Report | None]:
        findings = self._database.progress.list_findings(job.id, _MAX_ROWS)
        return {finding: report for finding, report in findings.items() if job.has_lease(finding.accused)}

    def _list_accusations(self, job: Job) -> list[Accusation]:
        """Return the job's findings, each with its case if it has one, and then the cases without a finding."""
        cases = {row.case.report: row for row in self._history.list_cases(job.id)}
        accusations = []
        for number, (finding, report) in enumerate(self._list_findings(job).items(), start=1):
            if report in cases:
                accusations.append(_accusation_from_case(cases.pop(report), finding))
            else:
                accusations.append(self._accusation_from_finding(job, finding, number=number))
        return accusations + [_accusation_from_case(row, None) for row in cases.values()]

    def _accusation_from_finding(self, job: Job, finding: Finding, *, number: int) -> Accusation:
        return Accusation(
            id=f"{job.number}-{number}",
            accused=finding.accused,
            worker=self._history.get_worker(job.id, finding.accused)
            or self._chain.market.get_lease(job.id, finding.accused, block=job.block).worker,
            reporter=job.terms.verifier,
            finding=finding,
            case=None,
        )


def _accusation_from_case(row: JobCase, finding: Finding | None) -> Accusation:
    report = row.case.report
    return Accusation(
        id=row.case.id,
        accused=report.accused,
        worker=row.worker,
        reporter=report.reporter,
        finding=finding,
        case=row.case,
    )
