"""`sentinel run`: the long-running programs of a network, which are worker, verifier, arbitrator and coordinator.

NAME is an identity, a pair of keys on this machine. Each command with a NAME opens a `Participant` (the signing key and
the connections to the chain and the coordinator), and passes it to the program's main loop.
"""

from __future__ import annotations

from typing import Any, Literal

import click

from sentinel_market.cli.common import DEVICE_HELP, CommandContext, subcommand
from sentinel_market.cli.coordinator import coordinator
from sentinel_market.cli.roles import parse_role_options, running_participant, shared_options, worker_options
from sentinel_market.config.device import Devices

_device_option = click.option("--device", default="cpu", show_default=True, help=DEVICE_HELP)


@click.group()
def run() -> None:
    """Run one program of a network until Ctrl-C.

    A worker or a verifier needs an identity that has stake. `sentinel join` makes one and then runs the program.
    """


run.add_command(coordinator)


@subcommand(
    run,
    "worker",
    example="sentinel run worker alice\nsentinel run worker alice --min-pay 0.5 --max-stake 20",
    json_flag=False,
)
@click.argument("name")
@shared_options
@worker_options
@_device_option
def worker(context: CommandContext, name: str, **flags: Any) -> None:
    """Train for one job after another, and collect the pay.

    Ctrl-C hands in the finished steps and leaves the slot. After a crash, the same command resumes in the same slot.
    """
    _serve(context, name, "worker", flags)


@subcommand(run, "verifier", example="sentinel run verifier victor", json_flag=False)
@click.argument("name")
@shared_options
@_device_option
def verifier(context: CommandContext, name: str, **flags: Any) -> None:
    """Verify every job that names this account and pays its price, and collect the pay.

    After Ctrl-C or a crash, the same command resumes from each job's newest round record.
    """
    _serve(context, name, "verifier", flags)


def _serve(context: CommandContext, name: str, role: Literal["worker", "verifier"], flags: dict[str, Any]) -> None:
    from sentinel_market.membership.roles import measure_job_policy, serve_role

    options = parse_role_options(context, role, **flags)
    with running_participant(context, name, options.devices) as participant:
        serve_role(participant, options, measure_job_policy(participant, options))


@subcommand(run, "arbitrator", example="sentinel run arbitrator ada", json_flag=False)
@click.argument("name")
@_device_option
def arbitrator(context: CommandContext, name: str, device: str) -> None:
    """Replay the evidence of each open case in this machine's compute classes, rule on it, and collect the fees.

    The account must be one of the arbitrators that were named when the contracts were deployed.
    """
    with running_participant(context, name, Devices(device)) as participant:
        from sentinel_market.arbitration.arbitrator import serve

        serve(participant)
