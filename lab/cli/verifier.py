"""``sentinel-lab verifier``."""

from __future__ import annotations

from typing import Any

import click

from lab.cli.common import local_password, parameters_of
from sentinel_market.cli import verifier as honest
from sentinel_market.cli.common import App, verb


@click.group()
def verifier() -> None:
    """Verifiers that cheat, to try out what protects the others. Local networks only."""


@verb(
    verifier,
    "start",
    example="""
sentinel-lab verifier start victor --attack withheld-pay
sentinel-lab verifier start victor --attack frame --attack-slot 4
""",
)
@parameters_of(honest.start, "name", "job_id", "listen", "public", "device", "appeal")
@click.option("--attack", required=True, help="How it cheats; docs/attacks.md names the ways.")
@click.option("--attack-slot", type=int, default=0, show_default=True, help="Slot of the worker to lie about.")
@click.option("--attack-onset", type=int, default=0, show_default=True, help="First step of the attack.")
def start(app: App, name: str, attack: str, attack_slot: int, attack_onset: int, **given: Any) -> int:
    """As `sentinel verifier start`, by a verifier that cheats."""
    password = local_password(app, name)
    from lab.liars.seats import get_seat
    from verifier.agent import VerifierOptions, main

    seat, options = get_seat(attack, attack_slot, attack_onset), VerifierOptions(name=name, **given)
    return main(app.settings, password, options, app.say, seat)
