"""Run a Hardhat node on loopback: the chain of `sentinel network up --chain hardhat`, of the lab and of the tests.

It mines a block each second, and one at once for each transaction. Its state is only in memory.
"""

import socket
from collections.abc import Sequence
from pathlib import Path

from sentinel_market.network.chain.rpc import FallbackProvider
from sentinel_market.network.testnet.process import HOST, ServerProcess, wait_until_ready
from sentinel_market.network.testnet.tools import ensure_tools, find_node
from sentinel_market.utils.errors import ChainUnavailableError, FatalError
from sentinel_market.utils.settings import environment_without_settings


def start_hardhat_node(port: int, log_file: Path, arguments: Sequence[str] = ()) -> ServerProcess:
    """Run `hardhat node` with more arguments, and wait until it answers at `http://HOST:port`. Raises ConfigError."""
    node = find_node()
    project = ensure_tools()
    hardhat = project / "node_modules" / "hardhat" / "dist" / "src" / "cli.js"
    command = [str(node), str(hardhat), "node", "--hostname", HOST, "--port", str(port), *arguments]
    environment = environment_without_settings() | {"HARDHAT_DISABLE_TELEMETRY": "true"}
    child = ServerProcess(command, log_file=log_file, cwd=project, env=environment)
    return wait_until_ready(child, lambda: _silence_node(port), f"the local chain on port {port}")


def _silence_node(port: int) -> bool:
    """Stop Hardhat from tracing and printing each request, and tell whether it has answered."""
    provider = FallbackProvider([f"http://{HOST}:{port}"], timeout=2, pauses=())
    try:
        provider.request("hardhat_setLoggingEnabled", False)
    except ChainUnavailableError:
        return False
    return True


class Hardhat:
    """A new chain without any funded account. It has the methods of `Anvil`.

    Attributes:
        url: The node's endpoint.
    """

    def __init__(self, *, chain_id: int, log_file: Path) -> None:
        # A wallet must reach the node, so it cannot hide on a port that browsers refuse, as Anvil does.
        # Instead, hardhat.config.js refuses the requests of web pages.
        with socket.create_server((HOST, 0)) as probe:
            self._port: int = probe.getsockname()[1]
        self._chain_id = chain_id
        self._log_file = log_file
        self._child: ServerProcess | None = None
        self.url = f"http://{HOST}:{self._port}"

    def start(self) -> None:
        """Start the node. Raises ConfigError."""
        arguments = ["--network", "unfunded", "--chain-id", str(self._chain_id)]
        self._child = start_hardhat_node(self._port, self._log_file, arguments)

    def tick(self) -> None:
        """Raise FatalError if the node has ended, because its state cannot be brought back."""
        if self._child is None or not self._child.alive():
            raise FatalError(
                f"the Hardhat node has ended, and its chain is lost (its log is {self._log_file}); run the same "
                "command for a new network"
            )

    def set_balance(self, address: str, wei: int) -> None:
        """Set the native token balance of an address."""
        FallbackProvider([self.url]).request("hardhat_setBalance", address, hex(wei))

    def stop(self) -> None:
        """Stop the node, which discards the chain."""
        if self._child is not None:
            self._child.stop()
