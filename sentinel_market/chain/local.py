"""A throwaway chain on this machine: a Hardhat node, our contracts, play money.

Nothing here is meant for a public network, and everything refuses one: ``is_local`` asks the node itself.
"""

from __future__ import annotations

import dataclasses
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import Any, Final

from sentinel_market.chain import guard
from sentinel_market.chain.abis import function
from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.deployer import Choices, Deployer, read_settings
from sentinel_market.chain.eip712 import keccak256
from sentinel_market.chain.manifest import Manifest
from sentinel_market.chain.network import Network
from sentinel_market.chain.rpc import FallbackProvider
from sentinel_market.chain.signing import HotKey, checksum_address
from sentinel_market.domain.amounts import TOKEN_DECIMALS
from sentinel_market.errors import ChainMismatch, ChainUnavailable, ConfigError
from sentinel_market.machine import require_free_port, why_taken

HOST: Final = "127.0.0.1"
CHAIN_ID: Final = 31337
DEFAULT_PORT: Final = 8545
READY_SECONDS: Final = 60.0
GAS_GIFT_WEI: Final = 10 * 10**18
_TREASURY, _FAUCET = 18, 19
_PANEL: Final = (15, 16, 17)
"""Numbers of Hardhat's unlocked accounts."""


class Child:
    """A child process with its own group that ends with this process, its output in a log file."""

    def __init__(
        self,
        command: Sequence[str],
        *,
        log_file: Path,
        cwd: Path | None = None,
        env: Mapping[str, str] | None = None,
    ) -> None:
        log_file.parent.mkdir(parents=True, exist_ok=True)
        self.log_file = log_file
        with log_file.open("ab") as out:
            self.process = subprocess.Popen(
                [sys.executable, "-I", guard.__file__, *command],
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=subprocess.STDOUT,
                cwd=cwd,
                env=None if env is None else dict(env),
                start_new_session=True,
            )

    @property
    def pid(self) -> int:
        """Process id of the guard; SIGTERM to it ends the command and all that it started."""
        return self.process.pid

    def alive(self) -> bool:
        """Whether it still runs."""
        return self.process.poll() is None

    def tail(self, lines: int = 5) -> str:
        """The end of its output, for error messages."""
        text = self.log_file.read_text(encoding="utf-8", errors="replace").replace("\0", "")
        return "\n".join([line for line in text.splitlines() if line.strip()][-lines:])

    def stop(self) -> None:
        """End it and its group; returns when it is gone."""
        if self.process.stdin is not None:
            self.process.stdin.close()
        try:
            # Long after that, for a busy machine: without its guard, the command would live on.
            self.process.wait(guard.GRACE_SECONDS + 60)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()

    def __enter__(self) -> Child:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()


def project_root() -> Path:
    """Where Node's packages are: the checkout that this package runs from."""
    root = Path(__file__).resolve().parents[2]
    if not (root / "node_modules" / "hardhat").is_dir():
        raise ConfigError(
            f"there is no node_modules/hardhat in {root}; run `make setup` in a checkout: it installs the local chain"
        )
    return root


def free_port() -> int:
    """A port that is free right now. It is none of those that the system gives to whoever asks for any, so it is free
    still when the program that is to listen there has started."""
    while why_taken(HOST, port := 20_000 + secrets.randbelow(12_000)):
        pass
    return port


def start_node(port: int, log_file: Path) -> Child:
    """Start a Hardhat node and wait until it answers."""
    require_free_port(HOST, port, "the local chain", "--rpc-port")
    root = project_root()
    node = Path(sys.executable).with_name("node")
    if not node.exists():
        raise ConfigError(f"{node} is missing; run `make setup`, which installs Node into the virtual environment")
    environment = {**os.environ, "PATH": f"{node.parent}{os.pathsep}{os.environ.get('PATH', '')}"}
    environment["HARDHAT_DISABLE_TELEMETRY"] = "true"
    child = Child(
        [
            str(node),
            str(root / "node_modules" / "hardhat" / "dist" / "src" / "cli.js"),
            "node",
            "--hostname",
            HOST,
            "--port",
            str(port),
        ],
        log_file=log_file,
        cwd=root,
        env=environment,
    )
    return when_ready(child, lambda: _answers(port), f"the local chain on port {port}")


def when_ready(child: Child, ready: Callable[[], bool], what: str) -> Child:
    """The child once it is ready. Where it dies or stays silent it is stopped, and ConfigError has the end of its
    output."""
    deadline = time.monotonic() + READY_SECONDS
    try:
        while not ready():
            if not child.alive():
                raise ConfigError(f"{what} did not start: {child.tail()}")
            if time.monotonic() > deadline:
                raise ConfigError(f"{what} was not ready in {READY_SECONDS:.0f} s: {child.tail()}")
            time.sleep(0.05)
    except BaseException:
        child.stop()
        raise
    return child


def _answers(port: int) -> bool:
    provider = FallbackProvider([f"http://{HOST}:{port}"], timeout=2, pauses=())
    try:
        # Hardhat would trace and print each request.
        return provider.ask("hardhat_setLoggingEnabled", False) is not None
    except ChainUnavailable:
        return False


def is_local(provider: FallbackProvider) -> bool:
    """Whether the node is a Hardhat one: it has accounts that anybody may use."""
    return "hardhat" in str(provider.ask("web3_clientVersion")).lower()


def _require_local(provider: FallbackProvider) -> None:
    if not is_local(provider):
        raise ChainMismatch(
            f"{provider.hosts} is no local test chain: play money and test contracts stay off public networks"
        )


class LocalChain:
    """The unlocked side of a local node: deploying, giving, and (in tests) moving time."""

    def __init__(self, urls: Sequence[str]) -> None:
        self.provider = FallbackProvider(urls)
        _require_local(self.provider)
        raw = [bytes.fromhex(account[2:]) for account in self.provider.ask("eth_accounts")]
        self.accounts = [checksum_address(account) for account in raw]

    def rpc(self, method: str, *params: Any) -> Any:
        """One raw request."""
        return self.provider.ask(method, *params)

    def send(self, sender: int, **fields: Any) -> str:
        """Send from an unlocked account; returns the hash."""
        return str(self.rpc("eth_sendTransaction", {"from": self.accounts[sender], **fields}))

    def receipts(self, hashes: Sequence[str], seconds: float = 30.0) -> list[dict[str, Any]]:
        """Receipts of transactions that must all succeed."""
        deadline = time.monotonic() + seconds
        found = []
        for tx_hash in hashes:
            while (receipt := self.rpc("eth_getTransactionReceipt", tx_hash)) is None:
                if time.monotonic() > deadline:
                    raise ChainUnavailable(f"transaction {tx_hash} was not mined in {seconds:.0f} s")
                time.sleep(0.02)
            if receipt["status"] != "0x1":
                raise ChainMismatch(f"transaction {tx_hash} failed on the local chain")
            found.append(receipt)
        return found

    def deploy(
        self,
        *,
        coordinator: str | None = None,
        params: Mapping[str, int | str] | None = None,
        panel: Sequence[str] | None = None,
        decimals: int = TOKEN_DECIMALS,
    ) -> Network:
        """Deploy all contracts with the local parameter set (``params`` overrides parts of it). ``panel``: the members
        of the arbitration committee, of whom a majority decides; three of the node's unlocked accounts if None.
        ``decimals``: of the token."""
        governor = local_governor()
        self.receipts([self.send(_FAUCET, to=governor.address, value=hex(GAS_GIFT_WEI))])
        chain_id = int(self.rpc("eth_chainId"), 16)
        empty = Network(rpc=self.provider.urls, manifest=Manifest(chain_id=chain_id, contracts={}), local=True)
        settings = read_settings("local", {"params": dict(params or {})}, decimals)
        settings["notice"] = max(settings["notice"], int(settings["params"]["unbonding"]))
        choices = Choices(
            governor=governor.address,
            guardian=governor.address,
            treasury=self.accounts[_TREASURY],
            panel=tuple(panel or [self.accounts[number] for number in _PANEL]),
            settings=settings,
            decimals=decimals,
        )
        client = ChainClient(empty, key=governor, provider=self.provider)
        return dataclasses.replace(empty, manifest=Deployer(client, choices).run(), coordinator=coordinator)

    def give(self, network: Network, *, gas: Sequence[str] = (), tokens: Mapping[str, int] | None = None) -> None:
        """Give gas coins to ``gas`` and mint test tokens; everything at once, then wait."""
        faucet = function("Token", "faucet", 2)
        hashes = [self.send(_FAUCET, to=address, value=hex(GAS_GIFT_WEI)) for address in gas]
        for account, amount in (tokens or {}).items():
            data = "0x" + faucet.encode([account, amount]).hex()
            hashes.append(self.send(_FAUCET, to=network.contracts["Token"], data=data))
        self.receipts(hashes)

    def warp(self, seconds: int) -> None:
        """Move the chain's clock. For tests, and where a scenario would only wait."""
        self.rpc("evm_increaseTime", seconds)
        self.rpc("evm_mine")


@cache
def local_governor() -> HotKey:
    """Who deploys and governs local networks: a key that everybody knows."""
    return HotKey(keccak256(b"sentinel market, governor of local networks"))
