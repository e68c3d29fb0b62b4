"""A network whose processes the caller controls, for the demo, the benchmarks and the tests.

It starts a Hardhat node, and runs the code of `sentinel network up --rpc` on it. Then it adds *parties*: a submitter,
verifiers and workers, each with its own home and a funded identity. The submitter is the calling process. The others
are child processes, which the caller can stop, kill and restart.
"""

import signal
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final, Self

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.hosting.bootstrap import OPERATOR
from sentinel_market.network.hosting.folder import NetworkFolder
from sentinel_market.network.hosting.launch import run_network
from sentinel_market.network.hosting.options import TEST_TOKEN
from sentinel_market.network.keys.keystore import Identity, Keystore
from sentinel_market.network.manifest import load_network
from sentinel_market.network.testnet.hardhat import start_hardhat_node
from sentinel_market.network.testnet.process import HOST
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.network.transport.health import find_coordinator_problem
from sentinel_market.protocol.listing import ANY_SUBMITTER
from sentinel_market.utils.amounts import TEST_CURRENCY
from sentinel_market.utils.errors import FatalError
from sentinel_market.utils.settings import PasswordSource, Settings, environment_without_settings
from sentinel_market.utils.startup import with_deterministic_settings
from sentinel_market.utils.supervisor import Supervisor, describe_log
from testbed.forking import ModuleProgram, PreloadedSupervisor
from testbed.local_chain import LocalChain
from testbed.ports import find_free_port

SUBMITTER: Final = "submitter"
COORDINATOR: Final = "coordinator"
PASSWORD: Final = "lab"
"""The password of all keys. It is not secret, because they hold only test tokens."""
WITHOUT_FEES: Final = {"gas_price": "0", "storage_price": "0"}
_WORKER_PROGRAM: Final = ("sentinel_market", "run", "worker")


class LabNetwork:
    """A context manager that starts the chain and the coordinator, and stops all processes at its end.

    Args:
        directory: The operator's home, which no earlier network has used.
        verifiers: How many verifiers get keys and are admitted. `start_verifiers` runs them.
        workers: How many workers will compute at the same time. Each program gets 1/`workers` of the cores.
        funds: The submitter's money, in base units.
        stake: The stake of each worker, in base units. By default it equals `funds`.
        min_pay: The `--min-pay` of workers and verifiers. With None they ask for the usual price of this machine.
        options: Further options of `sentinel network up`, as fields of `ShareOptions`.

    Attributes:
        identities: The identity of each party: `submitter`, `verifier-1` and so on, and the workers.
        network: The manifest, with the URLs of the Hardhat node and of the coordinator.
        url: The coordinator's address. It also serves the web page.
        chain: The test controls of the Hardhat node.
        reader: A client that reads the chain.
    """

    def __init__(
        self,
        directory: Path,
        *,
        verifiers: int = 1,
        workers: int = 1,
        funds: int = 1_000_000 * 10**TEST_CURRENCY.decimals,
        stake: int | None = None,
        min_pay: str | None = "0",
        options: Mapping[str, Any] = WITHOUT_FEES,
    ) -> None:
        self.directory = directory.absolute()
        self.verifier_names = tuple(f"verifier-{number + 1}" for number in range(verifiers))
        self.identities: dict[str, Identity] = {}
        self.funds = funds
        self.stake = funds if stake is None else stake
        self._operator = Settings(
            home=self.directory, network_file=self.directory / "network.json", password=PasswordSource(value=PASSWORD)
        )
        self.folder = NetworkFolder.in_home(self._operator)
        self._num_workers = workers
        self._role_flags = ["--device=cpu", f"--private-for={ANY_SUBMITTER}"]
        if min_pay is not None:
            self._role_flags.append(f"--min-pay={min_pay}")
        self._options = options
        self._killed: set[int] = set()

    def __enter__(self) -> Self:
        with ExitStack() as cleanup:
            self._start(cleanup)
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    @property
    def submitter_settings(self) -> Settings:
        """The settings of the submitter. Its home has one funded identity, and the settings include the password."""
        return self.get_settings(SUBMITTER)

    @property
    def verifier_accounts(self) -> tuple[str, ...]:
        """The verifiers' accounts in the order of their names. A job names one of them, and the others judge."""
        return tuple(self.identities[name].account for name in self.verifier_names)

    def get_settings(self, name: str) -> Settings:
        """Return the settings of a party. It reaches the chain directly, like a member that has its own node."""
        home = self.directory / "homes" / name
        return Settings(home=home, network_file=self.folder.coordinator_file, password=self._operator.password)

    def connect_as_owner(self) -> CoordinatorClient:
        """Return a client that signs as the network's owner, who may read the evidence of a report."""
        return connect_coordinator(self.reader, self.folder.keystore.open_cold(OPERATOR, PASSWORD))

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
        return self.directory / "logs" / f"{name}.log"

    def add_staked_party(self, name: str) -> None:
        """Make an identity with gas, stake and a registered hot key."""
        self._create_identity(name)
        self._fund(name, stake=self.stake)

    def start_verifiers(self) -> None:
        """Run `sentinel run verifier` for each verifier."""
        for name in self.verifier_names:
            command = ["sentinel_market", "run", "verifier", name, *self._role_flags]
            self.start_program(name, command, num_peers=self._num_workers)

    def start_worker(self, name: str, *, options: Sequence[str] = (), program: Sequence[str] = _WORKER_PROGRAM) -> None:
        """Give a new worker keys and stake, and run `python -m PROGRAM NAME OPTIONS`."""
        self.add_staked_party(name)
        self.start_program(name, [*program, name, *self._role_flags, *options], num_peers=self._num_workers)

    def start_program(
        self, name: str, command: Sequence[str], *, num_peers: int = 1, environment: Mapping[str, str] | None = None
    ) -> None:
        """Run `python -m COMMAND` with a party's settings. `ModuleProgram` describes the other arguments."""
        environment = {**self.get_environment(name), **(environment or {})}
        program = ModuleProgram(
            command=command, environment=environment, log=self.get_log_file(name), num_peers=num_peers
        )
        self._parties.start(name, program)

    def start_stranger(self, name: str, command: Sequence[str], *, num_peers: int = 1) -> None:
        """Run `python -m COMMAND` with nothing but a home, so that it needs the join line and makes its own keys."""
        environment = {"SENTINEL_HOME": str(self.get_settings(name).home)}
        program = ModuleProgram(
            command=command, environment=environment, log=self.get_log_file(name), num_peers=num_peers
        )
        self._parties.start(name, program)

    def wait_until_listed(self) -> None:
        """Wait until all parties that were started have measured the machine and are online, as a quote needs."""
        accounts = {self.identities[name].account for name in self._parties.pids()}
        with closing(connect_coordinator(self.reader)) as coordinator:
            while not accounts <= {listing.account for listing in coordinator.get_listings()}:
                self.require_alive()
                time.sleep(0.5)

    def kill(self, name: str) -> None:
        """End a party's process as a crash does, and wait until it is gone. `coordinator` is a name too."""
        self._killed.add(self.pids()[name])
        self._find_supervisor(name).stop(name, signal.SIGKILL)

    def restart(self, name: str) -> None:
        """Run the command of a killed party again. For the coordinator, wait until it answers."""
        self._find_supervisor(name).restart(name)
        while name == COORDINATOR and find_coordinator_problem(self.url):
            self._require_running(self._hosted)
            time.sleep(0.2)

    def exit_code(self, name: str) -> int | None:
        """Return None while a party's process runs. Death by signal N gives -N."""
        return self._find_supervisor(name).exit_code(name)

    def pids(self) -> dict[str, int]:
        """Return the process id of the chain, of the coordinator, and of each party's newest process."""
        return {"chain": self._node.pid} | self._hosted.pids() | self._parties.pids()

    def require_alive(self, *, except_for: Collection[str] = ()) -> None:
        """Raise FatalError, with the end of its log, if a process has failed that nobody killed."""
        if not self._node.alive():
            raise FatalError(f"the chain has stopped. {describe_log(self.get_log_file('chain'))}")
        self._require_running(self._hosted)
        self._require_running(self._parties, except_for=except_for)

    def _require_running(self, supervisor: Supervisor, *, except_for: Collection[str] = ()) -> None:
        for name, pid in supervisor.pids().items():
            if pid in self._killed or name in except_for:
                continue
            exit_code = supervisor.exit_code(name)
            if exit_code not in (None, 0):
                log = describe_log(self.get_log_file(name))
                raise FatalError(f"{name} has stopped with exit code {exit_code}. {log}")

    def _find_supervisor(self, name: str) -> Supervisor:
        return self._parties if name in self._parties.pids() else self._hosted

    def _start(self, cleanup: ExitStack) -> None:
        """Start the chain and the network, and fund the parties. Their fork server loads torch in the meantime."""
        environment = with_deterministic_settings(environment_without_settings())
        environment.setdefault("OMP_WAIT_POLICY", "PASSIVE")  # Waiting threads must not spin on shared cores.
        environment.setdefault("THP_MEM_ALLOC_ENABLE", "1")  # Large tensors then take few page faults.
        environment.setdefault("TORCH_COMPILE_DISABLE", "1")  # Compiling would take longer than the lab's jobs.
        self._parties = PreloadedSupervisor(self.get_log_file("fork-server"), environment, preload="testbed.preload")
        cleanup.callback(self._parties.close)

        rpc_port = find_free_port()
        self._node = cleanup.enter_context(start_hardhat_node(rpc_port, self.get_log_file("chain")))
        rpc = (f"http://{HOST}:{rpc_port}",)
        self.chain = LocalChain(rpc)
        self.chain.give_gas(self.folder.keystore.create(OPERATOR, PASSWORD, light=True).account)
        for name in (SUBMITTER, *self.verifier_names):
            self._create_identity(name)
        options = {"rpc": rpc, "token": TEST_TOKEN, "confirmations": 0, "port": find_free_port(), "min_stake": "1"}
        options |= {"verifier": self.verifier_accounts, **self._options}
        self._hosted = cleanup.enter_context(run_network(self._operator, None, options)).supervisor
        cleanup.callback(self._parties.close)  # The parties must stop before their coordinator and their chain do.

        self.network = load_network(self.folder.coordinator_file)
        self.url = self.network.require_coordinator()
        self.reader = cleanup.enter_context(closing(ChainClient.connect(self.network)))
        self._fund(SUBMITTER, money=self.funds)
        for name in self.verifier_names:
            self._fund(name)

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
                client.vault.add_stake(stake)
            client.vault.set_hot_key(identity.hot, stake)
