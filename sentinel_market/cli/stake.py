"""`sentinel stake`: add and unbond stake, and withdraw pay. The logic is in `network/chain/staking.py`.

Stake is the collateral that a worker locks in the vault contract. The cold key of the identity NAME sends these
transactions. Its hot key signs the work, and may reserve stake up to a limit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from sentinel_market.cli.common import CommandContext, subcommand
from sentinel_market.cli.output import format_fields
from sentinel_market.cli.status import describe_status, status_to_json
from sentinel_market.utils.amounts import brief_amount
from sentinel_market.utils.errors import ConfigError

if TYPE_CHECKING:  # It is slow to import.
    from sentinel_market.network.chain.client import ChainClient


@click.group()
def stake() -> None:
    """Add, unbond and withdraw stake. Use `sentinel status` to see your balances."""


@subcommand(stake, "add", example="sentinel stake add alice 100\nsentinel stake add alice 0 --limit 20")
@click.argument("name")
@click.argument("amount")
@click.option(
    "--limit", metavar="AMOUNT", help="Maximum stake that the hot key can reserve. Initially, this is all of it."
)
@click.option(
    "--recipient", metavar="ADDRESS", help="Send future withdrawals to this address. Pass your own address to reset it."
)
def add(context: CommandContext, *, name: str, amount: str, limit: str | None, recipient: str | None) -> None:
    """Add stake and register the hot key. With an amount of 0, only register the key.

    The limit is the most that a stolen hot key can put at risk. A limit that covers your whole stake grows as you add
    more. A lower limit stays as you set it.
    """
    from sentinel_market.network.chain.staking import add_stake
    from sentinel_market.network.funds import require_can_receive
    from sentinel_market.protocol.signing import parse_address

    base_units = context.parse_amount(amount)
    hot_key_limit = None if limit is None else context.parse_amount(limit)
    if recipient is not None:
        recipient = parse_address(recipient)
        require_can_receive(context.reader, recipient, keystore=context.keystore)
    chain = context.cold_client(name)
    context.require_fit_to_work(name)
    add_stake(chain, base_units, hot_key=context.keystore.get(name).hot, limit=hot_key_limit)
    if recipient is not None:
        chain.vault.set_recipient(recipient)
    _show_account(context, chain, name)


@subcommand(stake, "unbond", example="sentinel stake unbond alice 40\nsentinel stake unbond alice all")
@click.argument("name")
@click.argument("amount", metavar="AMOUNT|all")
def unbond(context: CommandContext, name: str, amount: str) -> None:
    """Start unbonding unreserved stake, which can be withdrawn after the slashable period.

    It can still be slashed until then. The wait restarts for any stake that is already unbonding. A job keeps
    your stake reserved until your held pay is settled, also after you have left.
    """
    base_units = None if amount == "all" else context.parse_amount(amount)
    chain = context.cold_client(name)
    if base_units is None:
        base_units = chain.vault.get_account(chain.address).free_stake
    if base_units == 0:
        raise ConfigError(f"there is nothing to unbond; `sentinel status {name}` shows what jobs reserve, and why")
    chain.vault.unbond(chain.address, base_units)
    _show_account(context, chain, name)


@subcommand(stake, "withdraw", example="sentinel stake withdraw alice")
@click.argument("name")
def withdraw(context: CommandContext, name: str) -> None:
    """Withdraw your balance, your unbonded stake and the refunds of ended jobs."""
    from sentinel_market.network.chain.staking import withdraw_all_due

    chain = context.cold_client(name)
    withdrawn = withdraw_all_due(chain, chain.address)
    _show_account(context, chain, name, withdrawn=withdrawn)


def _show_account(context: CommandContext, chain: ChainClient, name: str, *, withdrawn: int | None = None) -> None:
    """Print the account. Pass the client that sent the transactions, because another may read an older block."""
    from sentinel_market.cli.membership.status import read_status

    (status,) = read_status(chain, context.settings, [context.keystore.get(name)])
    data = status_to_json(status)
    fields = list(describe_status(status, context.network))
    if withdrawn is not None:
        data["withdrawn"] = str(withdrawn)
        fields.insert(0, ("Withdrawn", brief_amount(withdrawn)))
    context.print_result(data, format_fields(fields))
