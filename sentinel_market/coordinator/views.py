"""Answers to questions about one job: list, detail, workers, cases, ledger."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from sentinel_market.coordinator.progress import status
from sentinel_market.coordinator.service import Service
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.ledger import JobMoney
from sentinel_market.domain.verdict_text import ACQUITTED, Finding, in_words, punishment
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.store import UnitOfWork
from sentinel_market.wire import dto


def _summary(unit: UnitOfWork, row: dict[str, Any], spec: JobSpec | None) -> dict[str, Any]:
    return {
        **row,
        "name": spec.name if spec else None,
        "last_step": unit.metrics.last_step(row["job_id"]),
        "steps": spec.training.steps if spec else None,
    }


def _money(job: JobMoney) -> dto.MoneyView:
    values = {name: getattr(job, name) for name in dto.MoneyView.model_fields}
    return dto.MoneyView(**{**values, "claimed": job.claimed_total})


def job_list(service: Service, before: int | None, limit: int) -> dto.JobList:
    """A page of jobs, newest first."""
    with service.store.read() as unit:
        rows = unit.jobs.page(before, limit)
        jobs = [dto.JobSummary(**_summary(unit, row, service.spec_of(unit, row))) for row in rows]
    return dto.JobList(jobs=jobs, next_before=jobs[-1].job_id if len(jobs) == limit else None)


def job_view(service: Service, job_id: int) -> dto.JobView:
    """One job."""
    with service.read_with_ledger() as (unit, book):
        row = service.job_row(unit, job_id)
        spec = service.spec_of(unit, row)
        people = service.members(unit, job_id)
        summary = _summary(unit, row, spec)
        run, summary["last_step"] = status(unit, summary, len(people.seats), service.settings.clock())
        return dto.JobView(
            **summary,
            status=run,
            stages=spec.parallelism.stages if spec else None,
            replicas=spec.parallelism.replicas if spec else None,
            quorum=spec.seats.quorum if spec else None,
            policy=spec.verification.policy if spec else None,
            slots_claimed=people.slots_claimed(),
            seats=[dto.SeatView.model_validate(one) for _, one in sorted(people.seats.items())],
            money=_money(book.job(job_id)),
        )


def stage_and_replica(slot: int, spec: JobSpec | None) -> tuple[int | None, int | None]:
    """(stage, replica) of a slot; unknown without the spec."""
    return divmod(slot, spec.parallelism.replicas) if spec else (None, None)


def workers(service: Service, job_id: int) -> list[dto.WorkerView]:
    """Every assignment of a job, by slot and nonce."""
    with service.read_with_ledger() as (unit, book):
        spec = service.spec_of(unit, service.job_row(unit, job_id))
        people = service.members(unit, job_id)
        counts = unit.verdicts.counts(job_id)
        quarantines = unit.quarantines.of_job(job_id)
        banned = {one.account.lower() for one in book.accounts.values() if one.banned}
    last_nonce: dict[int, int] = {}
    for slot, nonce in people.assignments:
        last_nonce[slot] = max(nonce, last_nonce.get(slot, 0))
    outcomes = {(one.slot, one.nonce): one.outcome for one in people.cases.values() if not one.kind.of_seat}
    twice = {(one.slot, one.nonce) for one in people.cases.values() if one.kind is ViolationKind.EQUIVOCATION}
    lines = []
    for (slot, nonce), held in sorted(people.assignments.items()):
        own = [row for row in quarantines if (row["slot"], row["nonce"]) == (slot, nonce)]
        stage, replica = stage_and_replica(slot, spec)
        current = last_nonce[slot] == nonce
        sentence, numbers = in_words("quarantine", own[0]["reason"]) if own else ("", None)
        if (slot, nonce) in twice:
            sentence += f" {Finding.EQUIVOCATION}"
        if held.slashed:
            sentence += f" {punishment(held.slashed)}"
        elif own and outcomes.get((slot, nonce)) == "Overturned":
            sentence += f" {ACQUITTED}"
        lines.append(
            dto.WorkerView(
                **asdict(held),
                stage=stage,
                replica=replica,
                suspects=counts.get((slot, "suspect"), 0) if current else 0,
                violations=counts.get((slot, "violation"), 0) if current else 0,
                quarantined_at_step=min((row["step"] for row in own), default=None),
                quarantine_seats=len(own),
                quarantine_reason=numbers,
                sentence=sentence.strip(),
                banned=held.account.lower() in banned,
            )
        )
    return lines


def cases(service: Service, job_id: int) -> list[dto.CaseView]:
    """The court's cases on a job, in the order of their first event."""
    with service.store.read() as unit:
        service.job_row(unit, job_id)
        people = service.members(unit, job_id)
    return [dto.CaseView(**{**asdict(one), "kind": one.kind.label}) for one in people.cases.values()]


def ledger(service: Service, job_id: int) -> dto.LedgerView:
    """Who earned, was promised, drew and lost what."""
    now = int(service.settings.clock())
    lines = []
    with service.read_with_ledger() as (unit, book):
        row = service.job_row(unit, job_id)
        block = unit.events.cursor()
        roles = {row["submitter"]: "submitter", **service.members(unit, job_id).accounts()}
        known = {account.lower() for account in roles}
        paid = {f"0x{account.hex()}" for _, leaves in book.job(job_id).records for account in leaves}
        roles |= dict.fromkeys(paid - known, "stranger")  # only a false record pays one
        for account, role in roles.items():
            line = asdict(book.row(job_id, account, now))
            lines.append(dto.LedgerLine(**{**line, "account": account, "role": role}))
        money = _money(book.job(job_id))
        problems = book.problems()
    lines.sort(key=lambda one: (one.role, one.account.lower()))
    return dto.LedgerView(job_id=job_id, block=block, rows=lines, money=money, problems=problems)
