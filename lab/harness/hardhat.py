"""Starts a Hardhat node, the throwaway chain of the lab and the tests.

It mines a block each second, and one at once for each transaction.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from sentinel_market.network.chain.rpc import FallbackProvider
from sentinel_market.network.testnet.process import HOST, ServerProcess, wait_until_ready
from sentinel_market.utils.errors import ChainUnavailableError, ConfigError
from sentinel_market.utils.settings import child_environment


def find_checkout() -> Path:
    """Return the checkout that this package runs from. It contains Node's packages."""
    root = Path(__file__).resolve().parents[2]
    if not (root / "node_modules" / "hardhat").is_dir():
        raise ConfigError(
            f"there is no node_modules/hardhat in {root}; run `make setup` in a checkout: it installs the local chain"
        )
    return root


def start_hardhat_node(port: int, log_file: Path) -> ServerProcess:
    """Start a Hardhat node and wait until it answers at `http://HOST:port`."""
    root = find_checkout()
    node = Path(sys.executable).with_name("node")
    if not node.exists():
        raise ConfigError(f"{node} is missing; run `make setup`, which installs Node into the virtual environment")
    environment = child_environment()
    environment["PATH"] = f"{node.parent}{os.pathsep}{environment.get('PATH', '')}"
    environment["HARDHAT_DISABLE_TELEMETRY"] = "true"
    hardhat = root / "node_modules" / "hardhat" / "dist" / "src" / "cli.js"
    command = [str(node), str(hardhat), "node", "--hostname", HOST, "--port", str(port)]
    child = ServerProcess(command, log_file=log_file, cwd=root, env=environment)
    return wait_until_ready(child, lambda: _silence_node(port), f"the local chain on port {port}")


def _silence_node(port: int) -> bool:
    """Stop Hardhat from tracing and printing each request, and tell whether it has answered."""
    provider = FallbackProvider([f"http://{HOST}:{port}"], timeout=2, pauses=())
    try:
        provider.request("hardhat_setLoggingEnabled", False)
    except ChainUnavailableError:
        return False
    return True
