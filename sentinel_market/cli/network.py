"""`sentinel network`."""

from __future__ import annotations

import signal
import threading
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from sentinel_market.amounts import exact_amount
from sentinel_market.cli.common import App, require_urls, subcommand
from sentinel_market.errors import ConfigError

if TYPE_CHECKING:
    from sentinel_market.chain.deployment import Deployment

ARBITRATOR_NAME: Final = "arbitrator"
_PORT: Final = click.IntRange(1, 65_535)


@click.group()
def network() -> None:
    """Start a local network with play money, or join the network of an operator."""


@subcommand(network, "up", example="sentinel network up\nsentinel network up --detach --rpc-port 9545 --port 9700")
@click.option("--rpc-port", default=8545, type=_PORT, show_default=True, help="The port of the chain.")
@click.option("--port", default=8700, type=_PORT, show_default=True, help="The port of the coordinator and its page.")
@click.option(
    "--arbitrator",
    "arbitrators",
    multiple=True,
    metavar="NAME|ADDRESS",
    help=f"An arbitrator; repeat it for each. The default is the identity `{ARBITRATOR_NAME}`, made if needed.",
)
@click.option("--chain-only", is_flag=True, help="Start no coordinator.")
@click.option("--detach", is_flag=True, help="Return when it is up. Stop it with `sentinel network down`.")
def up(app: App, *, rpc_port: int, port: int, arbitrators: tuple[str, ...], chain_only: bool, detach: bool) -> None:
    """Start a local chain and a coordinator, deploy the contracts, and run until Ctrl-C."""
    from sentinel_market.chain.devnet import READY_TEXT, run_devnet, start_detached

    if not arbitrators:
        arbitrators = (ARBITRATOR_NAME,)
        if not app.keystore.path(ARBITRATOR_NAME, "cold").exists():
            app.keystore.create(ARBITRATOR_NAME, app.password(ARBITRATOR_NAME, new=True), light=True)
    hot_keys = {
        app.account(name): None if name.startswith("0x") else app.keystore.get(name).hot for name in arbitrators
    }
    names = [name for name in arbitrators if not name.startswith("0x")]
    text = f"{READY_TEXT}. " + ("" if chain_only else f"Its page is http://127.0.0.1:{port}/. ")
    text += "Stop it with `sentinel network down`."
    text += "".join(f"\nFor rulings on cases, run `sentinel arbitrator start {name}`." for name in names)

    if detach:
        options = [f"--rpc-port={rpc_port}", f"--port={port}", *(f"--arbitrator={name}" for name in arbitrators)]
        pid = start_detached(app.settings, [*options, *(["--chain-only"] if chain_only else [])])
        app.emit({"network_file": app.settings.network_file, "network": app.network.redacted(), "pid": pid}, text)
        return
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    with (
        suppress(KeyboardInterrupt),
        run_devnet(app.settings, hot_keys, rpc_port=rpc_port, port=None if chain_only else port) as devnet,
    ):
        app.emit({"network_file": app.settings.network_file, "network": devnet.network}, text)
        while not stopping.wait(0.5):
            devnet.require_alive()
    app.note("The network is down.")


@subcommand(network, "down", example="sentinel network down")
def down(app: App) -> None:
    """Stop the local network. Its stake and jobs are gone for good, and the keys stay."""
    from sentinel_market.chain.devnet import stop_devnet

    app.emit({"stopped": stop_devnet(app.settings.home)}, "The network is down.")


@subcommand(network, "status", example="sentinel network status --json")
def status(app: App) -> None:
    """Show the network in use: its chain, its coordinator, its arbitrators, fees and periods."""
    from sentinel_market.chain.devnet import running_pid
    from sentinel_market.chain.joining import coordinator_answers, list_networks

    chain, url = app.reader, app.network.coordinator
    answers = url is not None and coordinator_answers(url)
    block, jobs, joined = chain.block_number(), chain.market.job_count(), list_networks(app.settings)
    lines = {
        "network file": str(app.settings.network_file.resolve()),
        "joined networks": ", ".join(joined) or "none",
        "chain": f"{app.network.chain_id} at {chain.reader.provider.hosts}, block {block}",
        "coordinator": f"{url}, which {'answers' if answers else 'DOES NOT ANSWER'}" if url else "none",
        "jobs": str(jobs),
        **_describe_deployment(chain.deployment),
        **app.network.contracts,
    }
    data = {
        "network_file": app.settings.network_file,
        "network": app.network.redacted(),
        "deployment": chain.deployment,
        "block": block,
        "jobs": jobs,
        "coordinator_answers": answers,
        "joined": joined,
        "pid": running_pid(app.settings.home),
    }
    app.emit(data, "\n".join(f"{label:<17} {value}" for label, value in lines.items()))


@subcommand(
    network,
    "join",
    example="sentinel network join testnet.json\nsentinel network join https://ops.example/main.json --digest $SHA256",
)
@click.argument("source", metavar="FILE|URL")
@click.option("--name", help="What to call it here. The default is the name of the file.")
@click.option("--digest", metavar="SHA256", help="Refuse the file unless it has this digest.")
@click.option("--rpc", multiple=True, metavar="URL", help="Your own endpoint in place of the file's; repeatable.")
def join(app: App, *, source: str, name: str | None, digest: str | None, rpc: tuple[str, ...]) -> None:
    """Check and keep a network file. The first network that you join is used from then on.

    Whoever writes the file chooses the contracts that get your stake. So get its digest from the operator by another
    way, and read `sentinel network status` before you deposit.
    """
    from sentinel_market.chain.joining import join_network, use_network

    name = name or Path(source).stem
    joined = join_network(app.settings, source, name=name, digest=digest, rpc=require_urls("--rpc", rpc))
    is_first = app.settings.network_file.parent == app.settings.home and not app.settings.network_file.exists()
    if is_first:
        use_network(app.settings, name)
    next_step = "It is used from now on." if is_first else f"To use it, run `sentinel network use {name}`."
    app.emit(
        {"name": name, "network": joined.redacted(), "used": is_first},
        f"Joined {name}, on chain {joined.chain_id}. {next_step}",
    )


@subcommand(network, "use", example="sentinel network use testnet")
@click.argument("name")
def use(app: App, name: str) -> None:
    """Use a network that you have joined."""
    from sentinel_market.chain.devnet import running_pid
    from sentinel_market.chain.joining import use_network

    if running_pid(app.settings.home) is not None:
        raise ConfigError("the local network is running and in use; stop it first with `sentinel network down`")
    use_network(app.settings, name)
    app.emit({"name": name}, f"{name} is used from now on.")


def _describe_deployment(deployment: Deployment) -> dict[str, str]:
    count = len(deployment.arbitrators)
    return {
        "least stake": exact_amount(deployment.min_stake),
        "bond of a report": exact_amount(deployment.bond),
        "coordinator's fee": f"{deployment.coordinator_fee_bps / 100:g} %",
        "grace period": f"{deployment.grace_period / 60:g} min",
        "slashable period": f"{deployment.slashable_period / 60:g} min",
        "ruling period": f"{deployment.ruling_period / 60:g} min",
        "a ruling needs": f"{deployment.arbitrator_threshold} of {count} arbitrators",
        **{f"arbitrator {number}": account for number, account in enumerate(deployment.arbitrators, 1)},
    }
