"""A network whose processes the caller controls, for the demo, the benchmarks and the tests.

It has a Hardhat chain, a coordinator and *parties*: an owner, a submitter, verifiers and workers. Each party has its
own folder (its *home*), and an identity: a funded account, and a hot key that signs its work. The submitter is the
calling process. Each other party runs as a child process, which the caller can stop, kill and restart.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Final, Self

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.hosting.manifest_options import ManifestOptions
from sentinel_market.network.keys.keystore import Identity, Keystore
from sentinel_market.network.testnet.hardhat import start_hardhat_node
from sentinel_market.network.testnet.local_chain import POLL_SECONDS, LocalChain
from sentinel_market.network.testnet.process import HOST, find_free_port
from sentinel_market.network.transport.health import coordinator_answers
from sentinel_market.utils.amounts import TEST_CURRENCY
from sentinel_market.utils.errors import FatalError
from sentinel_market.utils.ports import require_free_port
from sentinel_market.utils.settings import PasswordSource, Settings, environment_without_settings
from sentinel_market.utils.startup import with_deterministic_settings
from sentinel_market.utils.supervisor import Program, Supervisor, describe_log

SUBMITTER: Final = "submitter"
COORDINATOR: Final = "coordinator"
OWNER: Final = "owner"
_WORKER_PROGRAM: Final = ("sentinel_market", "run", "worker")
PASSWORD: Final = "local"
"""The password of all keys. It is not secret, because they hold only test money."""
DEFAULT_FUNDS: Final = 1_000_000 * 10**TEST_CURRENCY.decimals
"""The submitter's money, and the stake of each worker."""
_WITHOUT_FEES: Final = ManifestOptions(gas_price="0", storage_price="0")
_PRELOAD: Final = "lab.harness.preload"
_START_SECONDS: Final = 120.0


class LocalNetwork:
    """A context manager that starts the chain and the coordinator, and stops all processes at its end.

    Parties have names: `owner`, `submitter`, `verifier-1` and so on, and those given to `start_worker`.

    Args:
        directory: A folder that no earlier network has used.
        verifiers: How many verifiers get keys and are admitted. `start_verifiers` runs them.
        workers: How many workers will compute at the same time. They share the cores, and so do the verifiers.
        funds: The submitter's money and the stake of each worker, in base units.
        manifest: The contact period and the prices. By default gas and storage are free.
        min_hold_period: The seconds after a claim in which a worker cannot leave.
        poll_seconds: The time between two polls of the chain by a busy party.
        countersignatures: How many other verifiers must confirm a report.
        owner: The account that admits and removes verifiers. By default it is that of the party `owner`.
        port, rpc_port: The ports of the coordinator and of the chain. By default they are free ones.
        log_dir: The folder of the logs. The default is `directory/logs`.

    Attributes:
        network: The addresses of the chain and the contracts.
        chain: The test controls of the Hardhat node, for example to move its clock.
        reader: A client that reads the chain.
        url: The coordinator's address. It also serves the web page.
        supervisor: The parent of the parties' processes.
    """

    def __init__(
        self,
        directory: Path,
        *,
        verifiers: int = 1,
        workers: int = 1,
        funds: int = DEFAULT_FUNDS,
        manifest: ManifestOptions = _WITHOUT_FEES,
        min_hold_period: int = 1,
        poll_seconds: float = POLL_SECONDS,
        countersignatures: int = 1,
        owner: str | None = None,
        port: int | None = None,
        rpc_port: int | None = None,
        log_dir: Path | None = None,
    ) -> None:
        self.directory = directory.absolute()
        self.verifier_names = tuple(f"verifier-{number + 1}" for number in range(verifiers))
        self.identities: dict[str, Identity] = {}
        self.funds = funds
        self._num_workers = workers
        self._manifest = manifest
        self._min_hold_period = min_hold_period
        self._poll_seconds = poll_seconds
        self._countersignatures = countersignatures
        self._owner = owner
        self._port = port
        self._rpc_port = rpc_port
        self._log_dir = log_dir or self.directory / "logs"
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        try:
            self._start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop all processes, and wait until they are gone. The folder stays."""
        self._cleanup.close()

    @property
    def submitter_settings(self) -> Settings:
        """The settings of the submitter. Its home has one funded identity, and the settings include the password."""
        return self.get_settings(SUBMITTER)

    @property
    def verifier_accounts(self) -> tuple[str, ...]:
        """The verifiers' accounts in ascending order, as the terms of a job list them."""
        return tuple(sorted((self.identities[name].account for name in self.verifier_names), key=str.lower))

    def get_settings(self, name: str) -> Settings:
        """Return the settings with which a party runs."""
        return Settings(
            home=self.directory / "homes" / name,
            network_file=self.directory / "network.json",
            password=PasswordSource(value=PASSWORD),
        )

    def get_environment(self, name: str) -> dict[str, str]:
        """Return the variables that give a command the settings of a party."""
        settings = self.get_settings(name)
        return {
            "SENTINEL_HOME": str(settings.home),
            "SENTINEL_NETWORK": str(settings.network_file),
            "SENTINEL_PASSWORD": PASSWORD,
        }

    def get_log_file(self, name: str) -> Path:
        """Return the file with all output of a party's processes."""
        return self._log_dir / f"{name}.log"

    def start_verifiers(self, *, device: str = "cpu", share_cores: bool = True) -> None:
        """Start all verifiers. Without `share_cores`, each is in the compute class of a worker started by hand."""
        for name in self.verifier_names:
            command = ["sentinel_market", "run", "verifier", name, "--device", device]
            self.start_program(name, command, num_peers=len(self.verifier_names) if share_cores else 1)

    def start_worker(
        self, name: str, *, device: str = "cpu", options: Sequence[str] = (), program: Sequence[str] = _WORKER_PROGRAM
    ) -> None:
        """Give a worker keys and stake if it has none, and run `python -m PROGRAM NAME OPTIONS`."""
        if name not in self.identities:
            self.add_staked_party(name)
        command = [*program, name, "--device", device, *options]
        self.start_program(name, command, num_peers=self._num_workers)

    def add_staked_party(self, name: str) -> None:
        """Make an identity with gas, stake and a registered hot key."""
        self._create_identity(name)
        self._fund(name, stake=self.funds)

    def add_verifier(self, name: str) -> None:
        """Make an identity with gas and a registered hot key, and admit it."""
        self._create_identity(name)
        self._fund(name)
        self.chain.admit(self.network, self.identities[name].account)

    def start_program(
        self, name: str, command: Sequence[str], *, num_peers: int = 1, environment: Mapping[str, str] | None = None
    ) -> None:
        """Run `python -m COMMAND` with a party's settings. `Program` describes the other arguments."""
        environment = {**self.get_environment(name), **(environment or {})}
        program = Program(command=command, environment=environment, log=self.get_log_file(name), num_peers=num_peers)
        self.supervisor.start(name, program)

    def kill(self, name: str) -> None:
        """End a party's process as a crash does, and wait until it is gone. `coordinator` is a name too."""
        self.supervisor.stop(name, signal.SIGKILL)

    def stop(self, name: str) -> None:
        """End a party's process as Ctrl-C does, and wait until it is gone."""
        self.supervisor.stop(name)

    def restart(self, name: str) -> None:
        """Run the command of a killed or stopped party again."""
        self.supervisor.restart(name)

    def pids(self) -> dict[str, int]:
        """Return the process id of the chain, and of each party's newest process."""
        return {"chain": self._node.pid} | self.supervisor.pids()

    def exit_code(self, name: str) -> int | None:
        """Return None while a party's process runs. Death by signal N gives -N."""
        return self.supervisor.exit_code(name)

    def require_alive(self, *, except_for: Collection[str] = ()) -> None:
        """Raise FatalError, with the end of its log, if a process has failed that nobody killed or stopped."""
        self._require_chain()
        self.supervisor.require_alive(except_for=except_for)

    def keep_alive(self) -> None:
        """Restart the parties that have ended. Raises FatalError if the chain has stopped."""
        self._require_chain()
        self.supervisor.restart_ended()

    def _require_chain(self) -> None:
        if not self._node.alive():
            raise FatalError(f"the local chain has stopped. {describe_log(self.get_log_file('chain'))}")

    def _start(self) -> None:
        """Start the chain, deploy the contracts, fund the accounts, and start the coordinator."""
        environment = with_deterministic_settings(environment_without_settings())
        environment.setdefault("OMP_WAIT_POLICY", "PASSIVE")  # Waiting threads must not spin on shared cores.
        environment.setdefault("THP_MEM_ALLOC_ENABLE", "1")  # Large tensors then take few page faults.
        environment.setdefault("TORCH_COMPILE_DISABLE", "1")  # Compiling would take longer than the lab's jobs.
        supervisor = Supervisor(self.get_log_file("fork-server"), environment, preload=_PRELOAD)
        self.supervisor = self._cleanup.enter_context(closing(supervisor))
        rpc_port = self._rpc_port or find_free_port()
        self._node = self._cleanup.enter_context(start_hardhat_node(rpc_port, self.get_log_file("chain")))
        self._cleanup.callback(supervisor.close)  # The parties must stop before their chain does.

        for name in (OWNER, SUBMITTER):
            self._create_identity(name)
        port = self._port or find_free_port()
        require_free_port(HOST, port, name="the coordinator", option="--port")
        self.url = f"http://{HOST}:{port}"
        self.chain = LocalChain([f"http://{HOST}:{rpc_port}"])
        owner = self._owner or self.identities[OWNER].account
        self.chain.give_gas(owner)
        network = self.chain.deploy(
            coordinator=self.url,
            owner=owner,
            countersignatures=self._countersignatures,
            min_hold_period=self._min_hold_period,
        )
        self.network = replace(self._manifest.apply(network), poll_seconds=self._poll_seconds)
        self.network.save(self.submitter_settings.network_file)
        self.reader = self._cleanup.enter_context(closing(ChainClient.connect(self.network)))

        self._fund(SUBMITTER, money=self.funds)
        for name in self.verifier_names:
            self.add_verifier(name)

        storage = self.get_settings(COORDINATOR).home / "storage"
        options = ["--host", HOST, "--port", str(port), "--dir", str(storage)]
        self.start_program(COORDINATOR, ["sentinel_market", "run", "coordinator", *options])
        self._wait_for_coordinator()

    def _create_identity(self, name: str) -> None:
        self.identities[name] = Keystore(self.get_settings(name).keys_dir).create(name, PASSWORD, light=True)

    def _fund(self, name: str, *, money: int = 0, stake: int = 0) -> None:
        """Give a party gas, `money` in its wallet and `stake` in the vault contract, and register its hot key."""
        identity = self.identities[name]
        settings = self.get_settings(name)
        self.chain.fund(self.network, gas=[identity.account, identity.hot], amounts={identity.account: money + stake})
        cold_key = Keystore(settings.keys_dir).open_cold(name, PASSWORD)
        with closing(ChainClient.connect(self.network, key=cold_key, journal_dir=settings.journal_dir)) as client:
            if stake:
                client.vault.deposit(stake)
            client.vault.set_hot_key(identity.hot, stake)

    def _wait_for_coordinator(self) -> None:
        deadline = time.monotonic() + _START_SECONDS
        while time.monotonic() < deadline:
            self.require_alive()
            if coordinator_answers(self.url):
                return
            time.sleep(0.1)
        raise FatalError(f"the local coordinator did not start. {describe_log(self.get_log_file(COORDINATOR))}")
