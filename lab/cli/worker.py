"""`sentinel-lab worker`."""

from __future__ import annotations

from urllib.parse import urlsplit

import click

from sentinel_market.cli.common import DEVICE_HELP, CommandContext, subcommand
from sentinel_market.cli.roles import running_participant
from sentinel_market.train.compute.device import Devices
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
    help="nudge-gradient (by 1 %), flip-gradient, zero-gradient, or scale-activations (not in the last stage). "
    "In GRPO also plant-phrase, other-seed, end-early, best-of-two, or false-reward.",
)
@click.option("--from-step", type=click.IntRange(1), default=2, show_default=True, help="The first false step.")
@click.option("--slot", type=click.IntRange(0), help="Claim only this slot.")
@click.option("--device", default="cpu", show_default=True, help=DEVICE_HELP)
def start(context: CommandContext, name: str, *, attack: str, from_step: int, slot: int | None, device: str) -> None:
    """Run `sentinel run worker` with a trainer that cheats."""
    if not (context.network.test_token and is_loopback(urlsplit(context.network.require_coordinator()).hostname or "")):
        raise ConfigError("attacks are only for a test network on this machine; start one with `sentinel network up`")
    from lab.attacks.trainers import CHEATING_TRAINERS, make_cheating_trainer
    from worker.service import WorkerOptions, serve

    if attack not in CHEATING_TRAINERS:
        raise ConfigError(f"there is no attack {attack!r}; choose one of {', '.join(CHEATING_TRAINERS)}")
    with running_participant(context, name, Devices(device)) as node:
        serve(node, WorkerOptions(slot=slot), trainer_class=make_cheating_trainer(attack, from_step))
