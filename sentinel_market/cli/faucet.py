"""`sentinel faucet`."""

from __future__ import annotations

import click

from sentinel_market.amounts import show_amount
from sentinel_market.cli.common import App, subcommand
from sentinel_market.errors import ConfigError


@subcommand(click.Group(), "faucet", example="sentinel faucet alice --amount 500")
@click.argument("name")
@click.option("--amount", default="1000", show_default=True, help="How much TEST the account gets.")
def faucet(app: App, name: str, amount: str) -> None:
    """Give an identity TEST, and gas for both its keys. Only a local network has a faucet."""
    from sentinel_market.chain.local import LocalChain

    base_units, identity = app.amount(amount), app.keystore.get(name)
    if not app.network.local:
        raise ConfigError(f"the network of {app.settings.network_file} is not local, so it has no faucet")
    token = app.reader.token
    gas = [identity.account, identity.hot]
    LocalChain(app.network.rpc).fund(app.network, gas=gas, amounts={identity.account: base_units})
    wallet = token.balance_of(identity.account)
    app.emit(
        {"account": identity.account, "hot": identity.hot, "wallet": str(wallet)},
        f"{name} has {show_amount(wallet)} in the wallet {identity.account}, and gas for both keys.",
    )
