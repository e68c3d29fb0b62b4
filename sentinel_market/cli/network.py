"""`sentinel network`: start, stop and inspect a network. `network/hosting/launch.py` runs it."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import click

from sentinel_market.cli.common import DEFAULT_DEVICE_HELP, CommandContext, combine_options, subcommand
from sentinel_market.cli.coordinator import STORAGE_LIMITS
from sentinel_market.cli.output import format_fields
from sentinel_market.cli.owner import COMMANDS as OWNER_COMMANDS
from sentinel_market.cli.verifiers import verifiers
from sentinel_market.utils.amounts import brief_amount, show_amount
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import exists

if TYPE_CHECKING:
    from sentinel_market.network.chain.deployment import Deployment

_PORT: Final = click.IntRange(1, 65_535)
_MINUTES: Final = click.IntRange(1, 365 * 24 * 60)
_DELETED_TEXT: Final = "The network is down. Its Hardhat chain is deleted, with all stakes and jobs."


@click.group()
def network() -> None:
    """Start, stop, inspect and administer a network."""


for _command in (verifiers, *OWNER_COMMANDS):
    network.add_command(_command)


@subcommand(
    network,
    "up",
    example="""
    sentinel network up --chain hardhat
    sentinel network up --detach
    sentinel network up --share market.example
    sentinel network up --share market.example --rpc $RPC --token test --service
    sentinel network up --share market.example --rpc $RPC --token $TOKEN
    """,
)
@click.option(
    "--chain",
    type=click.Choice(["anvil", "hardhat"]),
    help="The node of the test chain. A network on Hardhat is deleted when it stops. [anvil]",
)
@click.option("--share", metavar="HOST", help="Let others join at this hostname or IP address.")
@click.option("--port", type=_PORT, help="The port of the coordinator and its page. [8700]")
@click.option("--detach", is_flag=True, help="Run in the background until `sentinel network down`.")
@click.option("--service", is_flag=True, help="Write a systemd user unit instead of running now.")
@click.option(
    "--interrupt-jobs",
    is_flag=True,
    help="Start although a new protocol or new numerics stop the running jobs. Not with --service.",
)
@click.option(
    "--verifier",
    multiple=True,
    metavar="NAME|ADDRESS",
    help="Admit this verifier instead of running your own; repeatable.",
)
@click.option(
    "--countersignatures",
    type=click.IntRange(1, 255),
    help="Number of other verifiers that must confirm a report. [1; real: 2]",
)
@click.option(
    "--contact-seconds", type=click.IntRange(1, 3600), help="Drop workers that are unreachable for this long. [60]"
)
@click.option("--gas-price", metavar="AMOUNT", help="Price of a million gas, at which jobs reimburse verifiers. [0.03]")
@click.option("--storage-price", metavar="AMOUNT", help="Storage fee per gigabyte per day. [0.001]")
@click.option(
    "--private-for",
    multiple=True,
    metavar="ADDRESS",
    help="The operator's verifiers serve this submitter with models that are not public; repeatable.",
)
@click.option(
    "--slashing-class",
    multiple=True,
    metavar="ID|none",
    help="Also slash in this GPU or portable class; repeatable. It replaces the list, and changes the join line.",
)
@click.option("--device", help=f"For the operator's verifiers. {DEFAULT_DEVICE_HELP}")
@click.option(
    "--rpc",
    multiple=True,
    metavar="URL",
    help="Node of an EVM chain with Cancun, but not Arbitrum; repeatable. [SENTINEL_RPC]",
)
@click.option(
    "--token",
    metavar="ADDRESS|test",
    help="ERC-20 token for stake and payments, or `test` for one that anyone can mint.",
)
@click.option(
    "--faucet-cap", metavar="AMOUNT", help="Gas that the faucet may give away per day, in the chain's coin. [0.5]"
)
@click.option("--behind-proxy", is_flag=True, help="Serve plain HTTP on loopback, for a proxy that terminates TLS.")
@click.option("--database", metavar="URL", help="The coordinator's PostgreSQL database. [SENTINEL_DATABASE]")
@click.option("--blobs", metavar="URL", help="The coordinator's s3://BUCKET/PREFIX. [SENTINEL_BLOBS]")
@click.option("--relay", metavar="URL", help="The coordinator's Valkey server. [SENTINEL_RELAY]")
@click.option(
    "--store-url",
    metavar="https://HOST[:PORT]|none",
    help="Members download from S3 directly, at this public endpoint. It changes the join line.",
)
@combine_options(
    *(click.option(flag, type=click.IntRange(1), help=f"{text} [{default}]") for flag, default, text in STORAGE_LIMITS)
)
@click.option("--min-stake", metavar="AMOUNT", help="Minimum stake per slot. [0.1; real: 1]")
@click.option(
    "--min-deposit",
    metavar="AMOUNT",
    help="Deposit that a faulty or unpaid worker loses in a drop. It should cover a record's gas. [0.01]",
)
@click.option("--fee-bps", type=click.IntRange(0, 10_000), help="Your fee on all payments, in basis points. [200]")
@click.option(
    "--grace-minutes", type=_MINUTES, help="Time allowed for a closed job's last round records. [20; real: 180]"
)
@click.option(
    "--slashable-minutes",
    type=_MINUTES,
    help="The slashable period. Unbonding stake takes as long. [40; real: 5760]",
)
@click.option(
    "--confirmations",
    type=click.IntRange(0, 10_000),
    help="Confirmations before a block is considered final. [0; with --rpc: 3]",
)
def up(context: CommandContext, *, share: str | None, detach: bool, service: bool, **options: Any) -> None:
    """Start a network, and run until Ctrl-C.

    It has a chain, a coordinator and two admitted verifiers, or four with a real token.
    Without --share, only this machine can reach it.
    The same command brings it back later with its stakes, jobs and options, unless it runs on Hardhat.
    A change of the prices or of --contact-seconds gives it a new join line.
    The defaults marked "real" hold with --token ADDRESS.
    """
    from sentinel_market.cli.membership.systemd import describe_unit, install_network_unit
    from sentinel_market.coordinator.libraries import ensure_page_libraries
    from sentinel_market.network.hosting.folder import NetworkFolder
    from sentinel_market.network.hosting.launch import run_detached, run_network, split_options
    from sentinel_market.network.hosting.options import check_options, normalize_options
    from sentinel_market.utils.interrupts import interruptible
    from sentinel_market.utils.logs import start_logging

    folder = NetworkFolder.in_home(context.settings)
    folder.require_supported_release()
    # Keep only the options that the user has typed. The network takes the others from its last start.
    # Testing `if value` would also drop a typed 0, as in `--fee-bps 0`.
    given = {}
    for name, value in options.items():
        is_unset = value is None or value is False or value == ()
        if not is_unset:
            given[name] = value
    given = normalize_options(given, context.settings, is_shared=share is not None)
    is_temporary = given.get("chain") == "hardhat"
    if service and is_temporary:
        raise ConfigError("--service needs a network that survives a restart; leave out --chain hardhat")
    if service:
        stored = None if exists(folder.temporary_file) else folder.read_options()
        check_options(given, stored, share)
        context.settings.password.read()  # Fail now on a bad password file, or systemd would retry for ever.
        arguments, secrets = split_options(share, given)
        unit = install_network_unit(context.settings, arguments, os.environ, secrets=secrets)
        context.print_result({"unit": unit}, describe_unit(unit))
        return
    context.print_note("Starting the network ...")
    if detach:
        _print_ready(context, run_detached(context.settings, share, given, show_progress=context.print_note))
        return
    start_logging()
    # The coordinator starts only after the contracts are paid for, so what it needs is tried first.
    ensure_page_libraries()
    if "rpc" in given and not exists(folder.coordinator_file):
        _require_usable_storage(given, folder.path)
    with suppress(KeyboardInterrupt), interruptible(), run_network(context.settings, share, given) as running:
        _print_ready(context, os.getpid())
        running.run_forever()
    if is_temporary:
        context.print_note(_DELETED_TEXT)
    else:
        context.print_note("The network is down. The same command brings it back.")


def _require_usable_storage(given: dict[str, Any], directory: Path) -> None:
    """Open the given database, bucket and relay as the coordinator will. Raises ConfigError."""
    if "database" in given:
        from sentinel_market.coordinator.database.engine import DatabaseEngine

        DatabaseEngine(given["database"]).close()
    if "blobs" in given:
        from sentinel_market.coordinator.storage.s3 import S3BlobStore

        S3BlobStore(given["blobs"], directory)
    if "relay" in given:
        from sentinel_market.coordinator.storage.valkey import ValkeyRelayStore

        ValkeyRelayStore(given["relay"], network="", max_bytes=0).close()


def _print_ready(context: CommandContext, pid: int) -> None:
    from sentinel_market.coordinator.wheel import build_wheel
    from sentinel_market.network.hosting.folder import NetworkFolder
    from sentinel_market.network.hosting.home import READY_TEXT
    from sentinel_market.network.manifest import load_network

    folder = NetworkFolder.in_home(context.settings)
    join_line = folder.read_join_line()
    url = join_line.partition("#")[0]
    install_line = build_wheel().release.install_line(url)
    result = {
        "network_file": context.settings.network_file,
        "network": load_network(context.settings.network_file).redacted(),
        "pid": pid,
        "install_line": install_line,
        "join_line": join_line,
    }
    line = f"'{join_line}'" if "[" in join_line else join_line  # Some shells take brackets for a pattern.
    text = (
        f"{READY_TEXT}. Its page is {url}/\n\n"
        "Members install the program in a virtual environment of Python 3.14, and then choose a role:\n"
        f"  {install_line}\n\n"
        f"  To earn as a worker:  sentinel join {line}\n"
        f"  To be a verifier:     sentinel join {line} --as verifier\n"
        f"  To train a model:     sentinel tune MODEL DATA --network {line}\n\n"
        "Admit a verifier with `sentinel network admit ADDRESS`.\n"
    )
    options = folder.read_options()
    public_port = urlsplit(url).port or 443
    if options is not None and options.port != public_port:
        text += f"To let them in, forward port {public_port} to {options.port} on this machine.\n"
    if exists(folder.temporary_file):
        text += "Its chain is a Hardhat node, so all stakes and jobs are deleted when it stops.\n"
    text += f"The logs are in {context.settings.home / 'logs'}. Stop it with `sentinel network down`."
    context.print_result(result, text)


@subcommand(network, "down", example="sentinel network down")
def down(context: CommandContext) -> None:
    """Stop the network. It keeps its stakes and jobs, unless it runs on Hardhat."""
    from sentinel_market.network.hosting.folder import NetworkFolder
    from sentinel_market.network.hosting.home import stop_network

    is_temporary = exists(NetworkFolder.in_home(context.settings).temporary_file)
    pid = stop_network(context.settings.home)
    context.print_result({"stopped": pid}, _DELETED_TEXT if is_temporary else "The network is down.")


@subcommand(network, "faucet", example="sentinel network faucet submitter")
@click.argument("name")
def faucet(context: CommandContext, name: str) -> None:
    """Fund an identity with test tokens and gas. An account gets a fixed amount once a day."""
    from sentinel_market.network.funds import use_faucet

    identity = context.keystore.get(name)
    use_faucet(context.reader, identity)
    wallet = context.reader.token.balance_of(identity.account)
    context.print_result(
        {"account": identity.account, "hot": identity.hot, "wallet": str(wallet)},
        f"{name} has {show_amount(wallet)} in the wallet {identity.account}, and gas for both keys.",
    )


@subcommand(network, "status", example="sentinel network status --json")
def status(context: CommandContext) -> None:
    """Show the current network's join line, chain, coordinator, owner, fees and periods."""
    from sentinel_market.network.hosting.folder import find_join_line
    from sentinel_market.network.hosting.home import running_pid
    from sentinel_market.network.transport.health import find_coordinator_problem

    chain = context.reader
    url = context.network.coordinator
    problem = "none" if url is None else find_coordinator_problem(url, context.network.certificate)
    block = chain.block_number()
    jobs = chain.market.job_count()
    join_line = find_join_line(context.settings, context.network)
    owner = chain.registry.owner()
    pending_owner = chain.registry.pending_owner()
    admitted = chain.registry.list_verifiers()
    slashing_classes = list(context.network.slashing_classes)
    if context.network.test_token:
        slashing_classes.insert(0, "portable")
    lines = {
        "join line": join_line or "none: others cannot join",
        "network file": str(context.settings.network_file.resolve()),
        "chain": f"{context.network.chain_id} at {chain.reader.provider.hosts}, block {block}",
        "coordinator": problem or f"{url}, which answers",
        "jobs": str(jobs),
        "owner": owner if pending_owner is None else f"{owner}, until {pending_owner} accepts the ownership",
        "verifiers": f"{len(admitted)} admitted, and a slash takes {chain.deployment.countersignatures + 1}",
        **_describe_deployment(chain.deployment),
        "contact period": f"{context.network.contact_seconds} s",
        "gas price": f"{brief_amount(context.network.gas_price)} for a million gas",
        "storage price": f"{brief_amount(context.network.storage_price)} for a gigabyte and a day",
        "slashing on GPUs": ", ".join(slashing_classes) or "in no compute class",
        **context.network.contracts,
    }
    data = {
        "join_line": join_line,
        "network_file": context.settings.network_file,
        "network": context.network.redacted(),
        "deployment": chain.deployment,
        "owner": owner,
        "pending_owner": pending_owner,
        "verifiers": admitted,
        "block": block,
        "jobs": jobs,
        "coordinator_answers": problem is None,
        "pid": running_pid(context.settings.home),
    }
    context.print_result(data, format_fields(lines))


def _describe_deployment(deployment: Deployment) -> dict[str, str]:
    return {
        "minimum stake": brief_amount(deployment.min_stake),
        "deposit": brief_amount(deployment.min_deposit),
        "coordinator's fee": f"{deployment.coordinator_fee_bps / 100:g} %",
        "acceptance period": f"{deployment.acceptance_period / 60:g} min",
        "least time in a slot": f"{deployment.min_hold_period} s",
        "grace period": f"{deployment.grace_period / 60:g} min",
        "slashable period": f"{deployment.slashable_period / 60:g} min",
    }
