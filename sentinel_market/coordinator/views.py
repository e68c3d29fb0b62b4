"""Answers to questions about one job: list, detail, workers, settlements, ledger."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from sentinel_market.coordinator.progress import status
from sentinel_market.coordinator.service import Refusal, Service, money_view
from sentinel_market.domain.job_spec import JobSpec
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


def job_list(service: Service, before: int | None, limit: int) -> dto.JobList:
    """A page of jobs, newest first."""
    with service.store.read() as unit:
        rows = unit.jobs.page(before, limit)
        jobs = [dto.JobSummary(**_summary(unit, row, service.spec_of(unit, row))) for row in rows]
    return dto.JobList(jobs=jobs, next_before=jobs[-1].job_id if len(jobs) == limit else None)


def job_view(service: Service, job_id: int) -> dto.JobView:
    """One job."""
    money = service.money(job_id)
    with service.store.read() as unit:
        row = service.job_row(unit, job_id)
        spec = service.spec_of(unit, row)
        people = service.members(unit, job_id)
        summary = _summary(unit, row, spec)
        return dto.JobView(
            **summary,
            status=status(unit, summary, service.settings.clock()),
            stages=spec.parallelism.stages if spec else None,
            replicas=spec.parallelism.replicas if spec else None,
            quorum=spec.seats.quorum if spec else None,
            policy=spec.verification.policy if spec else None,
            slots_claimed=people.slots_claimed(),
            seats=[dto.SeatView.model_validate(one) for _, one in sorted(people.seats.items())],
            money=money,
        )


def stage_and_replica(slot: int, spec: JobSpec | None) -> tuple[int | None, int | None]:
    """(stage, replica) of a slot; unknown without the spec."""
    return divmod(slot, spec.parallelism.replicas) if spec else (None, None)


def workers(service: Service, job_id: int) -> list[dto.WorkerView]:
    """Every assignment of a job, by slot and nonce."""
    ledger, lock = service.ledger()
    with service.store.read() as unit:
        spec = service.spec_of(unit, service.job_row(unit, job_id))
        people = service.members(unit, job_id)
        counts = unit.verdicts.counts(job_id)
        quarantines = unit.quarantines.of_job(job_id)
    with lock:
        banned = {one.account.lower() for one in ledger.accounts.values() if one.banned}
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


def _on_chain(unit: UnitOfWork, job_id: int) -> dict[int, tuple[str, int]]:
    """Epoch -> (root, active from second) of the roots that the escrow took."""
    taken: dict[int, tuple[str, int]] = {}
    for one in unit.events.of_job(job_id, ["SettlementSubmitted", "RootActiveFrom", "RootVoided"]):
        args = one["args"]
        epoch = int(args["epoch"])
        if one["name"] == "SettlementSubmitted":
            taken[epoch] = (str(args["root"]).removeprefix("0x"), int(args["activeAt"]))
        elif one["name"] == "RootActiveFrom":
            taken[epoch] = (taken[epoch][0], int(args["activeAt"]))
        else:
            taken[epoch] = ("", 0)  # found false: it promises nothing, whatever its leaves say
    return taken


def _settlement(row: dict[str, Any], taken: dict[int, tuple[str, int]]) -> dict[str, Any]:
    root, active_at = taken.get(row["epoch"], ("", 0))
    on_chain = root == row["root"]
    return {**row, "on_chain": on_chain, "active_at": active_at if on_chain else None}


def _shown(rows: list[dict[str, Any]], taken: dict[int, tuple[str, int]]) -> list[dict[str, Any]]:
    """Once the chain has taken a root for an epoch, other proposals for it are not shown."""
    return [row for row in rows if row["epoch"] not in taken or taken[row["epoch"]][0] == row["root"]]


def settlements(service: Service, job_id: int) -> list[dto.SettlementView]:
    """All roots of a job, without leaves."""
    with service.store.read() as unit:
        service.job_row(unit, job_id)
        taken = _on_chain(unit, job_id)
        rows = _shown(unit.settlements.of_job(job_id), taken)
    return [dto.SettlementView(**_settlement(row, taken)) for row in rows]


def settlement(service: Service, job_id: int, epoch: int, account: str | None) -> dto.SettlementDetail:
    """The root of an epoch, that on chain if there is one, with leaves and proofs."""
    with service.store.read() as unit:
        service.job_row(unit, job_id)
        taken = _on_chain(unit, job_id)
        rows = [row for row in _shown(unit.settlements.of_job(job_id), taken) if row["epoch"] == epoch]
        if not rows:
            raise Refusal(404, "unknown-root", f"the leaves of epoch {epoch} of job {job_id} are not stored here")
        leaves = unit.settlements.leaves(job_id, epoch, rows[0]["root"], account)
    if account is not None and not leaves:
        raise Refusal(404, "no-leaf", f"{account} has no leaf in epoch {epoch} of job {job_id}")
    return dto.SettlementDetail(**_settlement(rows[0], taken), leaves=[dto.ProofView(**one) for one in leaves])


def ledger(service: Service, job_id: int) -> dto.LedgerView:
    """Who earned, was promised, drew and lost what."""
    book, lock = service.ledger()
    now = int(service.settings.clock())
    with service.store.read() as unit:
        row = service.job_row(unit, job_id)
        people = service.members(unit, job_id)
        taken = _on_chain(unit, job_id)
        roots = unit.settlements.of_job(job_id)
        block = unit.events.cursor()
        active_epoch = max((epoch for epoch, (root, at) in taken.items() if root and at <= now), default=0)

        def leaves(epoch: int, root: str) -> dict[str, int]:
            return {one["account"]: int(one["cumulative"]) for one in unit.settlements.leaves(job_id, epoch, root)}

        active = leaves(active_epoch, taken[active_epoch][0]) if active_epoch else {}
        stands = [epoch for epoch, (root, _) in taken.items() if root]
        promised = leaves(max(stands), taken[max(stands)][0]) if stands else {}
        proposed = leaves(roots[-1]["epoch"], roots[-1]["root"]) if roots else {}
    roles = people.accounts()
    for account in proposed:
        if not any(account == known.lower() for known in roles):
            roles[account] = "former"
    roles.setdefault(row["submitter"], "submitter")
    lines = []
    with lock:
        for account, role in roles.items():
            key = account.lower()
            line = book.row(
                job_id,
                account,
                earned=proposed.get(key, 0),
                active=active.get(key, 0),
                promised=promised.get(key, 0),
            )
            lines.append(dto.LedgerLine(**{**asdict(line), "account": account, "role": role}))
        money = money_view(book.job(job_id))
        problems = book.problems()
    lines.sort(key=lambda one: (one.role, one.account.lower()))
    return dto.LedgerView(job_id=job_id, block=block, rows=lines, money=money, problems=problems)
