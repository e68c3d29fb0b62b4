"""A local chain, a coordinator, and funded identities, each in a home of its own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, fields
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final

from sentinel_market.chain.abis import snake
from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.deployer import read_settings
from sentinel_market.chain.local import LocalChain
from sentinel_market.chain.network import Network
from sentinel_market.cli.local.processes import Child, Nursery
from sentinel_market.cli.localnet import running_net
from sentinel_market.config import PasswordSource, Settings
from sentinel_market.domain.quote import QuoteParams
from sentinel_market.keys.keystore import Identity, Keystore
from sentinel_market.wire.http_client import CoordinatorClient

if TYPE_CHECKING:  # it loads torch, which the network does not need to start
    from sentinel_market.client import Client

PASSWORD: Final = "demo"
"""Of keys that only ever hold test money."""


def local_params() -> QuoteParams:
    """The market parameters that a local network will have."""
    values = {snake(name): value for name, value in read_settings("local")["params"].items()}
    return QuoteParams(**{one.name: int(values[one.name]) for one in fields(QuoteParams)})


@dataclass(frozen=True)
class Participant:
    """One identity with its own home folder: no two processes share a file but the network file."""

    name: str
    home: Path
    identity: Identity

    @property
    def account(self) -> str:
        return self.identity.account


@dataclass
class LocalMarket:
    """Chain, coordinator, people. ``close`` ends everything that was started."""

    directory: Path
    rpc_port: int
    coordinator_port: int
    nursery: Nursery
    network: Network = field(init=False)
    people: dict[str, Participant] = field(default_factory=dict)
    _net: ExitStack = field(default_factory=ExitStack)

    def start(self, params: Mapping[str, int] | None = None, panel: Sequence[str] = ()) -> None:
        """Chain up, contracts deployed, coordinator answering. ConfigError names a port in use. ``params``: values of
        the local parameter set that are other than usual. ``panel``: enrolled people who are the arbitrators."""
        members = [self.people[name].identity.hot for name in panel]
        settings = Settings(home=self.directory, network_file=self.network_file)
        running = running_net(
            settings, rpc_port=self.rpc_port, port=self.coordinator_port, params=params, panel=members
        )
        self.net = self._net.enter_context(running)
        self.network = self.net.network
        self.chain = LocalChain(self.network.rpc)
        self.chain.give(self.network, gas=members)
        self.reader = ChainClient.connect(self.network)

    @cached_property
    def coordinator(self) -> CoordinatorClient:
        """Made at first use, because that imports libraries. The demo runs ``start`` in a thread while it imports the
        same ones, and two threads that do so can fail."""
        return self._net.enter_context(CoordinatorClient(str(self.network.coordinator), timeout=30.0))

    @property
    def network_file(self) -> Path:
        return self.directory / "network.json"

    def environment(self, home: Path) -> dict[str, str]:
        return {
            "SENTINEL_HOME": str(home),
            "SENTINEL_NETWORK": str(self.network_file),
            "SENTINEL_PASSWORD": PASSWORD,
        }

    def settings(self, person: Participant) -> Settings:
        return Settings(home=person.home, network_file=self.network_file, password=PasswordSource(value=PASSWORD))

    def close(self) -> None:
        self.nursery.stop()
        self._net.close()

    # ---- people

    def enroll(self, names: Sequence[str]) -> None:
        """Keys for everybody, each in a home of its own."""

        def one(name: str) -> Participant:
            home = self.directory / "homes" / name
            return Participant(name, home, Keystore(home / "keys").create(name, PASSWORD, light=True))

        with ThreadPoolExecutor(4) as pool:
            for person in pool.map(one, names):
                self.people[person.name] = person

    def fund(self, tokens: dict[str, int]) -> None:
        """Gas for every key, test tokens for every account."""
        people = [self.people[name] for name in tokens]
        gas = [address for p in people for address in (p.identity.account, p.identity.hot)]
        self.chain.give(self.network, gas=gas, tokens={self.people[n].account: v for n, v in tokens.items()})

    def client(self, name: str) -> ChainClient:
        """Sends as the cold account."""
        person = self.people[name]
        key = Keystore(person.home / "keys").open_cold(name, PASSWORD)
        return ChainClient.connect(self.network, key=key, journal_dir=self.settings(person).journal_dir)

    def stake(self, deposits: dict[str, int]) -> None:
        """Deposit, register the hot key, and let it lock the whole deposit."""

        def one(item: tuple[str, int]) -> None:
            name, amount = item
            client = self.client(name)
            client.vault.deposit(amount)
            client.vault.register_signer(Keystore(self.people[name].home / "keys").open_hot(name, PASSWORD))
            client.vault.set_limits(amount, amount)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(one, deposits.items()))

    def submitter(self, name: str) -> Client:
        """The client of a participant who posts jobs."""
        from sentinel_market.client import Client

        return self._net.enter_context(closing(Client(name, self.settings(self.people[name]))))

    def start_verb(self, name: str, log: str, arguments: Sequence[str], cheating: Sequence[str] = ()) -> Child:
        """Start a `sentinel` verb in a participant's home, in a process of its own. ``cheating``: the options that
        `sentinel-lab` has besides, for its verb of the same name."""
        environment, program = self.environment(self.people[name].home), "lab" if cheating else "sentinel_market"
        log_file = self.directory / "logs" / f"{log}.log"
        return self.nursery.start(log, [*arguments, *cheating], environment, log_file, program)
