"""`sentinel network faucet`: request test tokens and gas for an identity."""

from __future__ import annotations

import click

from sentinel_market.cli.common import CommandContext, command
from sentinel_market.utils.amounts import show_amount


@command("faucet", example="sentinel network faucet submitter")
@click.argument("name")
def faucet(context: CommandContext, name: str) -> None:
    """Fund an identity with test tokens and gas. An account gets a fixed amount once a day."""
    from sentinel_market.network.funds import use_faucet

    identity = context.keystore.get(name)
    use_faucet(context.reader, identity)
    wallet = context.reader.token.balance_of(identity.account)
    context.print_result(
        {"account": identity.account, "hot": identity.hot, "wallet": str(wallet)},
        f"{name} has {show_amount(wallet)} in the wallet {identity.account}, and gas for both keys.",
    )
