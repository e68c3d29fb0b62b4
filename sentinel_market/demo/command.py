"""The verb `sentinel demo`: its options. ``play`` does the work, and is slow to import."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import click

from sentinel_market.cli.common import App, verb
from sentinel_market.cli.local.processes import Nursery, run_folder
from sentinel_market.errors import UserError
from sentinel_market.machine import require_free_port

EXAMPLE = """
sentinel demo
sentinel demo --seed 3
sentinel demo --offline --steps 150 --json
"""


@verb(click.Group(), "demo", example=EXAMPLE)
@click.option("--seed", type=click.IntRange(0, 2**31), default=0, show_default=True, help="Data order, and who fails.")
@click.option("--steps", type=click.IntRange(2, 100_000), help="Optimizer steps; by default 14.")
@click.option("--offline", is_flag=True, help="Download nothing: train a tiny model from random weights.")
@click.option("--compare", is_flag=True, help="Train the tiny model three times: also clean, and without checks.")
@click.option("--honest", is_flag=True, help="No attackers, and nobody is killed.")
@click.option("--rpc-port", type=click.IntRange(1, 65535), default=8545, show_default=True, help="Port of the chain.")
@click.option("--port", type=click.IntRange(1, 65535), default=8700, show_default=True, help="Port of the coordinator.")
@click.option(
    "--out", type=click.Path(path_type=Path, file_okay=False), default=Path("runs"), show_default=True, help="Results."
)
def demo(
    app: App,
    seed: int,
    steps: int | None,
    offline: bool,
    compare: bool,
    honest: bool,
    rpc_port: int,
    port: int,
    out: Path,
) -> None:
    """`sentinel tune` on this machine: a small public model learns our commands, while 2 of its 6 workers cheat.

    In a run of 14 steps or more, a verifier and a worker are killed and started again.
    Exit code 0 only if everything that it claims is true on the chain.
    """
    if compare and honest:
        raise UserError("--compare runs with and without attackers; leave --honest out")
    # Before the fork server starts: it cannot be stopped while it loads.
    require_free_port("127.0.0.1", rpc_port, "the local chain", "--rpc-port")
    require_free_port("127.0.0.1", port, "the coordinator", "--port")
    with run_folder(out) as folder:
        app.note("Starting a network on this machine ...")
        nursery = Nursery()  # it loads its libraries while this process loads the same
        from sentinel_market.cli.local.market import LocalMarket

        market = LocalMarket(folder.absolute(), rpc_port, port, nursery)
        with closing(market), ThreadPoolExecutor(1) as thread:
            started = thread.submit(market.start)  # this mostly waits for other processes
            from sentinel_market.demo.play import play

            started.result()
            play(app, market, folder, seed, steps or 0, offline=offline or compare, honest=honest, compare=compare)
