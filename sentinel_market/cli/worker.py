"""``sentinel worker``."""

from __future__ import annotations

import click

from sentinel_market.cli.common import DEVICE_HELP, App, verb


@click.group()
def worker() -> None:
    """Workers compute a stage of a job and are paid a microbatch."""


@verb(worker, "start", example="sentinel worker start alice\nsentinel worker start alice --job 1 --slot 4")
@click.argument("name")
@click.option("--job", "job_id", type=int, help="Job to work for; by default the newest one with a vacant slot.")
@click.option("--slot", type=int, help="Slot to claim; by default the emptiest stage's.")
@click.option("--device", default="cpu", show_default=True, help=DEVICE_HELP)
@click.option("--wait", is_flag=True, help="Wait for a slot while others hold them all.")
@click.option(
    "--appeal/--no-appeal",
    default=True,
    show_default=True,
    help="When a quorum convicts this worker, look at the evidence, and appeal if it does not convict here. The bond "
    "is lost if the arbitrators uphold the verdict.",
)
def start(app: App, name: str, job_id: int | None, slot: int | None, device: str, wait: bool, appeal: bool) -> int:
    """Claim a slot (or take up the one that is held) and compute until the job is over or Ctrl-C."""
    app.keystore.get(name)
    _ = app.reader  # the chain is checked before a password is asked for and torch is loaded
    password = app.password(name)
    from worker.agent import WorkerOptions, main

    options = WorkerOptions(name=name, job_id=job_id, slot=slot, wait=wait, appeal=appeal, device=device)
    return main(app.settings, password, options, app.say)
