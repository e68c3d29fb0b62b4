"""A real coordinator in a thread of the test's process."""

import secrets
import shutil
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

from sentinel_market.coordinator.history.indexer import Indexer
from sentinel_market.coordinator.server import CoordinatorServer
from sentinel_market.coordinator.settings import CoordinatorSettings, GatewaySettings
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.manifest import Network
from sentinel_market.network.testnet.faucet_key import FAUCET_FILE_NAME, FaucetKey
from sentinel_market.utils.files import write_atomically
from testbed.local_chain import LocalChain


def index_all_blocks(indexer: Indexer) -> None:
    """Index all blocks that exist now. The steps take turns with those of a running coordinator."""
    while not indexer._thread.submit(indexer.step).result():
        pass


def create_faucet_key(network: Network, directory: Path, *, cap: int = 10**22) -> Path:
    """Write the file of a faucet's key that has just been filled, and return its path."""
    faucet_key, path = FaucetKey(secret=secrets.token_hex(32), cap=cap), directory / FAUCET_FILE_NAME
    LocalChain(network.rpc).rpc("hardhat_setBalance", faucet_key.key.address, hex(cap))
    write_atomically(path, faucet_key.to_bytes())
    return path


class RunningCoordinator:
    """A coordinator that starts when it is created. Further keyword arguments are fields of `CoordinatorSettings`."""

    def __init__(
        self,
        network: Network,
        directory: Path,
        *,
        host: str = "127.0.0.1",
        gateway: GatewaySettings | None = None,
        **settings: Any,
    ) -> None:
        self.gateway = gateway or GatewaySettings()
        if network.faucet and self.gateway.faucet_key_file is None:
            self.gateway = replace(self.gateway, faucet_key_file=create_faucet_key(network, directory))
        self.settings = CoordinatorSettings(directory=directory, **settings)
        self._network = network
        self._host = host
        self._running: tuple[ChainClient, CoordinatorServer, threading.Thread] | None = None
        self.port = 0
        self.start()
        self.url = f"{'https' if self.gateway.tls_key else 'http'}://127.0.0.1:{self.port}"

    def start(self) -> None:
        """Start the coordinator on its previous port, unless it is running."""
        if self._running is not None:
            return
        chain = ChainClient.connect(self._network)
        server = CoordinatorServer(chain, self.settings, host=self._host, port=self.port, gateway=self.gateway)
        self.port, self.app = server.port, server.app
        thread = threading.Thread(target=server.serve_until_stopped, name="coordinator", daemon=True)
        thread.start()
        while thread.is_alive() and not server.started:
            thread.join(0.01)
        self._running = (chain, server, thread)

    def stop(self) -> None:
        """Stop it, if it runs. Its storage stays."""
        if self._running is None:
            return
        chain, server, thread = self._running
        self._running = None
        server.should_exit = True
        thread.join()
        chain.close()

    def lose_storage(self) -> None:
        """Delete all that it has stored. If it was running, it starts again."""
        was_running = self._running is not None
        self.stop()
        shutil.rmtree(self.settings.directory)
        if was_running:
            self.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
