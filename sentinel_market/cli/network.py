"""`sentinel network`: starts, stops and inspects a network, which is a chain with the contracts and a coordinator.

`up` runs a throwaway *local* network (`local/devnet.py`), or with `--share` a lasting one (`local/shared.py`). Others
join a shared network with its *join line*: the coordinator's URL, and a hash that identifies the network.
A *home* is the folder SENTINEL_HOME. It runs at most one network at a time.
"""

from __future__ import annotations

import os
import signal
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import click

from sentinel_market.cli.common import DEVICE_HELP, CommandContext, subcommand
from sentinel_market.cli.faucet import faucet
from sentinel_market.cli.output import format_fields
from sentinel_market.cli.verifiers import verifiers
from sentinel_market.utils.amounts import exact_amount
from sentinel_market.utils.errors import ConfigError

if TYPE_CHECKING:
    from sentinel_market.chain.deployment import Deployment

ARBITRATOR_NAME: Final = "arbitrator"
_PORT: Final = click.IntRange(1, 65_535)
_MINUTES: Final = click.IntRange(1, 365 * 24 * 60)
_FILE: Final = click.Path(exists=True, dir_okay=False)


@click.group()
def network() -> None:
    """Start, stop and inspect a network: a local one with test money, or one that others can join."""


network.add_command(faucet)
network.add_command(verifiers)


@subcommand(
    network,
    "up",
    example="""
    sentinel network up --detach
    sentinel network up --share market.example
    sentinel network up --share market.example --rpc $RPC --token $TOKEN
    """,
)
@click.option("--share", metavar="HOST", help="Let others join, under this name or IP address of this machine.")
@click.option("--port", type=_PORT, help="The port of the coordinator and its page. [8700]")
@click.option("--detach", is_flag=True, help="Return when it is up. Stop it with `sentinel network down`.")
@click.option(
    "--arbitrator",
    multiple=True,
    metavar="NAME|ADDRESS",
    help="An arbitrator instead of the operator's own; repeatable.",
)
@click.option("--rpc-port", type=_PORT, help="Without --share: the port of the chain. [8545]")
@click.option("--chain-only", is_flag=True, help="Without --share: start no coordinator.")
@click.option(
    "--verifier", multiple=True, metavar="NAME|ADDRESS", help="Recommend it instead of the operator's own; repeatable."
)
@click.option(
    "--publisher", multiple=True, metavar="NAME", help="A hub account whose base models members accept; repeatable."
)
@click.option(
    "--slashing-class",
    multiple=True,
    metavar="ID|none",
    help="Slash false steps in this GPU compute class; repeatable. It replaces the list, and changes the join line.",
)
@click.option("--device", help=f"For the operator's verifier and arbitrator. {DEVICE_HELP}")
@click.option("--rpc", multiple=True, metavar="URL", help="Use this EVM chain; repeatable. [SENTINEL_RPC]")
@click.option("--token", metavar="ADDRESS|test", help="The ERC-20 of stake and pay. Anybody can mint `test`.")
@click.option("--tls-certificate", type=_FILE, help="A certificate chain of a public authority (PEM).")
@click.option("--tls-key", type=_FILE, help="Its private key (PEM).")
@click.option("--behind-proxy", is_flag=True, help="Serve plain HTTP on loopback, for a proxy that does TLS.")
@click.option("--database", metavar="URL", help="The coordinator's PostgreSQL database. [SENTINEL_DATABASE]")
@click.option("--blobs", metavar="URL", help="The coordinator's s3://BUCKET/PREFIX. [SENTINEL_BLOBS]")
@click.option(
    "--arbitration-fee",
    metavar="AMOUNT",
    help="The fee for a ruling. The minimum stake is four times that. [0.025; real: 0.25]",
)
@click.option(
    "--fee-bps", type=click.IntRange(0, 10_000), help="Your fee on all pay, in hundredths of a percent. [200]"
)
@click.option("--grace-minutes", type=_MINUTES, help="The time for a closed job's last records. [20; real: 60]")
@click.option("--slashable-minutes", type=_MINUTES, help="The time for reports after a claim. [40; real: 1440]")
@click.option("--ruling-minutes", type=_MINUTES, help="The time for a ruling. [30; real: 1440]")
@click.option(
    "--confirmations", type=click.IntRange(0, 10_000), help="A block counts when so many follow it. [0; with --rpc: 3]"
)
def up(
    context: CommandContext, *, share: str | None, detach: bool, rpc_port: int | None, chain_only: bool, **options: Any
) -> None:
    """Start a network, and run until Ctrl-C.

    Without --share it is a throwaway network on this machine. With --share it has a verifier and an arbitrator, and
    others can join it. The same command brings it back later, with its stakes, its jobs and its options.
    The defaults marked "real" hold with --token ADDRESS.
    """
    # Keep only the options that the user has typed. A shared network takes the others from its last start.
    # Testing `if value` would also drop a typed 0, as in `--fee-bps 0`.
    given = {name: value for name, value in options.items() if value not in (None, ()) and value is not False}
    if share is not None:
        if rpc_port is not None or chain_only:
            raise ConfigError("--rpc-port and --chain-only are for a local network; leave them out with --share")
        _up_shared(context, share, given, detach=detach)
    elif share_only := sorted(given.keys() - {"port", "arbitrator"}):
        raise ConfigError(f"--{share_only[0].replace('_', '-')} is for a shared network; add --share HOST")
    else:
        _up_local(
            context,
            rpc_port=rpc_port or 8545,
            port=given.get("port", 8700),
            arbitrators=options["arbitrator"],
            chain_only=chain_only,
            detach=detach,
        )


def _up_shared(context: CommandContext, host: str, given: dict[str, Any], *, detach: bool) -> None:
    from sentinel_market.local.network_folder import NetworkFolder
    from sentinel_market.local.processes import interruptible
    from sentinel_market.local.share_options import normalize_options
    from sentinel_market.local.shared import share_detached, share_network
    from sentinel_market.utils.logs import start_logging

    given = normalize_options(given, context.settings)
    if detach:
        pid = share_detached(context.settings, host, given)
        _print_join_line(context, NetworkFolder.in_home(context.settings).read_join_line(), pid)
        return
    start_logging()
    with suppress(KeyboardInterrupt), interruptible(), share_network(context.settings, host, given) as shared:
        _print_join_line(context, shared.join_line, os.getpid())
        shared.supervisor.run_forever()
    context.print_note("The network is down. The same command brings it back.")


def _print_join_line(context: CommandContext, join_line: str, pid: int) -> None:
    from sentinel_market.local.devnet import READY_TEXT

    line = f"'{join_line}'" if "[" in join_line else join_line  # Some shells take brackets for a pattern.
    text = (
        f"{READY_TEXT}. Its page is {join_line.partition('#')[0]}/\n\n"
        f"  To earn as a worker:  sentinel join {line}\n"
        f"  To be a verifier:     sentinel join {line} --as verifier\n"
        f"  To train a model:     sentinel tune MODEL DATA --network {line}\n\n"
        f"The logs are in {context.settings.home / 'logs'}. Stop it with `sentinel network down`."
    )
    context.print_result({"join_line": join_line, "network_file": context.settings.network_file, "pid": pid}, text)


def _up_local(
    context: CommandContext, *, rpc_port: int, port: int, arbitrators: tuple[str, ...], chain_only: bool, detach: bool
) -> None:
    """Start a test network on this machine. It runs until it is interrupted, or in the background with `detach`."""
    from sentinel_market.local.devnet import READY_TEXT, run_devnet, start_detached

    if not arbitrators:
        arbitrators = (ARBITRATOR_NAME,)
        if not context.keystore.path(ARBITRATOR_NAME, "cold").exists():
            context.keystore.create(ARBITRATOR_NAME, context.get_password(ARBITRATOR_NAME, new=True), light=True)
    own_names = [name for name in arbitrators if not name.startswith("0x")]
    # The hot key, which signs the rulings, is known only for an arbitrator whose keys are on this machine.
    hot_keys = {
        context.resolve_account(arbitrator): context.keystore.get(arbitrator).hot if arbitrator in own_names else None
        for arbitrator in arbitrators
    }
    page = "" if chain_only else f"Its page is http://127.0.0.1:{port}/. "
    text = f"{READY_TEXT}. {page}Stop it with `sentinel network down`."
    text += "".join(f"\nFor rulings on cases, run `sentinel run arbitrator {name}`." for name in own_names)

    if detach:
        options = [f"--rpc-port={rpc_port}", f"--port={port}", *(f"--arbitrator={name}" for name in arbitrators)]
        if chain_only:
            options.append("--chain-only")
        pid = start_detached(context.settings, options)
        context.print_result(
            {"network_file": context.settings.network_file, "network": context.network.redacted(), "pid": pid}, text
        )
        return
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    with (
        suppress(KeyboardInterrupt),
        run_devnet(context.settings, hot_keys, rpc_port=rpc_port, port=None if chain_only else port) as devnet,
    ):
        context.print_result({"network_file": context.settings.network_file, "network": devnet.network}, text)
        while not stopping.wait(0.5):
            devnet.require_alive()
    context.print_note("The network is down.")


@subcommand(network, "down", example="sentinel network down")
def down(context: CommandContext) -> None:
    """Stop this home's network. A shared one keeps its stakes and jobs, and a local one loses them."""
    from sentinel_market.local.devnet import stop_devnet

    context.print_result({"stopped": stop_devnet(context.settings.home)}, "The network is down.")


@subcommand(network, "status", example="sentinel network status --json")
def status(context: CommandContext) -> None:
    """Show the network in use: its join line, its chain, its coordinator, its arbitrators, fees and periods."""
    from sentinel_market.local.devnet import running_pid
    from sentinel_market.local.network_folder import find_join_line
    from sentinel_market.transport.health import find_coordinator_problem

    chain = context.reader
    url = context.network.coordinator
    problem = "none" if url is None else find_coordinator_problem(url, context.network.certificate)
    block = chain.block_number()
    jobs = chain.market.job_count()
    join_line = find_join_line(context.settings, context.network)
    lines = {
        "join line": join_line or "none: others cannot join",
        "network file": str(context.settings.network_file.resolve()),
        "chain": f"{context.network.chain_id} at {chain.reader.provider.hosts}, block {block}",
        "coordinator": problem or f"{url}, which answers",
        "jobs": str(jobs),
        **_describe_deployment(chain.deployment),
        "slashing on GPUs": ", ".join(context.network.slashing_classes) or "in no compute class",
        **context.network.contracts,
    }
    data = {
        "join_line": join_line,
        "network_file": context.settings.network_file,
        "network": context.network.redacted(),
        "deployment": chain.deployment,
        "block": block,
        "jobs": jobs,
        "coordinator_answers": problem is None,
        "pid": running_pid(context.settings.home),
    }
    context.print_result(data, format_fields(lines))


def _describe_deployment(deployment: Deployment) -> dict[str, str]:
    count = len(deployment.arbitrators)
    return {
        "minimum stake": exact_amount(deployment.min_stake),
        "bond of a report": exact_amount(deployment.bond),
        "coordinator's fee": f"{deployment.coordinator_fee_bps / 100:g} %",
        "grace period": f"{deployment.grace_period / 60:g} min",
        "slashable period": f"{deployment.slashable_period / 60:g} min",
        "ruling period": f"{deployment.ruling_period / 60:g} min",
        "a ruling needs": f"{deployment.arbitrator_threshold} of {count} arbitrators",
        **{f"arbitrator {number}": account for number, account in enumerate(deployment.arbitrators, 1)},
    }
