"""`sentinel-lab sim`."""

from __future__ import annotations

from typing import Any

import click

_COUNT = click.IntRange(min=1)


@click.command(epilog="\b\nExample:\n  sentinel-lab sim\n  sentinel-lab sim --attack all --seeds 3")
@click.option("--attack", "names", multiple=True, help="A name, or `all`. The default is the paper's five attacks.")
@click.option(
    "--tensor",
    "kinds",
    multiple=True,
    type=click.Choice(["activation", "input_gradient", "gradient"]),
    help="What the cheats falsify. The default is the activation, and with `--attack all` each in turn.",
)
@click.option("--stages", type=click.IntRange(min=2), default=4, show_default=True, help="Stages of the pipeline.")
@click.option("--replicas", type=_COUNT, default=4, show_default=True, help="Workers in each stage.")
@click.option("--steps", type=_COUNT, default=64, show_default=True, help="Steps for each replica.")
@click.option("--cheat-share", type=float, default=0.25, show_default=True, help="The share of workers that cheat.")
@click.option("--seeds", "num_seeds", type=_COUNT, default=1, show_default=True, help="How often each job is run.")
def sim(names: tuple[str, ...], kinds: tuple[str, ...], num_seeds: int, **shape: Any) -> None:
    """Simulate a job with cheats in one process, and print the detections and the effect on the loss."""
    from lab.harness.tables import print_table
    from lab.sim.simulation import SimulationSetup
    from lab.sim.table import COLUMNS, choose_attacks, measure_attacks

    rows = measure_attacks(SimulationSetup(**shape), choose_attacks(names, kinds), num_seeds)
    print_table(COLUMNS, rows)
