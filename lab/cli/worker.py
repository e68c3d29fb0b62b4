"""`sentinel-lab worker`."""

from functools import partial
from typing import Any
from urllib.parse import urlsplit

import click

from sentinel_market.cli.common import DEVICE_HELP, CommandContext, subcommand
from sentinel_market.cli.roles import parse_role_options, running_participant, shared_options, worker_options
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.settings import is_loopback


@click.group()
def worker() -> None:
    """Workers that cheat, to try out the checks. They run only on a test network on this machine."""


@subcommand(worker, "start", example="sentinel-lab worker start alice --attack flip-gradient", json_flag=False)
@click.argument("name")
@click.option(
    "--attack",
    required=True,
    help="nudge-gradient (by 1 %), flip-gradient, zero-gradient, or flip-activations (not in the last stage).",
)
@click.option("--from-step", type=click.IntRange(1), default=2, show_default=True, help="The first false step.")
@click.option(
    "--once-paid",
    is_flag=True,
    help="Before a round that begins with a false step, wait until the earlier rounds have been paid.",
)
@shared_options
@worker_options
@click.option("--device", default="cpu", show_default=True, help=DEVICE_HELP)
def start(context: CommandContext, name: str, *, attack: str, from_step: int, once_paid: bool, **flags: Any) -> None:
    """Run `sentinel run worker` with a trainer that cheats."""
    if not (context.network.test_token and is_loopback(urlsplit(context.network.require_coordinator()).hostname or "")):
        raise ConfigError("attacks are only for a test network on this machine; start one with `sentinel network up`")
    from lab.attacks.trainers import CHEATING_TRAINERS, make_cheating_trainer, wait_until_paid
    from sentinel_market.cli.membership.roles import measure_job_policy
    from worker.service import WorkerOptions, serve

    if attack not in CHEATING_TRAINERS:
        raise ConfigError(f"there is no attack {attack!r}; choose one of {', '.join(CHEATING_TRAINERS)}")
    options = parse_role_options(context, "worker", **flags)
    with running_participant(context, name, options.devices) as participant:
        policy = measure_job_policy(participant, options)
        before_lie = partial(wait_until_paid, participant) if once_paid else lambda: None
        trainer_class = make_cheating_trainer(attack, from_step, before_lie=before_lie)
        serve(participant, WorkerOptions(job=options.job, slot=options.slot, policy=policy), trainer_class)
