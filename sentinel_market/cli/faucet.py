"""`sentinel network faucet`: gets test money and gas for an identity, which is a named pair of keys on this machine."""

from __future__ import annotations

import click

from sentinel_market.cli.common import CommandContext, command
from sentinel_market.utils.amounts import show_amount


@command("faucet", example="sentinel network faucet submitter\nsentinel network faucet alice --amount 500")
@click.argument("name")
@click.option("--amount", help="Amount to request on a local network. Default: 1000.")
def faucet(context: CommandContext, name: str, amount: str | None) -> None:
    """Fund an identity with test tokens and gas. Shared networks limit the amount and the frequency."""
    from sentinel_market.network.funds import request_test_money

    identity = context.keystore.get(name)
    request_test_money(context.reader, identity, amount=None if amount is None else context.parse_amount(amount))
    wallet = context.reader.token.balance_of(identity.account)
    context.print_result(
        {"account": identity.account, "hot": identity.hot, "wallet": str(wallet)},
        f"{name} has {show_amount(wallet)} in the wallet {identity.account}, and gas for both keys.",
    )
