"""`sentinel fleet`: make staked accounts for workers on rented machines. The logic is in `network/fleet.py`."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from sentinel_market.cli.common import CommandContext, command, yes_option
from sentinel_market.cli.output import format_paragraph
from sentinel_market.cli.prompts import confirm, describe_backup, ensure_identity, use_join_line
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import lock_file
from sentinel_market.utils.text import format_count

if TYPE_CHECKING:  # These are slow to import.
    from sentinel_market.network.fleet import Funding
    from sentinel_market.network.keys import Identity

_FEE_PERCENT: Final = 1
"""The transfers to a worker cost less than this share of the gas that the worker gets."""


@command("fleet", example="sentinel fleet https://market.example:8700#DIGEST --workers 50 --stake 2")
@click.argument("line")
@click.option("--workers", type=click.IntRange(1, 1000), metavar="N", required=True, help="Number of workers.")
@click.option(
    "--stake", metavar="AMOUNT", help="Stake of each worker. Default: 50, or the network's minimum if that is more."
)
@click.option(
    "--key",
    metavar="NAME",
    default="fleet",
    show_default=True,
    help="Identity that pays, which is created if needed. The workers are NAME-1, NAME-2 and so on.",
)
@click.option(
    "--recipient",
    metavar="ADDRESS",
    help="Address that gets all withdrawals. Default: that of the first worker, or the one that pays.",
)
@yes_option
def fleet(
    context: CommandContext, line: str, *, workers: int, stake: str | None, key: str, recipient: str | None, yes: bool
) -> None:
    """Make staked accounts for workers on rented machines, and keep their cold keys here.

    Each worker gets stake, gas, and a file with its SENTINEL_HOT_KEY for `sentinel join`. Rerun the command to
    resume after Ctrl-C or a crash, to add workers, or to refill their gas. No worker is staked twice.
    """
    from sentinel_market.network.connect import connect_coordinator

    context.shows_gas = False
    context.keystore.path(f"{key}-{workers}", "cold")  # This checks the longest name before any key is made.
    use_join_line(context, line)
    wanted_stake = None if stake is None else context.parse_amount(stake)
    with connect_coordinator(context.reader) as coordinator:
        coordinator.require_large_uploads()
    with lock_file(  # Two commands would both send what a worker lacks.
        context.settings.home / "fleet.lock",
        refusal=lambda pid: ConfigError(f"another `sentinel fleet` runs in this home (pid {pid}); let it end first"),
    ):
        _make_fleet(context, key, workers=workers, wanted_stake=wanted_stake, recipient=recipient, yes=yes)


def _make_fleet(
    context: CommandContext, key: str, *, workers: int, wanted_stake: int | None, recipient: str | None, yes: bool
) -> None:
    from sentinel_market.network.fleet import direct_withdrawals, plan_funding
    from sentinel_market.network.funds import missing_stake, require_can_receive, require_funds

    if recipient and context.keystore.has(f"{key}-{workers + 1}"):
        raise ConfigError(f"--recipient would miss {key}-{workers + 1}; raise --workers to the size of the whole fleet")
    chain = context.reader
    payer = ensure_identity(context, key)
    accounts = {worker: chain.vault.get_account(worker.account) for worker in _make_workers(context, payer, workers)}
    earlier_recipients = (account.recipient for account in accounts.values() if account.recipient)
    recipient = context.resolve_account(recipient or next(earlier_recipients, key))

    fundings = {}
    for worker, account in accounts.items():
        if account.banned:
            context.print_note(f"{worker.name} is banned, so it gets nothing.")
        elif account.unbonding:  # A machine's host can unbond the stake too.
            way_out = f"`sentinel stake withdraw {worker.name}` withdraws that stake"
            context.print_note(f"{worker.name} is unbonding, so it gets nothing. {way_out}.")
        else:
            fundings[worker] = plan_funding(chain, worker, wanted_stake)
            if missing_stake(chain, account, wanted_stake) > fundings[worker].added_stake:
                context.print_note(
                    f"{worker.name} was staked before, and keeps its {show_amount(account.stake)}. To add stake, send "
                    f"it money, and run `sentinel stake add {worker.name} AMOUNT`."
                )
    require_can_receive(chain, recipient, keystore=context.keystore)
    money = sum(funding.money for funding in fundings.values())
    gas = sum(sum(funding.gas.values()) for funding in fundings.values())
    fees = gas * _FEE_PERCENT // 100
    try:
        require_funds(chain, payer, money=money, gas=gas + fees, needs_hot_key=False)
    except ConfigError as error:
        raise ConfigError(f"{error}, or choose fewer --workers or a lower --stake") from None

    context.print_note(format_paragraph(_describe_terms(payer, recipient, money=money, gas=gas)))
    if not yes and not confirm(f"Prepare {format_count(len(fundings), 'worker')}?", otherwise="nothing was sent"):
        context.print_result([], "Nothing was sent.")
        return
    for worker in accounts:
        if worker not in fundings:  # A banned or unbonding account still has money to withdraw.
            with closing(context.cold_client(worker.name, password=context.get_password(key))) as worker_chain:
                direct_withdrawals(worker_chain, recipient)
    files = _prepare_workers(context, payer, fundings, recipient=recipient)
    context.print_result(
        [vars(worker) | {"file": file} for worker, file in files.items()],
        "Give each machine a different one of the files. There, run `set -a; . ./FILE`, and then `sentinel join`.\n"
        f"The fleet's money is lost with this home. {describe_backup(context)}",
    )


def _make_workers(context: CommandContext, payer: Identity, count: int) -> list[Identity]:
    """Return the workers' identities, after making the keys that they lack with the payer's password."""
    password = context.get_password(payer.name)
    context.keystore.open_cold(payer.name, password)  # A mistyped password must not encrypt new keys.
    names = [f"{payer.name}-{number}" for number in range(1, count + 1)]
    for name in names:
        if not context.keystore.has(name):
            context.keystore.complete(name, password)
            context.print_note(f"Created the key {name}.")
    return [context.keystore.get(name) for name in names]


def _describe_terms(payer: Identity, recipient: str, *, money: int, gas: int) -> str:
    from sentinel_market.network.chain.plan import format_coin

    return (
        f"{payer.name} sends {show_amount(money)} for stake, and {format_coin(gas)} of the chain's coin for gas. All "
        f"pay and all withdrawn stake go to {recipient}. A machine's host can read its hot key. With that key, the "
        "host can take the gas and get the stake slashed, as faulty hardware can too, but cannot redirect the pay."
    )


def _prepare_workers(
    context: CommandContext, payer: Identity, fundings: dict[Identity, Funding], *, recipient: str
) -> dict[Identity, Path]:
    """Fund one worker after another, and return their files. A file is written last, so its key is ready to work."""
    from sentinel_market.network.fleet import fund_worker, write_environment_file
    from sentinel_market.network.keys.hot_key import HotKey

    password = context.get_password(payer.name)
    payer_chain = context.cold_client(payer.name)
    files = {}
    for worker, funding in fundings.items():
        hot_key = HotKey(worker.account, context.keystore.open_hot(worker.name, password))
        with closing(context.cold_client(worker.name, password=password)) as worker_chain:
            fund_worker(payer_chain, worker_chain, funding, hot_key=worker.hot, recipient=recipient)
            context.plan.acknowledge()
        files[worker] = context.settings.home / "fleet" / f"{worker.name}.env"
        write_environment_file(files[worker], hot_key)
        context.print_note(f"{worker.account} is ready: {files[worker]}")
    return files
