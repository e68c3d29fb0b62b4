"""``sentinel pay``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from sentinel_market.cli.common import App, job_or_fail, verb
from sentinel_market.domain.amounts import show_amount
from sentinel_market.errors import Rejected

if TYPE_CHECKING:
    from sentinel_market.cashing import Cashier
    from sentinel_market.chain.client import ChainClient
    from sentinel_market.chain.transaction import Receipt


@click.group()
def pay() -> None:
    """Pay, refunds and credits that are due to an account."""


@verb(pay, "claim", example="sentinel pay claim alice\nsentinel pay claim alice --job 1", sends=True)
@click.argument("name")
@click.option("--job", "job_id", type=int, help="Only this job; by default all of them.")
def claim(app: App, name: str, job_id: int | None) -> None:
    """Claim everything that is due: pay for work, refunds of own jobs, credits of the vault, a treasury's fees.

    Workers and verifiers keep the last signed record of a job on disk. If it pays more than any record on chain, it is
    posted, and pays after its objection window: then run this again. Records on chain pay without that file. No
    coordinator is needed. The hot key sends and pays the gas; the money goes to the account.
    """
    from sentinel_market.cashing import Cashier, cheque_path
    from sentinel_market.chain.job_escrow import posted_amounts

    account = app.keystore.get(name).account
    jobs = range(1, app.reader.market.job_count() + 1) if job_id is None else [job_or_fail(app, job_id).job_id]
    client = app.hot(name)
    before = client.token.balance_of(account)
    paying = {event.args["jobId"] for event in client.all_events("RecordPosted") if account in posted_amounts(event)}
    lines: list[dict[str, Any]] = []
    problems: list[str] = []
    for number in jobs:
        path = cheque_path(app.settings.home, client.label, number, account)
        if number in paying or path.exists():
            lines += _pay(Cashier(client, number, account, path, app.note), number, path, problems)
        if client.market.job(number).submitter == account:
            lines += _refund(client, number, problems)
    _end_own_cases(client, account)
    lines += _credits(app, client, name, account)
    if fees := client.escrow.fees(account):
        lines.append(_line("fees of the treasury", None, fees, client.escrow.withdraw_fees(account)))
    paid = client.token.balance_of(account) - before
    shown = [*(f"{show_amount(int(line['amount']))}: {line['what']}" for line in lines), *problems]
    app.emit(
        {"account": account, "received": str(paid), "claims": lines, "problems": problems},
        "\n".join([*shown, f"received {show_amount(paid)}" if shown else "nothing is due to this account now"]),
    )


def _pay(cashier: Cashier, job_id: int, path: Path, problems: list[str]) -> list[dict[str, Any]]:
    """Post and draw. Adds a sentence to ``problems`` for all that is not paid now."""
    from sentinel_market.cashing import load_cheque

    lines = []
    if path.exists() and load_cheque(path) is None:
        problems.append(
            f"job {job_id}: more may be due, but {path} is damaged; copy it from another worker or verifier"
        )
    for action in (cashier.post, cashier.draw):
        try:
            if drawn := action():
                lines.append(_line(f"pay of job {job_id}", job_id, *drawn))
        except Rejected as error:
            problems.append(f"job {job_id}: {error}")
    if left := cashier.undrawn():
        state = "cannot be drawn" if left.lost else "can be claimed later"
        problems.append(f"job {job_id}: {show_amount(left.amount)} {state}: {left.reason}")
    return lines


def _refund(client: ChainClient, job_id: int, problems: list[str]) -> list[dict[str, Any]]:
    """Settle an own job if its time has come, and take what is left of its budget."""
    from sentinel_market.chain.duties import prepare_settlement, settle_job

    if not settle_job(client, job_id):
        problems.append(f"job {job_id}: its refund comes when it is settled; see `sentinel job watch {job_id}`")
        return []
    money = client.escrow.money(job_id)
    if money.claimed < money.paid:  # whoever settled the job may have left in it what convicts cannot keep
        prepare_settlement(client, job_id)
        money = client.escrow.money(job_id)
    due = money.refund - money.refunded
    return [_line(f"refund of job {job_id}", job_id, due, client.escrow.withdraw_refund(job_id))] if due else []


def _end_own_cases(client: ChainClient, account: str) -> None:
    """Bonds and rewards of a complaint or a vote are free only after its case is executed."""
    from sentinel_market.chain.duties import end_case

    for event in client.all_events("ReportFiled"):
        if event.args["reporter"] == account:
            end_case(client, client.court.case(event.args["caseId"]))


def _line(what: str, job_id: int | None, amount: int, receipt: Receipt) -> dict[str, Any]:
    return {"what": what, "job_id": job_id, "amount": str(amount), "tx": receipt.hash}


def _credits(app: App, client: ChainClient, name: str, account: str) -> list[dict[str, Any]]:
    fees = client.vault.stake_of(client.address).credits
    if fees:  # an arbitrator's: the committee knows it by its hot key
        client.vault.transfer_credit(account, fees)
    due = client.vault.stake_of(account).credits
    if due == 0:
        return []
    receipt = app.cold(name).vault.withdraw_credits()  # moves money: the cold key's own business
    return [_line("credits of the vault", None, due, receipt)]
