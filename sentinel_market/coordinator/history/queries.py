"""Query the event index for the web page and the API, without reading the chain."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, Final, get_args

from pydantic import TypeAdapter
from sqlalchemy import ColumnElement, Row, exists, func, select, union

from sentinel_market.coordinator.database.database import Database
from sentinel_market.coordinator.database.tables import (
    ARCHIVED_LOGS,
    INDEX_EVENTS,
    INDEX_JOBS,
    INDEX_TOTALS,
    JOBS,
    LISTINGS,
)
from sentinel_market.coordinator.history.store import (
    ALL_DAYS,
    ALL_JOBS,
    DAY,
    decode_event,
    read_head,
    read_rounds,
    select_rounds,
)
from sentinel_market.protocol.history import (
    MAX_DROPS,
    AccountHistory,
    AccountJob,
    Drop,
    Event,
    IndexHead,
    JobEventKind,
    Leader,
    PaidRole,
    Round,
    UnreleasedPay,
)
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Domain, Job, LeaseId, Report, Slash
from sentinel_market.protocol.messages import collect_drops
from sentinel_market.utils.amounts import show_amount
from sentinel_market.verification.cases import Case, collect_cases

_JOB: Final = TypeAdapter(Job)
_ROUND: Final = TypeAdapter(Round)
_SLASH: Final = TypeAdapter(Slash)
_PAID_ROLES: Final = get_args(PaidRole)
_ROLES: Final = {"posted": "submitter", "claimed": "worker", **{role: role for role in _PAID_ROLES}}
"""The role that an event of this kind gives to its account."""
_MAX_CASE_MESSAGES: Final = 200
_MESSAGES_PER_DROP: Final = 32
"""The number of rounds' messages that are searched for the reason of a drop."""


@dataclass(frozen=True)
class JobCase:
    """A case with its job, and the account of the accused worker."""

    job: Job
    case: Case
    worker: str

    @property
    def parties(self) -> list[str]:
        """The accounts of the accused worker, the reporter and the judges."""
        return [self.worker, self.case.report.reporter, *self.case.judges]


class History:
    """Blocking, thread-safe queries on the index. Lists are ordered newest first.

    A `Job` is a snapshot from after its newest event. Only its block and time follow the index's head.
    Addresses must be checksummed.

    Args:
        deployment: The `Manifest.shared_name` of the chain and its contracts.
    """

    def __init__(self, database: Database, domain: Domain, deployment: str) -> None:
        self._database = database
        self._engine = database.engine
        self._fetch = database.engine.fetch
        self._domain = domain
        self._deployment = deployment
        self._digest_report = lru_cache(maxsize=4096)(domain.report_digest)

    def get_head(self) -> IndexHead | None:
        """Return the last indexed block, or None before the indexer has started."""
        with self._engine.begin() as connection:
            return read_head(connection, self._deployment)

    def count_jobs(self) -> int:
        """Return the number of the newest job."""
        return self._fetch(select(func.max(INDEX_JOBS.c.number)))[0][0] or 0

    def list_jobs(self, *, before: int | None = None, limit: int = 20, account: str | None = None) -> list[Job]:
        """Return the jobs with a number below `before`. With `account`, only those in which it has a role."""
        conditions = [] if before is None else [INDEX_JOBS.c.number < before]
        if account is not None:
            jobs = select(INDEX_TOTALS.c.job).filter_by(account=account, day=ALL_DAYS)
            conditions.append(INDEX_JOBS.c.job.in_(jobs))
        return self._list_jobs(*conditions, limit=limit)

    def list_running(self) -> list[tuple[Job, JobSpec | None]]:
        """Return each job that was claimed and has not ended, with its spec."""
        is_claimed = exists().where(INDEX_EVENTS.c.job == INDEX_JOBS.c.job, INDEX_EVENTS.c.kind == "claimed")
        is_running = INDEX_JOBS.c.stale_at >= 0  # `stale_at` is NULL once the job has ended.
        return [(job, self.get_spec(job.id)) for job in self._list_jobs(is_running, is_claimed, limit=None)]

    def list_accepted(self) -> list[Job]:
        """Return the accepted jobs whose feeds are still stored."""
        accepted = select(JOBS.c.job).filter_by(is_accepted=True)
        return self._list_jobs(INDEX_JOBS.c.job.in_(accepted), limit=None)

    def get_spec(self, job_id: str) -> JobSpec | None:
        """Return a job's settings for display, also in an older protocol version, or None if they are not stored."""
        return JobSpec.from_archive(self._database.jobs.get_file(job_id) or b"")

    def list_events(self, job_id: str, *, limit: int = 50) -> list[Event]:
        """Return a job's newest events. The only payments among them are refunds, and pay that a slash returned."""
        query = select(INDEX_EVENTS).where(INDEX_EVENTS.c.job == job_id, _is_logged())
        return [decode_event(row) for row in self._fetch(query.order_by(INDEX_EVENTS.c.id.desc()).limit(limit))]

    def list_rewards(self, case_id: str) -> list[Event]:
        """Return the payments of a slash, first to its reporter and then to its countersigners."""
        query = select(INDEX_EVENTS).filter_by(case=case_id).order_by(INDEX_EVENTS.c.id)
        return [decode_event(row) for row in self._fetch(query) if row.kind in _PAID_ROLES]

    def list_rounds(self, job_id: str, *, limit: int | None = 50) -> list[Round]:
        """Return a job's newest rounds, or all of them if `limit` is None."""
        with self._engine.begin() as connection:
            return read_rounds(connection, job_id, limit)

    def list_recorded_steps(self, job_id: str, *, limit: int) -> list[int]:
        """Return a job's steps after each of its first records, oldest first, beginning with its acceptance."""
        query = select_rounds(INDEX_EVENTS.c.steps, job_id).order_by(INDEX_EVENTS.c.id).limit(limit)
        return self._engine.fetch_column(query)

    def list_workers(self, job_id: str) -> dict[LeaseId, str]:
        """Return the account that has claimed each lease of a job."""
        rows = self._fetch(select(INDEX_EVENTS).filter_by(job=job_id, kind="claimed"))
        return {LeaseId(row.slot, row.lease): row.account for row in rows}

    def list_unruled_reports(self, job_id: str) -> list[Report]:
        """Return the reports on which no judge has ruled, unless their account is slashed in this job."""
        reports = {self._digest_report(report): report for report in self._database.progress.list_reports(job_id)}
        if not reports:
            return []
        for ruling in self._database.progress.list_rulings(job_id):
            if ruling.case in reports and ruling.verifier != reports[ruling.case].reporter:
                del reports[ruling.case]
        slashed = self._engine.fetch_column(select(INDEX_EVENTS.c.account).filter_by(job=job_id, kind="slashed"))
        leases = {lease for lease, account in self.list_workers(job_id).items() if account not in slashed}
        return [report for report in reports.values() if report.accused in leases]

    def sample_rounds(self, job_id: str, *, limit: int) -> list[Round]:
        """Return up to `limit` evenly spaced rounds of a job, always including the newest."""
        ids = self._engine.fetch_column(select(INDEX_EVENTS.c.id).filter_by(job=job_id, kind="round"))
        stride = len(ids) // limit + 1
        sampled = sorted(ids, reverse=True)[::stride]
        query = select(INDEX_EVENTS.c.details).where(INDEX_EVENTS.c.id.in_(sampled)).order_by(INDEX_EVENTS.c.id.desc())
        return [_ROUND.validate_json(details) for details in self._engine.fetch_column(query)]

    def get_worker(self, job_id: str, lease: LeaseId) -> str | None:
        """Return the account that has claimed a lease, or None if there is no such claim."""
        rows = self._fetch(select(INDEX_EVENTS.c.account).filter_by(job=job_id, kind="claimed", **vars(lease)))
        return rows[0].account if rows else None

    def get_account(self, account: str, *, job_id: str = ALL_JOBS) -> AccountHistory:
        """Return an account's totals, in one job or in all."""
        query = select(INDEX_TOTALS).filter_by(day=ALL_DAYS, account=account, job=job_id)
        rows = self._fetch(query)
        totals = {row.kind: (int(row.amount), row.steps) for row in rows}
        pay = {state: totals.get(state, (0, 0)) for state in get_args(UnreleasedPay)}
        pay["released"] = totals.get("worker", (0, 0))
        burnt_deposits, _ = totals.get("dropped", (0, 0))
        slashed, _ = totals.get("slashed", (0, 0))
        return AccountHistory(pay=pay, earned=_sum_pay(rows)["earned"], burnt_deposits=burnt_deposits, slashed=slashed)

    def list_account_events(self, account: str, job_ids: Sequence[str], *, limit: int) -> list[Event]:
        """Return the events of `list_events` that concern an account in some jobs, and its rewards for slashes."""
        query = select(INDEX_EVENTS).where(INDEX_EVENTS.c.job.in_(job_ids), _is_logged("reporter", "countersigner"))
        is_own = (INDEX_EVENTS.c.account == account) | _is_refund_to(account)
        rows = self._fetch(query.where(is_own).order_by(INDEX_EVENTS.c.id.desc()).limit(limit))
        return [decode_event(row) for row in rows]

    def sum_refunds(self, account: str) -> int:
        """Return the refunds of all jobs that an account has submitted."""
        return sum(map(int, self._engine.fetch_column(select(INDEX_EVENTS.c.amount).where(_is_refund_to(account)))))

    def sum_withdrawals(self, account: str) -> int:
        """Return the earnings, refunds and stake that an account has withdrawn from the vault."""
        query = select(INDEX_TOTALS.c.amount).filter_by(account=account, day=ALL_DAYS, job=ALL_JOBS, kind="withdrawn")
        return sum(map(int, self._engine.fetch_column(query)))

    def lacks_old_withdrawals(self) -> bool:
        """Return whether the index was kept from release 0.30, which neither indexed withdrawals nor archived logs."""
        # In any other index, the block of the first job is archived.
        first_job = select(INDEX_EVENTS.c.block).filter_by(kind="posted").order_by(INDEX_EVENTS.c.id).limit(1)
        archived = select(ARCHIVED_LOGS.c.block).filter_by(deployment=self._deployment)
        return any(not self._fetch(archived.filter_by(block=block)) for (block,) in self._fetch(first_job))

    def sum_pool_refunds(self, account: str) -> dict[str, int]:
        """Return what each pool has paid to a backer, by the pool's address. Pledges that it took back count too."""
        query = select(INDEX_TOTALS).filter_by(account=account, day=ALL_DAYS, kind="pledge_refunded")
        return {row.job: int(row.amount) for row in self._fetch(query) if row.job != ALL_JOBS}

    def sum_pool_refunds_since(self, account: str, pool: str, time: int) -> int:
        """Return what the pool with this address has paid to a backer from a time on."""
        query = select(INDEX_EVENTS.c.amount).filter_by(job=pool, kind="pledge_refunded", account=account)
        return sum(map(int, self._engine.fetch_column(query.where(INDEX_EVENTS.c.time >= time))))

    def list_account_jobs(self, account: str, *, limit: int = 20) -> list[AccountJob]:
        """Return an account's roles, steps and earnings in its newest jobs."""
        jobs = self.list_jobs(limit=limit, account=account)
        query = select(INDEX_TOTALS).where(INDEX_TOTALS.c.job.in_([job.id for job in jobs]))
        totals = self._fetch(query.filter_by(account=account, day=ALL_DAYS))
        account_jobs = []
        for job in jobs:
            rows = [row for row in totals if row.job == job.id]
            kinds = {row.kind for row in rows}
            roles = tuple(dict.fromkeys(role for kind, role in _ROLES.items() if kind in kinds))
            unreleased = {row.kind: int(row.amount) for row in rows if row.kind in get_args(UnreleasedPay)}
            account_jobs.append(AccountJob(job=job, roles=roles, unreleased=unreleased, **_sum_pay(rows)))
        return account_jobs

    def list_drops(self, account: str) -> list[Drop]:
        """Return a worker's newest drops, each with the reason from the message of its round."""
        jobs = select(INDEX_TOTALS.c.job).filter_by(day=ALL_DAYS, account=account, kind="dropped")
        record = INDEX_EVENTS.alias()
        is_its_record = (record.c.job == INDEX_EVENTS.c.job) & (record.c.transaction == INDEX_EVENTS.c.transaction)
        query = (
            select(INDEX_EVENTS, INDEX_JOBS.c.number, record.c.steps.label("recorded_steps"))
            .join_from(INDEX_EVENTS, INDEX_JOBS, INDEX_JOBS.c.job == INDEX_EVENTS.c.job)
            .join(record, is_its_record & (record.c.kind == "round"))
            .where(INDEX_EVENTS.c.job.in_(jobs), INDEX_EVENTS.c.kind == "dropped", INDEX_EVENTS.c.account == account)
        )
        drops = []
        list_messages = self._database.progress.list_round_messages
        for row in self._fetch(query.order_by(INDEX_EVENTS.c.id.desc()).limit(MAX_DROPS)):
            messages = list_messages(row.job, recorded_steps=row.recorded_steps, limit=_MESSAGES_PER_DROP)
            drop = collect_drops(messages).get(LeaseId(row.slot, row.lease))
            reason = drop.describe() if drop else ""
            amount = int(row.amount)
            drops.append(Drop(job=row.number, time=row.time, reason=reason, amount=amount, burnt=show_amount(amount)))
        return drops

    def list_daily_earnings(self, account: str, *, days: int = 30) -> dict[int, int]:
        """Return an account's pay by day, counted from 1970 in UTC. The days end with the last indexed block."""
        head = self.get_head()
        today = 0 if head is None else head.time // DAY * DAY
        midnights = range(max(0, today - (days - 1) * DAY), today + 1, DAY)
        totals = self._fetch(select(INDEX_TOTALS).where(INDEX_TOTALS.c.day >= midnights[0]).filter_by(account=account))
        earnings = {}
        for midnight in midnights:
            rows = [row for row in totals if row.day == midnight]
            earnings[midnight // DAY] = _sum_pay(rows)["earned"]
        return earnings

    def list_leaders(self, *, job_id: str = ALL_JOBS, limit: int = 20) -> list[Leader]:
        """Return the workers with the most released pay, in one job or in all. Banned accounts are left out."""
        other = INDEX_TOTALS.alias()
        totals = select(other).filter_by(account=INDEX_TOTALS.c.account, day=ALL_DAYS, job=ALL_JOBS)
        is_banned = totals.filter_by(kind="slashed").exists()
        query = (
            select(INDEX_TOTALS)
            .filter_by(kind="worker", day=ALL_DAYS, job=job_id)
            .where(INDEX_TOTALS.c.steps > 0, ~is_banned)
            .order_by(INDEX_TOTALS.c.amount.desc(), INDEX_TOTALS.c.account)
        )
        rows = self._fetch(query.limit(limit))
        return [Leader(account=row.account, earned=int(row.amount), steps=row.steps) for row in rows]

    def list_cases(self, job_id: str) -> list[JobCase]:
        """Return a job's cases, oldest first. Those without a slash are deleted with the job's feed."""
        jobs = self._list_jobs(INDEX_JOBS.c.job == job_id, limit=1)
        query = select(INDEX_EVENTS).filter_by(job=job_id, kind="slashed").order_by(INDEX_EVENTS.c.id)
        slashes = [_SLASH.validate_json(row.details) for row in self._fetch(query)]
        messages = self._database.progress.list_case_messages(job_id, _MAX_CASE_MESSAGES)
        cases = []
        for case in collect_cases(messages, slashes, self._domain):
            worker = self.get_worker(job_id, case.report.accused)
            if jobs and worker:
                cases.append(JobCase(jobs[0], case, worker))
        return cases

    def find_case(self, case_id: str) -> JobCase | None:
        """Return the case with this id, or None."""
        job_ids = self._engine.fetch_column(select(INDEX_EVENTS.c.job).filter_by(case=case_id).limit(1))
        if not job_ids:
            reports = self._database.progress.list_reports()
            job_ids = [report.job for report in reports if self._digest_report(report) == case_id]
        return next((entry for entry in self._iterate_cases(job_ids[:1]) if entry.case.id == case_id), None)

    def list_account_cases(self, account: str, *, limit: int = 50) -> list[JobCase]:
        """Return the cases that an account has reported or judged, or in which it is accused."""
        reports = self._database.progress.list_reports()
        totals = select(INDEX_TOTALS.c.job).filter_by(account=account, day=ALL_DAYS)
        reported_jobs = {report.job for report in reports}
        may_be_accused = INDEX_TOTALS.c.job.in_(reported_jobs) & (INDEX_TOTALS.c.kind == "claimed")
        has_part_in_slash = INDEX_TOTALS.c.kind.in_(("slashed", "reporter", "countersigner"))
        is_involved = INDEX_JOBS.c.job.in_(totals.where(may_be_accused | has_part_in_slash))
        signed_jobs = {report.job for report in reports if report.reporter == account}
        has_signed = INDEX_JOBS.c.job.in_(signed_jobs | self._database.progress.list_judged_jobs(account))
        query = select(INDEX_JOBS.c.job).where(is_involved | has_signed).order_by(INDEX_JOBS.c.number.desc())
        cases = self._iterate_cases(self._engine.fetch_column(query.limit(limit)))
        return [entry for entry in cases if account in entry.parties][:limit]

    def list_case_ids(self) -> list[str]:
        """Return the ids of all slashes and of all stored reports."""
        slashed = select(INDEX_EVENTS.c.case).where(INDEX_EVENTS.c.case.is_not(None)).distinct()
        return [*self._engine.fetch_column(slashed), *map(self._digest_report, self._database.progress.list_reports())]

    def find_accounts(self, pattern: str, *, limit: int) -> list[str]:
        """Return the accounts with an event or a listing whose address fits a LIKE pattern, ignoring case."""
        queries = (select(table.c.account).where(table.c.account.ilike(pattern)) for table in (INDEX_TOTALS, LISTINGS))
        return self._engine.fetch_column(union(*queries).limit(limit))

    def find_job_numbers(self, pattern: str, *, limit: int) -> list[int]:
        """Return the jobs whose id, or one of whose transactions, fits a lower-case LIKE pattern without `0x`."""
        with_transaction = select(INDEX_EVENTS.c.job).where(INDEX_EVENTS.c.transaction.like(f"0x{pattern}"))
        fits = INDEX_JOBS.c.job.like(pattern) | INDEX_JOBS.c.job.in_(with_transaction)
        return self._engine.fetch_column(select(INDEX_JOBS.c.number).where(fits).limit(limit))

    def _iterate_cases(self, job_ids: Sequence[str]) -> Iterator[JobCase]:
        for job_id in job_ids:
            yield from reversed(self.list_cases(job_id))

    def _list_jobs(self, *conditions: ColumnElement[bool], limit: int | None) -> list[Job]:
        query = select(INDEX_JOBS.c.state).where(INDEX_JOBS.c.state.is_not(None), *conditions)
        rows = self._fetch(query.order_by(INDEX_JOBS.c.number.desc()).limit(limit))
        head = self.get_head()
        if head is None:
            return []
        return [replace(_JOB.validate_json(row.state), block=head.block, time=head.time) for row in rows]


def _is_logged(*more_kinds: str) -> ColumnElement[bool]:
    """Select the events that a job's log shows, and those of further kinds.

    A slash and the owner's decision both cause a `returned` event. The decision also has its own event, `pay_returned`,
    so we leave out the `returned` event of the same transaction.
    """
    event = INDEX_EVENTS.c
    decision = INDEX_EVENTS.alias()
    is_decided = select(decision).filter_by(job=event.job, kind="pay_returned", transaction=event.transaction).exists()
    return event.kind.in_((*get_args(JobEventKind), "returned", *more_kinds)) & (
        (event.kind != "returned") | ~is_decided
    )


def _is_refund_to(account: str) -> ColumnElement[bool]:
    """Select the refunds of an account's jobs. Their events name no account."""
    submitted = select(INDEX_TOTALS.c.job).filter_by(account=account, day=ALL_DAYS, kind="posted")
    return INDEX_EVENTS.c.job.in_(submitted) & (INDEX_EVENTS.c.kind == "refunded")


def _sum_pay(totals: Sequence[Row[Any]]) -> dict[str, int]:
    paid = [row for row in totals if row.kind in _PAID_ROLES]
    return {"earned": sum(int(row.amount) for row in paid), "steps": sum(row.steps for row in paid)}
