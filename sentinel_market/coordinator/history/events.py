"""Convert the contracts' logs into the events of the index, without I/O.

The vault's `Credited` does not say what a payment is for. The purpose follows from the log before it, and the order in
which contracts/Market.sol and contracts/Court.sol pay.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from sentinel_market.network.chain.logs import ChainEvent
from sentinel_market.network.chain.structs import decode_record, decode_slash
from sentinel_market.protocol.history import Event, Round
from sentinel_market.protocol.market import LeaseId, Slash

JOB_LOGS: Final = {
    "JobPosted": ("posted", "submitter", "budget"),
    "JobClosed": ("closed", None, None),
    "JobRefunded": ("refunded", None, "refund"),
    "SlotClaimed": ("claimed", "worker", "price"),
    "SlotLeft": ("left", "worker", None),
    "WorkerDropped": ("dropped", "worker", "burnt"),
}
"""Maps a log's name to (the event's kind, the argument that has the account, the argument that has the amount)."""


@dataclass
class JobPast:
    """A job's state before the new logs: the worker and the price of each lease, and the newest round."""

    claims: dict[LeaseId, tuple[str, int]] = field(default_factory=dict)
    newest_round: Round | None = None


@dataclass(frozen=True)
class Entry:
    """A row of the index: an event with its block hash and its details."""

    event: Event
    block_hash: str
    details: Round | Slash | None


def interpret_logs(
    logs: Sequence[ChainEvent],
    pasts: Mapping[str, JobPast],
    *,
    block_times: Mapping[int, int],
    coordinator: str,
    first_id: int,
) -> list[Entry]:
    """Return the events of whole blocks, oldest first.

    Args:
        logs: The logs of jobs, in the order of the chain.
        pasts: The state of each of these jobs before the logs. It is updated in place.
        coordinator: The account that gets the coordinator's fees.
        first_id: The id of the first new event.
    """
    entries: list[Entry] = []
    for log, credits in _attach_credits(logs):
        job_id = log.args["job"].hex()
        time = block_times[log.block]
        if log.name == "RoundClosed":
            rows = _interpret_round(log, credits, pasts[job_id], time=time, coordinator=coordinator)
        elif log.name == "StakeSlashed":
            rows = _interpret_slash(log, credits)
        else:
            rows = _interpret_job_log(log, pasts[job_id])
        for row in rows:
            details = row.pop("details", None)
            place = {"block": log.block, "transaction": log.transaction, "time": time, "job": job_id}
            entries.append(Entry(Event(id=first_id + len(entries), **place, **row), log.block_hash, details))
    return entries


def _attach_credits(logs: Sequence[ChainEvent]) -> list[tuple[ChainEvent, list[tuple[str, int]]]]:
    """Group each `Credited` log, as an account and an amount, with the log that precedes it."""
    groups: list[tuple[ChainEvent, list[tuple[str, int]]]] = []
    for log in logs:
        if log.name != "Credited":
            groups.append((log, []))
        elif groups and groups[-1][0].transaction == log.transaction:
            groups[-1][1].append((log.args["account"], log.args["amount"]))
    return groups


def _interpret_job_log(log: ChainEvent, past: JobPast) -> Iterator[dict[str, Any]]:
    kind, account, amount = JOB_LOGS[log.name]
    if kind == "claimed":
        past.claims[LeaseId(**log.args["id"])] = (log.args["worker"], log.args["price"])
    yield {
        "kind": kind,
        "account": log.args[account] if account else None,
        "amount": log.args[amount] if amount else 0,
        **log.args.get("id", {}),
    }


def _interpret_round(
    log: ChainEvent, credits: Sequence[tuple[str, int]], past: JobPast, *, time: int, coordinator: str
) -> Iterator[dict[str, Any]]:
    """Yield the round, and then its payments. The market pays workers, verifiers and the coordinator, in this order."""
    record = decode_record(log.args["record"])
    previous = past.newest_round
    steps_before = 0 if previous is None else previous.steps
    # The contract checks a record's work but not its cursors, so the work bounds the steps that are counted.
    steps = max(0, min(record.total_steps - steps_before, sum(work.steps for work in record.work)))
    past.newest_round = Round(
        number=0 if previous is None else previous.number + 1,
        time=time,
        steps=steps_before + steps,
        digest=log.args["digest"].hex(),
        parent=record.parent,
        cursors=record.cursors,
        roster=record.roster,
        faulty=record.faulty,
        work=record.work,
        block_hash=log.block_hash,
    )
    yield {
        "kind": "accepted" if record.parent == record.job else "round",
        "amount": sum(amount for _, amount in credits),
        "steps": steps_before + steps,
        "details": past.newest_round,
    }

    paid_workers = 0
    for work in record.work:
        if work.steps and work.worker in past.claims:
            account, price = past.claims[work.worker]
            if price > 0:  # The vault logs no credit for an amount of zero.
                paid_workers += 1
            pay = {"account": account, "amount": price * work.steps, "steps": work.steps}
            yield {"kind": "worker", **pay, **vars(work.worker)}
    for number, (account, amount) in enumerate(credits[paid_workers:], start=paid_workers + 1):
        if number == len(credits) and account == coordinator:
            yield {"kind": "coordinator", "account": account, "amount": amount}
        else:
            yield {"kind": "verifier", "account": account, "amount": amount, "steps": steps}


def _interpret_slash(log: ChainEvent, credits: Sequence[tuple[str, int]]) -> Iterator[dict[str, Any]]:
    slash = decode_slash(log.args, log.transaction)
    place = {"case": slash.case, **vars(slash.report.accused)}
    yield {"kind": "slashed", "account": slash.worker, "amount": slash.amount, "details": slash, **place}
    rewards = dict(credits)
    for account in (slash.report.reporter, *slash.countersigners):
        kind = "reporter" if account == slash.report.reporter else "countersigner"
        yield {"kind": kind, "account": account, "amount": rewards.get(account, 0), **place}
