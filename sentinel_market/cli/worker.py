"""`sentinel worker`."""

from __future__ import annotations

import click

from sentinel_market.cli.common import DEVICE_HELP, App, subcommand
from sentinel_market.cli.programs import running_node


@click.group()
def worker() -> None:
    """Workers train, and are paid for each step."""


@subcommand(
    worker,
    "start",
    example="sentinel worker start alice\nsentinel worker start alice --min-price 0.01",
    json_flag=False,
)
@click.argument("name")
@click.option("--job", type=click.IntRange(min=1), help="Work only for the job with this number.")
@click.option("--slot", type=click.IntRange(min=0), help="Claim only this slot.")
@click.option("--min-price", default="0", show_default=True, help="Claim a slot only when a step pays this much.")
@click.option("--device", default="cpu", show_default=True, help=DEVICE_HELP)
def start(app: App, name: str, *, job: int | None, slot: int | None, min_price: str, device: str) -> None:
    """Work for one job after another, and collect the pay.

    Ctrl-C hands in the finished steps and leaves the slot. After a crash, the same command goes on in the same slot.
    """
    price = app.amount(min_price)
    with running_node(app, name, device) as node:
        from worker.service import WorkerOptions, serve

        serve(node, WorkerOptions(job=job, slot=slot, min_price=price))
