"""`sentinel deploy`."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path
from typing import Final

import click

from sentinel_market.amounts import TEST_CURRENCY, parse_amount
from sentinel_market.cli.common import App, parse_address, require_urls, subcommand
from sentinel_market.errors import ConfigError

_MINUTES: Final = click.IntRange(1, 365 * 24 * 60)


@subcommand(
    click.Group(),
    "deploy",
    example="""
    sentinel deploy ops --network testnet.json --rpc $RPC --token test --arbitrator $A --dry-run
    sentinel deploy ops --network main.json --rpc $RPC --token $TOKEN --arbitrator $A --arbitrator $B --arbitrator $C
    """,
    sends=True,
)
@click.argument("name")
@click.option("--network", "file", required=True, type=click.Path(path_type=Path), help="The network file to write.")
@click.option("--rpc", multiple=True, metavar="URL", help="An endpoint of the chain; repeatable. [SENTINEL_RPC]")
@click.option(
    "--token",
    required=True,
    metavar="ADDRESS|test",
    help="The ERC-20 of stake and pay. `test` deploys one that anybody can mint.",
)
@click.option(
    "--arbitrator", "arbitrators", required=True, multiple=True, metavar="NAME|ADDRESS", help="Repeat it for each."
)
@click.option("--threshold", type=int, help="How many arbitrators must sign a ruling. [a majority]")
@click.option(
    "--arbitration-fee",
    default="1",
    show_default=True,
    metavar="AMOUNT",
    help="The fee of a ruling. A report's bond is twice that, and the least stake is four times that.",
)
@click.option("--coordinator", metavar="URL", help="The coordinator to name in the network file.")
@click.option("--fee-account", metavar="NAME|ADDRESS", help="It gets the coordinator's fee. [the account of NAME]")
@click.option(
    "--fee-bps",
    default=200,
    show_default=True,
    type=click.IntRange(0, 10_000),
    help="The coordinator's fee on top of all pay, in hundredths of a percent.",
)
@click.option("--grace-minutes", default=60, show_default=True, type=_MINUTES, help="For a closed job's last records.")
@click.option("--slashable-minutes", default=1440, show_default=True, type=_MINUTES, help="For reports after a claim.")
@click.option("--ruling-minutes", default=1440, show_default=True, type=_MINUTES, help="For the ruling on a case.")
@click.option(
    "--confirmations",
    default=3,
    show_default=True,
    type=click.IntRange(0, 10_000),
    help="A block counts when so many blocks follow it.",
)
def deploy(
    app: App,
    *,
    name: str,
    file: Path,
    rpc: tuple[str, ...],
    token: str,
    arbitrators: tuple[str, ...],
    threshold: int | None,
    arbitration_fee: str,
    coordinator: str | None,
    fee_account: str | None,
    fee_bps: int,
    grace_minutes: int,
    slashable_minutes: int,
    ruling_minutes: int,
    confirmations: int,
) -> None:
    """Deploy the contracts from the account of NAME, and write the network file.

    Nobody can change a deployment afterwards. If the command is interrupted, the same command goes on where it was.
    """
    from sentinel_market.chain.deployer import Parameters, deploy_contracts, read_currency, require_safe_periods

    if file.exists():
        raise ConfigError(f"{file} exists; join that network with `sentinel network join {file}`, or name another file")
    urls = require_urls("--rpc", rpc) or app.settings.rpc
    if not urls:
        raise ConfigError("name a node of the chain with --rpc URL or SENTINEL_RPC")
    require_urls("--coordinator", (coordinator,) if coordinator else ())
    account = app.keystore.get(name).account
    token_address = None if token == "test" else parse_address(token)
    currency = TEST_CURRENCY if token_address is None else read_currency(urls, token_address)
    try:
        fee = parse_amount(arbitration_fee, currency.decimals)
    except ValueError as error:
        raise ConfigError(f"--arbitration-fee: {error}") from None
    parameters = Parameters(
        arbitrators=tuple(map(app.account, arbitrators)),
        arbitrator_threshold=len(arbitrators) // 2 + 1 if threshold is None else threshold,
        arbitration_fee=fee,
        ruling_period=60 * ruling_minutes,
        grace_period=60 * grace_minutes,
        slashable_period=60 * slashable_minutes,
        coordinator=app.account(fee_account or name),
        coordinator_fee_bps=fee_bps,
        currency=currency,
        token=token_address,
    )
    require_safe_periods(parameters)
    network = deploy_contracts(
        urls,
        parameters,
        key=None if app.dry_run else app.keystore.open_cold(name, app.password(name)),
        account=account,
        confirmations=confirmations,
        journal_dir=app.settings.journal_dir,
        plan=app.plan,
    )
    network = replace(network, coordinator=coordinator or None)
    network.save(file)
    digest = hashlib.sha256(file.read_bytes()).hexdigest()
    app.emit(
        {"network_file": file, "digest": digest, "network": network.redacted()},
        f"Deployed on chain {network.chain_id} in block {network.deployed_block}. Others join with\n"
        f"  sentinel network join {file.name} --digest {digest}\n"
        "The file names your RPC endpoint. If that contains an API key, replace it and take the SHA-256 again.",
    )
