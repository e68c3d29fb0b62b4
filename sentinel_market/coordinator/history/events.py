"""Convert the contracts' logs into the events of the index, without I/O.

The vault's `Credited` does not say what a payment is for. A worker's pay has a `PayMoved` of its own, and a refund and
the rewards of a slash follow their logs. All other credits are the fees of the verifier and of the coordinator.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from sentinel_market.network.chain.logs import ChainEvent
from sentinel_market.network.chain.structs import decode_record, decode_slash
from sentinel_market.protocol.history import Event, Round
from sentinel_market.protocol.market import Slash
from sentinel_market.protocol.settlement import Outcome

JOB_LOGS: Final = {
    "JobPosted": ("posted", "submitter", "budget"),
    "JobClosed": ("closed", None, None),
    "JobRefunded": ("refunded", None, "refund"),
    "SlotClaimed": ("claimed", "worker", None),
    "SlotLeft": ("left", "worker", None),
    "WorkerDropped": ("dropped", "worker", "burnt"),
}
"""Maps a log's name to (the event's kind, the argument that has the account, the argument that has the amount)."""
PAYOUT_LOGS: Final = {"Withdrawn": ("withdrawn", "account"), "PledgeRefunded": ("pledge_refunded", "backer")}
"""The logs of money that leaves the vault or a pool, each with its event's kind and the argument that has the account.

They belong to no job, so their events have the address of the paying contract as their `job`.
"""
_PAY_KINDS: Final = (None, "held", "worker", "frozen", "burnt", "returned")
"""The kind of event for each state of pay in `PayMoved`. The first state is that of a step before its record."""


@dataclass(frozen=True)
class Entry:
    """A row of the index: an event with its block hash and its details."""

    event: Event
    block_hash: str
    details: Round | Slash | None


def interpret_logs(
    logs: Sequence[ChainEvent],
    newest_rounds: dict[str, Round | None],
    *,
    block_times: Mapping[int, int],
    coordinator: str,
    first_id: int,
) -> list[Entry]:
    """Return the events of whole blocks, oldest first.

    Args:
        logs: The logs of jobs and of payouts, in the order of the chain.
        newest_rounds: The newest round of each of these jobs before the logs. It is updated in place.
        coordinator: The account that gets the coordinator's fees.
        first_id: The id of the first new event.
    """
    entries: list[Entry] = []
    recorded_pay = _sum_recorded_pay(logs)
    for log, credits in _attach_credits(logs):
        job_id = log.log["address"] if log.name in PAYOUT_LOGS else log.args["job"].hex()
        time = block_times[log.block]
        rows: list[dict[str, Any]]
        if log.name == "RoundClosed":
            entry = newest_rounds[job_id] = _summarize_round(log, newest_rounds[job_id], time)
            kind = "accepted" if entry.parent == job_id else "round"
            amount = recorded_pay[log.args["digest"]]
            rows = [{"kind": kind, "amount": amount, "steps": entry.steps, "details": entry}]
        elif log.name in ("PaySettled", "PayResolved"):
            rows = [{"kind": _name_decision(log), "account": log.args["worker"], "amount": log.args["amount"]}]
        elif log.name == "PayMoved":
            rows = list(_interpret_move(log))
        elif log.name == "StakeSlashed":
            rows = list(_interpret_slash(log, credits))
        elif log.name in PAYOUT_LOGS:
            kind, account = PAYOUT_LOGS[log.name]
            rows = [{"kind": kind, "account": log.args[account], "amount": log.args["amount"]}]
        else:
            rows = [_interpret_job_log(log)]
        if log.name not in ("StakeSlashed", "JobRefunded"):
            rows += _interpret_fees(credits, coordinator)
        for row in rows:
            details = row.pop("details", None)
            place: dict[str, Any] = {"block": log.block, "transaction": log.transaction, "time": time, "job": job_id}
            entries.append(Entry(Event(id=first_id + len(entries), **place, **row), log.block_hash, details))
    return entries


def _sum_recorded_pay(logs: Sequence[ChainEvent]) -> Counter[bytes]:
    """Return the workers' pay in each record, by the record's digest."""
    amounts: Counter[bytes] = Counter()
    record = b""
    for log in logs:
        if log.name == "RoundClosed":
            record = log.args["digest"]
        elif log.name == "PayMoved" and _PAY_KINDS[log.args["source"]] is None:
            amounts[record] += log.args["amount"]
    return amounts


def _name_decision(log: ChainEvent) -> str:
    """Return the kind of event for the verifier's settlement, or for the owner's decision."""
    if log.name == "PaySettled":
        return f"pay_{Outcome(log.args['outcome']).name.lower()}"
    return "pay_granted" if log.args["released"] else "pay_returned"


def _attach_credits(logs: Sequence[ChainEvent]) -> list[tuple[ChainEvent, list[tuple[str, int]]]]:
    """Group each `Credited` log, as an account and an amount, with the log that precedes it. Skip the workers' pay."""
    releases: Counter[tuple[str, str, int]] = Counter()
    for log in logs:
        if log.name == "PayMoved" and _PAY_KINDS[log.args["target"]] == "worker":
            releases[log.transaction, log.args["worker"], log.args["amount"]] += 1
    groups: list[tuple[ChainEvent, list[tuple[str, int]]]] = []
    for log in logs:
        if log.name != "Credited":
            groups.append((log, []))
            continue
        account = log.args["account"]
        amount = log.args["amount"]
        if releases[log.transaction, account, amount]:
            releases[log.transaction, account, amount] -= 1
        elif groups and groups[-1][0].transaction == log.transaction:
            groups[-1][1].append((account, amount))
    return groups


def _interpret_job_log(log: ChainEvent) -> dict[str, Any]:
    kind, account, amount = JOB_LOGS[log.name]
    return {
        "kind": kind,
        "account": log.args[account] if account else None,
        "amount": log.args[amount] if amount else 0,
        **log.args.get("id", {}),
    }


def _summarize_round(log: ChainEvent, previous: Round | None, time: int) -> Round:
    record = decode_record(log.args["record"])
    steps_before = 0 if previous is None else previous.steps
    # The contract checks a record's work but not its cursors, so the work bounds the steps that are counted.
    steps = max(0, min(record.total_steps - steps_before, sum(work.steps for work in record.work)))
    return Round(
        number=0 if previous is None else previous.number + 1,
        time=time,
        steps=steps_before + steps,
        digest=log.args["digest"].hex(),
        parent=record.parent,
        cursors=record.cursors,
        roster=record.roster,
        faulty=record.faulty,
        work=record.work,
    )


def _interpret_move(log: ChainEvent) -> Iterator[dict[str, Any]]:
    """Subtract a worker's pay from one state and add it to another, so that the totals are its present pay."""
    for side, sign in (("source", -1), ("target", 1)):
        kind = _PAY_KINDS[log.args[side]]
        if kind is not None:
            pay = {"amount": sign * log.args["amount"], "steps": sign * log.args["steps"]}
            yield {"kind": kind, "account": log.args["worker"], **pay}


def _interpret_fees(credits: Sequence[tuple[str, int]], coordinator: str) -> Iterator[dict[str, Any]]:
    """The market pays the coordinator last. Its account may also be the job's verifier."""
    for number, (account, amount) in enumerate(credits, start=1):
        is_coordinator = number == len(credits) and account == coordinator
        yield {"kind": "coordinator" if is_coordinator else "verifier", "account": account, "amount": amount}


def _interpret_slash(log: ChainEvent, credits: Sequence[tuple[str, int]]) -> Iterator[dict[str, Any]]:
    slash = decode_slash(log.args, log.transaction)
    place = {"case": slash.case, **vars(slash.report.accused)}
    yield {"kind": "slashed", "account": slash.worker, "amount": slash.amount, "details": slash, **place}
    rewards = dict(credits)
    for account in (slash.report.reporter, *slash.countersigners):
        kind = "reporter" if account == slash.report.reporter else "countersigner"
        yield {"kind": kind, "account": account, "amount": rewards.get(account, 0), **place}
