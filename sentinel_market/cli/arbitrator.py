"""`sentinel arbitrator`."""

from __future__ import annotations

import click

from sentinel_market.cli.common import DEVICE_HELP, App, subcommand
from sentinel_market.cli.programs import running_node


@click.group()
def arbitrator() -> None:
    """Arbitrators recompute the evidence of violation reports. The deployment names them."""


@subcommand(arbitrator, "start", example="sentinel arbitrator start ada", json_flag=False)
@click.argument("name")
@click.option("--device", default="cpu", show_default=True, help=DEVICE_HELP)
def start(app: App, name: str, device: str) -> None:
    """Rule on each open case, and collect the fees."""
    with running_node(app, name, device) as node:
        from sentinel_market.arbitration.arbitrator import serve

        serve(node)
