"""``sentinel-lab demo``."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import click

from lab.cli.common import parameters_of
from sentinel_market.cli.common import App, table, verb
from sentinel_market.cli.local.processes import run_folder
from sentinel_market.demo import command
from sentinel_market.errors import UserError


@verb(
    click.Group(),
    "demo",
    example="sentinel-lab demo --scenario list\nsentinel-lab demo --scenario silent-arbitrator",
)
@click.option("--scenario", metavar="NAME", required=True, help="What to play; `list` names them all.")
@parameters_of(command.demo, "seed", "rpc_port", "port", "out")
def demo(app: App, scenario: str, seed: int, rpc_port: int, port: int, out: Path) -> int:
    """A small market on this machine, in which something goes wrong: who lies, who appeals, who is gone.

    Exit code 0 only if everything that it claims is true on the chain.
    """
    from lab.scenarios import scenarios

    found = scenarios()
    if scenario == "list":
        rows = [(one.name, one.summary) for one in found.values()]
        app.emit(
            [{"name": name, "summary": summary} for name, summary in rows], table(("SCENARIO", "WHAT HAPPENS"), rows)
        )
        return 0
    if scenario not in found:
        raise UserError(f"there is no scenario {scenario!r}; there are {', '.join(found)}")
    from lab.demo.play import play

    chosen = found[scenario]
    with run_folder(out) as directory:
        return play(app, replace(chosen, settings=replace(chosen.settings, seed=seed)), directory, rpc_port, port)
