"""Run the network of `sentinel network up`: a chain, a coordinator, and by default the operator's own verifiers.

The chain is either given with `--rpc`, or is a local test chain. The first start deploys the contracts. Later starts
resume from the `NetworkFolder`, but a network on Hardhat is temporary, and each start makes a new one. With a host, the
coordinator has a public port with TLS. Otherwise it serves plain HTTP on loopback.
"""

import logging
import os
import re
import secrets
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn
from urllib.parse import urlsplit

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.plan import TransactionPlan
from sentinel_market.network.hosting.bootstrap import OPERATOR, Bootstrapper
from sentinel_market.network.hosting.certificate import leaf_certificate, make_certificate
from sentinel_market.network.hosting.folder import NetworkFolder
from sentinel_market.network.hosting.home import lock_home, start_detached
from sentinel_market.network.hosting.options import TEST_TOKEN, ShareOptions, public_url, resolve_options, to_arguments
from sentinel_market.network.hosting.preflight import require_capable_nodes
from sentinel_market.network.manifest import TEST_CHAIN_IDS, Network, find_known_genesis, load_network
from sentinel_market.network.retry import WarningLog
from sentinel_market.network.testnet.anvil import Anvil
from sentinel_market.network.testnet.hardhat import Hardhat
from sentinel_market.network.testnet.process import HOST
from sentinel_market.network.testnet.tools import MissingToolError
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.utils.errors import ChainUnavailableError, ConfigError, CoordinatorUnavailableError, SentinelError
from sentinel_market.utils.files import exists, write_atomically
from sentinel_market.utils.logs import rotate_logs
from sentinel_market.utils.ports import port_error, require_free_port
from sentinel_market.utils.settings import PasswordSource, Settings
from sentinel_market.utils.supervisor import Program, Supervisor, read_tail
from sentinel_market.utils.version import COMPATIBILITY_TAG, VERSION_TEXT

log = logging.getLogger(__name__)

_TICK_SECONDS: Final = 0.25
_LOG_TIME: Final = re.compile(r"^[0-9-]{10} [0-9:]{8} ")
_REFILL_SECONDS: Final = 60
_TEST_CHAIN_WEI: Final = 10**27
"""The operator's gas balance on the test chain."""
_TEST_CHAIN_POLL_SECONDS: Final = 1.0
_PORT_SECONDS: Final = 5.0
"""After kill -9, the earlier run's coordinator may keep its port for this long."""
_STORAGE_VARIABLES: Final = ("AWS_", "PG")
"""The prefixes of the variables that hold the coordinator's secrets. No other program gets them."""
_INHERITED_SETTINGS: Final = ("SENTINEL_LOG_FORMAT", "SENTINEL_DEBUG", "SENTINEL_MAX_GAS_PRICE")
"""The only `SENTINEL_*` variables that all programs inherit from the operator."""
_SECRET_OPTIONS: Final = ("rpc", "database", "relay")
"""These URLs may contain passwords, so they never appear in a command line."""
_COORDINATOR_OPTIONS: Final = {
    "blobs",
    "max_account_gb",
    "max_job_gb",
    "max_unaccepted_gb",
    "max_blob_gb",
    "max_relay_gb",
}
"""The coordinator has flags of the same names."""


@dataclass(frozen=True)
class RunningNetwork:
    """A network that is up. `node` is its test chain, or None on an external chain."""

    supervisor: Supervisor
    node: Anvil | Hardhat | None
    log_dir: Path

    def run_forever(self) -> NoReturn:
        """Tick the test chain, restart the programs that exit, and rotate their logs, until Ctrl-C."""
        tasks: list[Callable[[], None]] = [self.supervisor.restart_ended, partial(rotate_logs, self.log_dir)]
        if self.node is not None:
            tasks.append(self.node.tick)
        warnings = {task: WarningLog(log) for task in tasks}
        while True:
            for task in tasks:
                try:
                    task()
                except (ConfigError, ChainUnavailableError, OSError) as error:  # A full disk, for example, may go away.
                    warnings[task].warn(error)
            time.sleep(_TICK_SECONDS)


@contextmanager
def run_network(settings: Settings, host: str | None, given: dict[str, Any]) -> Iterator[RunningNetwork]:
    """Create the home's network if there is none, start it, and stop it at the end.

    Args:
        host: The public host name or address, or None to listen on loopback only.
        given: The fields of `ShareOptions` that the operator has passed this time, and `interrupt_jobs`.
    """
    given = dict(given)
    may_interrupt_jobs = given.pop("interrupt_jobs", False)
    folder = NetworkFolder.in_home(settings)
    log_dir = settings.home / "logs"
    with ExitStack() as stack:
        stack.enter_context(lock_home(settings.home))
        _discard_temporary_network(settings)  # A killed process may have left one behind.
        _require_replaceable(settings)
        stored = folder.read_options()
        options = resolve_options(given, stored)
        if stored is not None:  # Known nodes are not tried again, so that one that is down prevents no restart.
            new_nodes = [url for url in options.rpc if url not in stored.rpc]
            require_capable_nodes(new_nodes, confirmations=options.confirmations)
        url = f"http://{HOST}:{options.port}" if host is None else public_url(host, options)
        address = _listen_address(url, options)
        _wait_for_port(address, options.port)
        if options.chain == "hardhat":
            folder.mark_temporary()
            stack.callback(_discard_temporary_network, settings)
        password = folder.choose_password(settings)
        certificate = _prepare_certificate(folder, options)
        has_tls = host is not None and certificate is not None

        node = None
        if not options.rpc:
            node = _create_node(folder, options, log_dir / "chain.log")
            stack.callback(node.stop)
            try:
                node.start()
            except MissingToolError as error:
                raise ConfigError(f"{error}, or name another chain with --rpc") from None
            log.info("The %s node is at %s.", options.chain.capitalize(), node.url)
        rpc = options.rpc if node is None else (node.url,)
        bootstrapper = Bootstrapper(
            folder, options, rpc=rpc, password=password.read() or "", max_gas_price=settings.max_gas_wei
        )
        if node is not None:
            node.set_balance(bootstrapper.identities[OPERATOR].account, _TEST_CHAIN_WEI)
        network = replace(_deploy_once(folder, options, bootstrapper, pin=certificate), rpc=rpc)
        if not may_interrupt_jobs:
            _require_compatible_jobs(folder, network)
        write_atomically(folder.compatibility_file, COMPATIBILITY_TAG)
        verifiers = bootstrapper.fund_verifiers(network)
        stack.enter_context(_refilling_gas(bootstrapper, network))
        gas_price, storage_price = options.parse_prices(network.currency)
        network = replace(
            network,
            coordinator=url,
            contact_seconds=options.contact_seconds,
            gas_price=gas_price,
            storage_price=storage_price,
            slashing_classes=options.slashing_class,
            store_url=options.store_url,
        )

        scheme = "https" if has_tls else "http"
        own_url = f"{scheme}://{HOST}:{options.port}"
        network.save(folder.coordinator_file)
        network.served_at(own_url).save(folder.member_file)

        supervisor = stack.enter_context(closing(Supervisor(log_dir / "fork-server.log", _base_environment(folder))))

        def start(name: str, words: Sequence[str], variables: Mapping[str, str]) -> None:
            log.info("Starting %s ...", name)
            command = [sys.executable, "-P", "-u", "-m", "sentinel_market", "run", *words]
            program = Program(command=command, log=log_dir / f"{name}.log", environment=variables)
            supervisor.start(name, program)
            stack.callback(supervisor.stop, name)  # The verifiers stop before their coordinator does.

        wait_for = partial(_wait_for_programs, supervisor=supervisor, node=node, log_dir=log_dir)
        with CoordinatorClient(own_url, network.domain, certificate=certificate, timeout=5) as coordinator:
            words = ["coordinator", *_coordinator_arguments(folder, options, address, has_tls=has_tls)]
            start("coordinator", words, _coordinator_variables(folder, options))
            is_online = partial(_is_online, coordinator=coordinator, verifiers=verifiers)
            wait_for(["coordinator"], is_online)
            flags = [f"--private-for={account}" for account in options.private_for]
            if options.device:
                flags += ["--device", options.device]
            for name in verifiers:
                start(name, ["verifier", name, *flags], _password_variables(password))
            wait_for(list(verifiers), is_online)

        write_atomically(folder.options_file, options.model_dump_json(indent=2))
        write_atomically(folder.join_line_file, network.join_line(url) + "\n")
        _replace_symlink(settings.network_file, folder.member_file)
        yield RunningNetwork(supervisor, node, log_dir)


def run_detached(
    settings: Settings, host: str | None, given: dict[str, Any], *, show_progress: Callable[[str], None]
) -> int:
    """Run `run_network` in the background, wait until the network is up, and return the process id."""
    arguments, variables = split_options(host, given)
    password = {"SENTINEL_PASSWORD": settings.password.value, "SENTINEL_PASSWORD_FILE": settings.password.file}
    variables |= {name: str(value) for name, value in password.items() if value}
    return start_detached(settings, arguments, variables, show_progress=show_progress)


def split_options(host: str | None, given: dict[str, Any]) -> tuple[list[str], dict[str, str]]:
    """Return the arguments of `sentinel network up` for these options, and the variables for the secret ones."""
    public = {name: value for name, value in given.items() if name not in _SECRET_OPTIONS}
    variables = {
        "SENTINEL_RPC": ",".join(given.get("rpc", ())),
        "SENTINEL_DATABASE": given.get("database"),
        "SENTINEL_RELAY": given.get("relay"),
    }
    if host is not None:
        public = {"share": host} | public
    arguments = to_arguments(public)
    return arguments, {name: value for name, value in variables.items() if value}


def _wait_for_programs(
    names: Sequence[str],
    is_ready: Callable[[str], bool],
    *,
    supervisor: Supervisor,
    node: Anvil | Hardhat | None,
    log_dir: Path,
) -> None:
    """Poll until each program is ready. Raises ConfigError if a program ends.

    There is no timeout, because machines differ in speed. Each program's newest log line shows what it is doing.
    """
    last_lines = {name: read_tail(log_dir / f"{name}.log", 1) for name in names}
    while last_lines:
        time.sleep(_TICK_SECONDS)
        if node is not None:
            node.tick()
        for name in list(last_lines):
            log_file = log_dir / f"{name}.log"
            has_ended = supervisor.exit_code(name) is not None
            tail = read_tail(log_file, 1)
            if has_ended:
                reason = "".join(tail).removeprefix("Error: ")
                raise ConfigError(f"{name} did not start: {reason} (its log is {log_file})")
            if is_ready(name):
                log.info("%s is ready.", name)
                del last_lines[name]
            elif tail != last_lines[name]:
                log.info("%s: %s", name, _LOG_TIME.sub("", "".join(tail)))
                last_lines[name] = tail


def _listen_address(url: str, options: ShareOptions) -> str:
    if options.behind_proxy or urlsplit(url).hostname in (HOST, "localhost"):
        return HOST
    return "::" if socket.has_dualstack_ipv6() else "0.0.0.0"


def _is_online(name: str, *, coordinator: CoordinatorClient, verifiers: Mapping[str, str]) -> bool:
    """Return whether the coordinator answers, and for a verifier also whether its account is listed there."""
    try:
        listed = {listing.account for listing in coordinator.get_listings() if listing.role == "verifier"}
    except CoordinatorUnavailableError:
        return False
    return name == "coordinator" or verifiers[name] in listed


def _wait_for_port(address: str, port: int) -> None:
    deadline = time.monotonic() + _PORT_SECONDS
    while port_error(address, port) and time.monotonic() < deadline:
        time.sleep(_TICK_SECONDS)
    require_free_port(address, port)


def _prepare_certificate(folder: NetworkFolder, options: ShareOptions) -> str | None:
    """Write the coordinator's TLS file, and return the certificate that it will show."""
    if options.behind_proxy:
        return None
    if not exists(folder.coordinator_file):
        write_atomically(folder.tls_file, make_certificate())
    return leaf_certificate(folder.tls_file.read_bytes())


def _create_node(folder: NetworkFolder, options: ShareOptions, log_file: Path) -> Anvil | Hardhat:
    """Return the test chain: with its saved state if the contracts are deployed, and otherwise a new one."""
    if exists(folder.coordinator_file):
        if not exists(folder.chain_file):
            raise ConfigError(f"the chain's state {folder.chain_file} is missing; restore it from a backup")
        chain_id = load_network(folder.coordinator_file).chain_id
    else:
        folder.chain_file.unlink(missing_ok=True)  # The first start did not get far, so nobody has used that chain.
        # With a random chain id, a signature for one network is invalid on all others.
        chain_id = secrets.choice(TEST_CHAIN_IDS)
    if options.chain == "hardhat":
        return Hardhat(chain_id=chain_id, log_file=log_file)
    return Anvil(folder.chain_file, chain_id=chain_id, log_file=log_file)


def _deploy_once(
    folder: NetworkFolder, options: ShareOptions, bootstrapper: Bootstrapper, *, pin: str | None
) -> Network:
    """Return the folder's network, and deploy it first if there is none.

    Args:
        pin: The certificate that members will pin. None trusts public authorities.
    """
    if exists(folder.coordinator_file):
        stored = load_network(folder.coordinator_file)
        return replace(stored, known_genesis=find_known_genesis(folder.path, stored.chain_id))
    log.info("Deploying the contracts ...")
    plan = TransactionPlan(None)
    network = replace(bootstrapper.deploy(plan), certificate=pin, faucet=options.token == TEST_TOKEN)
    if not options.rpc:
        network = replace(network, poll_seconds=_TEST_CHAIN_POLL_SECONDS, temporary=options.chain == "hardhat")
    # The excluded options may still turn out to be wrong. `run_network` stores them once the programs have started.
    untried = {"database", "blobs", "relay", "device"}
    write_atomically(folder.options_file, options.model_dump_json(indent=2, exclude=untried))
    network.save(folder.coordinator_file)
    plan.acknowledge()
    return network


@contextmanager
def _refilling_gas(bootstrapper: Bootstrapper, network: Network) -> Iterator[None]:
    """Refill the gas now, and then regularly in a thread, so that a slow chain delays no restart of a program."""
    warnings = WarningLog(log)
    done = threading.Event()

    def refill() -> None:
        try:
            bootstrapper.refill_gas(network)
        except (SentinelError, OSError) as error:
            warnings.warn(f"the gas of the faucet or of your verifiers cannot be refilled: {error}")

    def repeat() -> None:
        while not done.wait(_REFILL_SECONDS):
            refill()

    refill()
    threading.Thread(target=repeat, name="refill", daemon=True).start()
    try:
        yield
    finally:
        done.set()


def _coordinator_arguments(folder: NetworkFolder, options: ShareOptions, address: str, *, has_tls: bool) -> list[str]:
    arguments = ["--host", address, "--port", str(options.port), "--dir", str(folder.path / "coordinator")]
    if options.behind_proxy:
        arguments += ["--trusted-proxy", HOST]
    elif has_tls:
        arguments += ["--tls-certificate", str(folder.tls_file), "--tls-key", str(folder.tls_file)]
    return arguments + to_arguments(options.model_dump(include=_COORDINATOR_OPTIONS, exclude_none=True))


def _base_environment(folder: NetworkFolder) -> dict[str, str]:
    """Return the environment that all programs share. It has no secret of ours."""
    inherited = {}
    for name, value in os.environ.items():
        may_be_secret = name.startswith(("SENTINEL_", *_STORAGE_VARIABLES))
        if not may_be_secret or name in _INHERITED_SETTINGS:
            inherited[name] = value
    return inherited | {"SENTINEL_HOME": str(folder.path)}


def _coordinator_variables(folder: NetworkFolder, options: ShareOptions) -> dict[str, str]:
    variables = {name: value for name, value in os.environ.items() if name.startswith(_STORAGE_VARIABLES)}
    variables["SENTINEL_NETWORK"] = str(folder.coordinator_file)
    # These URLs may contain a password, and other users can read a command line.
    if options.database is not None:
        variables["SENTINEL_DATABASE"] = options.database
    if options.relay is not None:
        variables["SENTINEL_RELAY"] = options.relay
    return variables


def _password_variables(password: PasswordSource) -> dict[str, str]:
    if password.value is not None:
        return {"SENTINEL_PASSWORD": password.value}
    return {"SENTINEL_PASSWORD_FILE": str(password.file)}


def _discard_temporary_network(settings: Settings) -> None:
    """Delete the home's own network if it is temporary, so that no command looks for its chain."""
    folder = NetworkFolder.in_home(settings)
    file = settings.network_file
    if exists(folder.temporary_file) and exists(file) and folder.holds(load_network(file)):
        file.unlink()
    folder.discard_if_temporary()


def _require_replaceable(settings: Settings) -> None:
    """Raise ConfigError if the home has joined another network, whose network file this start would replace."""
    file = settings.network_file
    if not exists(file):
        return
    joined = load_network(file)
    if not joined.temporary and not NetworkFolder.in_home(settings).holds(joined):
        raise ConfigError(f"{file} is of another network; choose another SENTINEL_HOME for yours")


def _require_compatible_jobs(folder: NetworkFolder, network: Network) -> None:
    """Raise ConfigError if this start would change the protocol or the numerics under jobs, pools or held pay."""
    file = folder.compatibility_file
    if exists(file) and file.read_text(encoding="utf-8") == COMPATIBILITY_TAG:
        return
    with closing(ChainClient.connect(network)) as chain:
        running = sorted(job.number for job in chain.market.iter_jobs() if not job.is_settled)
        pools = chain.pools.list_newest_pools(chain.pools.pool_count())
    open_pools = sorted(pool.number for pool in pools if pool.state in ("funding", "full", "interrupted"))
    stopped = [
        f"the {kind} {numbers}" for kind, numbers in (("running jobs", running), ("pools", open_pools)) if numbers
    ]
    if stopped:
        raise ConfigError(
            f"version {VERSION_TEXT} would stop {' and '.join(stopped)}, because it changes the protocol or the "
            "numerics; run the earlier version until they have ended and their pay is settled, or add --interrupt-jobs"
        )


def _replace_symlink(link: Path, target: Path) -> None:
    temporary = link.with_name(f".{link.name}.link")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    temporary.replace(link)
