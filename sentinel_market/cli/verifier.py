"""`sentinel verifier`."""

from __future__ import annotations

import click

from sentinel_market.cli.common import DEVICE_HELP, App, subcommand
from sentinel_market.cli.programs import running_node


@click.group()
def verifier() -> None:
    """Verifiers check the workers' steps, and sign the records that pay them."""


@subcommand(verifier, "start", example="sentinel verifier start victor", json_flag=False)
@click.argument("name")
@click.option("--min-price", default="0", show_default=True, help="Pass over jobs that pay less for a step.")
@click.option("--device", default="cpu", show_default=True, help=DEVICE_HELP)
def start(app: App, name: str, *, min_price: str, device: str) -> None:
    """Verify every job that names this account, and collect the pay.

    After Ctrl-C or a crash, the same command goes on from each job's newest record.
    """
    price = app.amount(min_price)
    with running_node(app, name, device) as node:
        from verifier.service import serve

        serve(node, min_price=price)
