"""`sentinel status`: show the funds, stake and jobs of accounts, as `cli/membership/status.py` reads them.

The wallet is an account's own ERC-20 balance, whereas its stake and its balance (pay and refunds) are in the vault.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from sentinel_market.cli.common import CommandContext, command
from sentinel_market.cli.output import format_fields
from sentinel_market.node.machine.hours import local_time
from sentinel_market.utils.amounts import brief_amount, show_amount
from sentinel_market.utils.text import short_address

if TYPE_CHECKING:  # These are slow to import.
    from sentinel_market.cli.membership.control import Program
    from sentinel_market.cli.membership.status import AccountStatus
    from sentinel_market.network.manifest import Network
    from sentinel_market.network.pay import JobPay
    from sentinel_market.protocol.market import Job

_Fields = Iterator[tuple[str, str]]


@command("status", example="sentinel status\nsentinel status alice --json")
@click.argument("name", metavar="[NAME|ADDRESS]", required=False)
def status(context: CommandContext, name: str | None) -> None:
    """Show the money, the stake, the running program and the jobs of an account. That needs no password.

    Without an argument it shows every identity on this machine. The JSON is always a list.
    """
    from sentinel_market.cli.membership.status import read_status
    from sentinel_market.protocol.signing import parse_address

    if name is None:
        statuses = read_status(context.reader, context.settings, context.keystore.identities())
    elif name.startswith("0x"):
        address = parse_address(name)
        statuses = read_status(context.reader, context.settings, [address])
    else:
        key_context, identity = context.get_identity(name)
        statuses = read_status(context.reader, key_context.settings, [identity])
    text = "\n\n".join(format_fields(describe_status(status, context.network)) for status in statuses)
    no_keys = f"There are no keys in {context.keystore.directory}. `sentinel join` and `sentinel tune` make them."
    context.print_result([status_to_json(status) for status in statuses], text or no_keys)


def describe_status(status: AccountStatus, network: Network) -> _Fields:
    """Yield the lines of an account as (label, text) pairs, for `format_fields`."""
    account = f"{status.account} (banned)" if status.vault.banned else status.account
    if status.identity is None:
        yield "Account", account
    else:
        yield "Key", f"{status.identity.name}, {account}"
    yield from _describe_money(status)
    yield from _describe_gas(status, network)
    yield from _describe_work(status)
    if network.coordinator is not None:
        yield "Page", f"{network.coordinator}/#/account/{status.account}"


def status_to_json(status: AccountStatus) -> dict[str, Any]:
    """Return an account for `--json`. Amounts are decimal strings, and jobs are their numbers."""
    identity = status.identity
    vault = status.vault
    program = status.program
    options = None if program is None else program.options
    return {
        "name": None if identity is None else identity.name,
        "account": status.account,
        "hot": None if identity is None else identity.hot,
        "registered_hot_key": vault.hot_key,
        "hot_key_limit": str(vault.hot_key_limit),
        "recipient": vault.recipient,
        "banned": vault.banned,
        "wallet": str(status.wallet),
        "balance": str(vault.balance),
        "stake": str(vault.stake),
        "free_stake": str(vault.free_stake),
        "reserved_stake": str(vault.reserved_stake),
        "reservations": [_reservation_to_json(pay) for pay in status.pay if pay.position.reserved],
        "pay": [_pay_to_json(pay, status) for pay in status.pay if pay.has_steps],
        "unbonding": str(vault.unbonding),
        "unbonding_ends_at": vault.unbonding_ends_at if vault.unbonding else None,
        "is_verifier": status.is_verifier,
        "gas": {address: str(wei) for address, wei in status.gas.items()},
        "low_on_gas": status.low_on_gas,
        "pid": None if program is None else program.pid,
        "state": None if program is None else program.state,
        "display_name": "" if options is None else options.display_name,
        "hours": () if options is None else options.hours,
        "max_mbps": None if options is None else options.max_mbps,
        "working": [job.number for job in status.working],
        "verifying": [job.number for job in status.verifying],
        "submitted": [job.number for job in status.submitted],
        "drops": status.drops and [dict(drop) | {"amount": str(drop.amount)} for drop in status.drops],
    }


def _reservation_to_json(pay: JobPay) -> dict[str, Any]:
    return {
        "job": pay.job.number,
        "slots": _list_slots(pay),
        "amount": str(pay.position.reserved),
        "deposit": str(pay.job.terms.deposit),
    }


def _pay_to_json(pay: JobPay, status: AccountStatus) -> dict[str, Any]:
    wait = pay.explain(status.late_pay)
    return {
        "job": pay.job.number,
        **{state: str(amount) for state, amount in pay.amounts.items()},
        "wait": None if wait is None else wait.text,
        "is_late": wait is not None and wait.is_late,
    }


def describe_program(program: Program) -> str:
    """Describe the run state of a worker or a verifier on this machine."""
    process = "not running on this machine" if program.pid is None else f"running as process {program.pid}"
    if program.state == "pausing":
        return f"{process}; pausing once its current work is finished"
    if program.state == "paused":
        return f"{process}; paused until `sentinel unpause`"
    if program.state == "off hours" and program.options is not None:
        return f"{process}; outside working hours until {program.options.working_hours.next_start(local_time())}"
    return process


def _describe_money(status: AccountStatus) -> _Fields:
    """Yield the balances. They have many digits, because a small job moves less than a cent."""
    vault = status.vault
    yield "Wallet", brief_amount(status.wallet)
    if vault.balance:
        yield "Balance", f"{brief_amount(vault.balance)}, which `sentinel stake withdraw {_name(status)}` pays out"
    for pay in status.pay:
        if pay.has_steps:
            wait = pay.explain(status.late_pay)
            outlook = "" if wait is None else f". {wait.text}"
            yield "Pay", f"job {pay.job.number}: {pay.describe()}{outlook}"
    if vault.recipient is not None:
        yield "Paid to", vault.recipient
    if vault.stake or vault.reserved_stake:
        yield "Stake", f"{brief_amount(vault.stake)}, of which {brief_amount(vault.reserved_stake)} is reserved"
    for pay in status.pay:
        if pay.position.reserved:
            yield "Reserved", _describe_reservation(pay)
    if vault.unbonding:
        yield "Unbonding", _describe_unbonding(status)
    if vault.hot_key is not None:
        yield "Hot key", f"{short_address(vault.hot_key)}, may reserve {show_amount(vault.hot_key_limit)}"


def _describe_reservation(pay: JobPay) -> str:
    from sentinel_market.network.chain.reverts import format_chain_time

    job = pay.job
    amount = brief_amount(pay.position.reserved)
    slots = " and ".join(f"slot {slot}" for slot in _list_slots(pay))
    if slots:
        return f"{amount} for {slots} of job {job.number}; a drop can burn {show_amount(job.terms.deposit)}"
    if pay.position.steps.held:
        text = f"{amount} for job {job.number}, until its held pay is settled"
    else:
        until = format_chain_time(pay.position.reserved_until)
        text = f"{amount} for job {job.number}, until {until} at the latest, because a record or a report may follow"
    may_return = not job.is_closed and not pay.position.slashed
    return f"{text}; returning to this job needs no second stake" if may_return else text


def _list_slots(pay: JobPay) -> list[int]:
    return [lease.id.slot for lease in pay.job.holders.values() if lease.worker == pay.position.worker]


def _describe_unbonding(status: AccountStatus) -> str:
    from sentinel_market.network.chain.reverts import format_chain_time

    amount = brief_amount(status.vault.unbonding)
    ends_at = status.vault.unbonding_ends_at
    if status.time < ends_at:
        return f"{amount}, until {format_chain_time(ends_at)}"
    return f"{amount}, which `sentinel stake withdraw {_name(status)}` pays out now"


def _describe_gas(status: AccountStatus, network: Network) -> _Fields:
    from sentinel_market.network.chain.plan import format_coin

    for address, wei in status.gas.items():
        owner = "the account" if address == status.account else "the hot key"
        text = f"{format_coin(wei)} for {owner}"
        if address not in status.low_on_gas:
            yield "Gas", text
        elif network.faucet:
            yield "Gas", f"{text}. That is LOW: run `sentinel network faucet {_name(status)}`"
        else:
            yield "Gas", f"{text}. That is LOW: send the chain's coin to {address}"


def _describe_work(status: AccountStatus) -> _Fields:

    if status.is_verifier:
        yield "Verifier", "admitted"
    if status.program is not None and status.vault.hot_key is not None:
        yield "Program", describe_program(status.program)
        if status.program.options is not None:
            yield from status.program.options.describe().items()
    for job in status.working:
        rates = " and ".join(map(show_amount, status.hourly_pay[job.number]))
        yield "Training", _describe_job(job) + (f", at {rates} an hour" if rates else "")
    for job in status.verifying:
        yield "Verifying", _describe_job(job)
    for job in status.submitted:
        text = f"{_describe_job(job)}, {brief_amount(job.paid)} of {brief_amount(job.budget)} paid"
        if job.undecided_pay:
            text += f", and {brief_amount(job.undecided_pay)} held or frozen"
        if job.is_over:
            text += f"; `sentinel job close {job.number}` returns the rest"
        yield "Submitted", text
    if status.drops is None:
        yield "Dropped", "unknown, because the coordinator does not answer"
    for drop in status.drops or ():
        when = f"{datetime.fromtimestamp(drop.time).astimezone():%Y-%m-%d %H:%M}"
        reason = drop.reason or "the reason is no longer stored"
        burnt = f", which burnt {show_amount(drop.amount)}" if drop.amount else ""
        yield "Dropped", f"from job {drop.job} on {when}{burnt}: {reason}"


def _describe_job(job: Job) -> str:
    return f"job {job.number}, {job.recorded_steps}/{job.terms.steps} steps recorded"


def _name(status: AccountStatus) -> str:
    return "NAME" if status.identity is None else status.identity.name
