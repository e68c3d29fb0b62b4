"""The command `sentinel-lab`."""

import os
from typing import Final, NoReturn

import click

from sentinel_market.cli.main import CommandTable, LazyGroup
from sentinel_market.utils.interrupts import repeat_lost_interrupts
from sentinel_market.utils.startup import quick_exit, speed_up_imports
from sentinel_market.utils.version import __version__

COMMANDS: Final[CommandTable] = {
    "demo": ("lab.cli.demo:demo", "Run the whole market on this machine: train, cheat, catch, pay."),
    "demo-run": ("lab.cli.demo:demo_run", "Play an open run on this machine: pledge, train, pull, refund."),
    "real-run": ("lab.cli.demo:real_run", "Train a small English model in an open run, for about an hour."),
    "worker": ("lab.cli.worker:worker", "Run a worker that cheats."),
}


@click.group("sentinel-lab", cls=LazyGroup, sections={"Commands": COMMANDS})
@click.version_option(__version__, prog_name="sentinel-lab")
def cli() -> None:
    """The laboratory of Sentinel Market. Its cheats are only for test networks on this machine."""


def main() -> NoReturn:
    """Run the command line of this process."""
    repeat_lost_interrupts()
    speed_up_imports()
    os.environ.setdefault("TORCH_COMPILE_DISABLE", "1")  # Compiling would take longer than the lab's jobs.
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")  # Waiting threads must not spin on shared cores.
    with quick_exit():
        cli.main()
