"""``sentinel ledger``."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

import click

from sentinel_market.cli.common import App, job_or_fail, table, tokens, verb, wrapped
from sentinel_market.domain.amounts import show_amount
from sentinel_market.errors import SentinelError

_group = click.Group()


@verb(_group, "ledger", example="sentinel ledger 1\nsentinel ledger 1 --json")
@click.argument("job_id", metavar="JOB", type=int)
@click.option("--offline", is_flag=True, help="Do not compare with the coordinator.")
def ledger(app: App, job_id: int, offline: bool) -> int:
    """Who earned, may claim, drew and lost what on a job. Every figure is replayed from the chain's events here and
    compared with the contracts' own, and with the coordinator's; a difference is shown and makes the exit code 1."""
    from sentinel_market.domain.ledger import Ledger

    job_or_fail(app, job_id)
    client = app.reader
    head, now = client.block_number(), client.now()
    events = client.fetch_events(client.network.deployed_block, head)
    book = Ledger().replay({"name": event.name, "args": event.args} for event in events)
    money = client.escrow.money(job_id, head)
    problems = list(book.problems())
    accounts = {client.market.job(job_id, head).submitter: "submitter"}
    for event in events:
        if event.name in ("SeatTaken", "SlotClaimed") and event.args["jobId"] == job_id:
            accounts.setdefault(event.args["account"], "verifier" if event.name == "SeatTaken" else "worker")
    remote: dict[str, Any] = {}
    same_block = False
    if not offline:
        try:
            view = app.coordinator.ledger(job_id)
            remote = {line.account.lower(): line for line in view.rows}
            same_block = view.block == head
            problems += [f"coordinator: {problem}" for problem in view.problems]
        except SentinelError as exc:
            app.note(f"not compared with the coordinator: {exc}")
    rows = []
    for account, role in accounts.items():
        stake = client.vault.stake_of(account, head)
        own = book.row(job_id, account, now)
        line = remote.get(account.lower())
        row: dict[str, Any] = {
            "account": account,
            "role": role,
            "earned": str(own.earned),
            "pending": str(own.pending),
            "claimable": str(own.claimable),
            "claimed": str(client.escrow.claimed(job_id, account, head)),
            "slashed": str(own.slashed),
            "bonded": str(stake.bonded),
            "unbonding": str(stake.unbonding),
            "credits": str(stake.credits),
            "banned": stake.banned,
        }
        replayed = {key: getattr(own, key) for key in ("claimed", "bonded", "unbonding", "credits")}
        problems += [
            f"{account}: {key} is {row[key]} on chain and {value} by its events"
            for key, value in replayed.items()
            if row[key] != str(value)
        ]
        if line and same_block:
            problems += [
                f"{account}: {key} is {row[key]} on chain and {getattr(line, key)} at the coordinator"
                for key in ("claimed", "bonded", "unbonding", "credits", "slashed")
                if row[key] != getattr(line, key)
            ]
        rows.append(row)
    if money.settled and money.budget != money.paid + money.fee + money.refund:
        problems.append(f"budget {money.budget} is not paid {money.paid} + fee {money.fee} + refund {money.refund}")
    pay = _amounts(app, rows, "Pay", ("earned", "pending", "claimable", "claimed"))
    stakes = _amounts(app, rows, "Stake", ("slashed", "bonded", "unbonding", "credits"))
    summary = (
        f"budget {show_amount(money.budget)} = paid {show_amount(money.paid)} + fee {show_amount(money.fee)} + "
        + (
            f"refund {show_amount(money.refund)}"
            if money.settled
            else f"open {show_amount(money.budget - money.paid - money.fee)}"
        )
        + f"; claimed {show_amount(money.claimed)}, refunded {show_amount(money.refunded)}"
    )
    app.emit(
        {
            "job_id": job_id,
            "block": head,
            "money": {k: str(v) if not isinstance(v, bool) else v for k, v in asdict(money).items()},
            "lines": rows,
            "problems": problems,
        },
        "\n".join([pay, stakes, wrapped(summary), *problems]),
    )
    return 1 if problems else 0


def _amounts(app: App, rows: list[dict[str, Any]], title: str, columns: tuple[str, ...]) -> str:
    lines = [
        (
            app.name_of(row["account"]),
            row["role"],
            *(tokens(int(row[c])) for c in columns),
            "BANNED" if row["banned"] else "",
        )
        for row in rows
    ]
    return f"{title}, in tokens:\n{table(('ACCOUNT', 'ROLE', *map(str.upper, columns), ''), lines)}\n"
