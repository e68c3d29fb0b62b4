"""Run the test chain of `sentinel network up`: Foundry's Anvil node on loopback, with a state file.

Anvil's own `--state` overwrites its file in place, keeps every empty block for ever, and forgets its clock. So this
module mines the empty blocks, and saves and loads the state. Decision 0047 has the measurements.
"""

from __future__ import annotations

import gzip
import json
import secrets
import shutil
import sys
import time
import zlib
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from sentinel_market.network.chain.rpc import FallbackProvider
from sentinel_market.network.testnet.process import HOST, ServerProcess, wait_until_ready
from sentinel_market.network.transport.http import NETWORK_ERRORS, HttpClient
from sentinel_market.utils.errors import ChainUnavailableError, ConfigError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.ports import port_error

BLOCK_SECONDS: Final = 5
"""The interval of empty blocks, which advance the chain's clock. A transaction is mined at once."""
BLOCKED_PORTS: Final = (6665, 6666, 6667, 6668, 6669, 6697, 6566, 4045, 3659, 10080)
"""Anvil listens on one of these, because browsers refuse them (the Fetch standard's "bad ports").

On another port, any web page that is open on this machine could send it commands.
"""
COMPACTION_BLOCKS: Final = 2000
"""The interval, in blocks, at which Anvil is restarted without the old empty blocks."""
_KEPT_BLOCKS: Final = 64
"""The number of recent blocks whose state is kept for calls."""
_TIMEOUT_SECONDS: Final = 120
_BLOCKS_PER_SAVE: Final = 12
_BLOCKS_AFTER_LOAD: Final = 64
"""A crash loses the blocks after the last save. Each start mines this many, so the chain is longer than before.

Clients then see a reorganization, and not a node that lags.
"""
_GENESIS_TIME: Final = 1_700_000_000
"""A fixed time keeps the genesis block the same at each start. Clients name their local files after that block."""


def find_anvil() -> Path:
    """Return the Anvil of this checkout, or else the one on the PATH. Raises ConfigError."""
    packages = Path(__file__).resolve().parents[3] / "node_modules" / "@foundry-rs"
    program = next(packages.glob("anvil-*/bin/anvil"), None) or shutil.which("anvil")
    if program is None:
        raise ConfigError(
            "the test chain needs Anvil; run `make setup` in a checkout, put Foundry's `anvil` on the PATH, or name "
            "another chain with --rpc"
        )
    return Path(program)


def compact_state(state: dict[str, Any]) -> dict[str, Any]:
    """Return Anvil's state without its old empty blocks, and without the traces of its transactions."""
    first_recent = int(state["block"]["number"], 16) - _KEPT_BLOCKS

    def is_genesis_or_recent(block: dict[str, Any]) -> bool:
        number = int(block["header"]["number"], 16)
        return number == 0 or number >= first_recent

    blocks = [block for block in state["blocks"] if block["transactions"] or is_genesis_or_recent(block)]
    transactions = [entry | {"info": entry["info"] | {"traces": []}} for entry in state["transactions"]]
    return state | {"blocks": blocks, "transactions": transactions}


class Anvil:
    """A chain without any funded account. Call `start`, then `tick` several times a second, and `stop` at the end.

    Attributes:
        url: Its endpoint. It stays the same when the node is started again.
    """

    def __init__(self, state_file: Path, *, chain_id: int, log_file: Path) -> None:
        free_ports = [port for port in BLOCKED_PORTS if not port_error(HOST, port)]
        if not free_ports:
            raise ConfigError(f"the test chain needs one of the ports {BLOCKED_PORTS}; stop a program that uses one")
        self._port = secrets.choice(free_ports)
        self.url = f"http://{HOST}:{self._port}"
        self._state_file = state_file
        self._chain_id = chain_id
        self._log_file = log_file
        self._provider = FallbackProvider([self.url], timeout=_TIMEOUT_SECONDS, pauses=())
        self._child: ServerProcess | None = None
        self._loaded_height = 0  # The block number at the end of the last `start`.
        self._saved_height = 0  # The newest block in the state file.
        self._safe_height = 0  # Up to here, each block is saved or empty, so a crash loses no transaction.
        self._next_block_at = 0.0
        self._next_save_at = 0.0

    def start(self) -> None:
        """Start the node from the state file, if there is one. Raises ConfigError."""
        command = [str(find_anvil()), "--quiet", "--host", HOST, "--port", str(self._port), "--no-cors"]
        command += ["--accounts", "0", "--chain-id", str(self._chain_id), "--timestamp", str(_GENESIS_TIME)]
        command += ["--no-mining", "--prune-history", str(_KEPT_BLOCKS)]
        command += ["--hardfork", "cancun"]  # Later forks store each block's hash in the state, which makes it grow.
        unpacked = self._state_file.with_name("chain-to-load.json")
        if self._state_file.exists():
            write_atomically(unpacked, json.dumps(compact_state(self._read_state())))
            command += ["--load-state", str(unpacked)]
        self._child = wait_until_ready(
            ServerProcess(["env", "-i", *command], log_file=self._log_file), self._is_ready, "the test chain"
        )
        try:
            unpacked.unlink(missing_ok=True)
            # Anvil does not restore its clock. Set it to now, but never to a time before the newest block.
            newest = self._provider.w3.eth.get_block("latest")
            self._provider.request("evm_setTime", max(int(time.time()), newest["timestamp"]))
            self._provider.request("anvil_mine", hex(_BLOCKS_AFTER_LOAD), "0x0")  # No time passes between them.
            self.save()  # This also turns on the mining of transactions.
        except BaseException:
            self._end_process()
            raise
        self._loaded_height = self._saved_height

    def tick(self) -> None:
        """Restart the node if it has died. Then do at most one task: compact, save, or mine an empty block."""
        if self._child is None or not self._child.alive():
            self._end_process()
            self.start()
        height, now = self._read_height(), time.monotonic()
        may_have_unsaved_transactions = height != self._safe_height
        has_many_unsaved_blocks = height >= self._saved_height + _BLOCKS_PER_SAVE
        if height >= self._loaded_height + COMPACTION_BLOCKS:
            self.stop()
            self.start()  # This loads the state without the old empty blocks.
        elif may_have_unsaved_transactions or has_many_unsaved_blocks:
            if now >= self._next_save_at:
                self.save()
        elif now >= self._next_block_at:
            self._provider.request("evm_mine")
            # A transaction may have arrived in the meantime. Then the block is not empty, and a later tick saves it.
            if self._provider.request("eth_getBlockTransactionCountByNumber", hex(height + 1)) == "0x0":
                self._safe_height += 1
            self._next_block_at = now + BLOCK_SECONDS

    def save(self) -> None:
        """Write the state file. Mining is paused in the meantime."""
        try:
            self._pause_and_save()
        finally:
            self._provider.request("evm_setAutomine", True)

    def stop(self) -> None:
        """Save the state, and end the node."""
        try:
            if self._child is not None and self._child.alive():
                self._pause_and_save()
        finally:
            self._end_process()

    def _pause_and_save(self) -> None:
        started = time.monotonic()
        self._provider.request("evm_setAutomine", False)
        # This call waits for any block that is being mined, so that the saved state has only complete blocks.
        self._provider.request("evm_mine")
        height = self._read_height()
        write_atomically(self._state_file, self._dump_state())
        self._saved_height = self._safe_height = height
        now = time.monotonic()
        self._next_block_at = now + BLOCK_SECONDS
        save_seconds = now - started
        self._next_save_at = now + 4 * save_seconds  # So saving takes at most a fifth of the time.

    def _dump_state(self) -> bytes:
        """Return the state as gzipped JSON. This uses plain HTTP, because the provider limits the size of an answer."""
        request = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "anvil_dumpState", "params": []})
        headers = {"Content-Type": "application/json"}
        try:
            with closing(HttpClient(self.url, timeout=_TIMEOUT_SECONDS)) as http:
                response = http.send("POST", "/", headers=headers, body=request.encode(), max_bytes=sys.maxsize)
            return bytes.fromhex(json.loads(response.body or b"")["result"][2:])
        except (*NETWORK_ERRORS, ValueError, KeyError) as error:
            raise ChainUnavailableError(f"cannot dump the test chain's state ({error!r})") from None

    def _end_process(self) -> None:
        if self._child is not None:
            self._child.stop()
            self._child = None

    def _read_state(self) -> dict[str, Any]:
        try:
            state: dict[str, Any] = json.loads(gzip.decompress(self._state_file.read_bytes()))
        except (gzip.BadGzipFile, EOFError, zlib.error, ValueError):
            raise ConfigError(f"the chain's state {self._state_file} is damaged; restore it from a backup") from None
        return state

    def _read_height(self) -> int:
        return self._provider.w3.eth.block_number

    def _is_ready(self) -> bool:
        try:
            return self._provider.w3.eth.chain_id == self._chain_id
        except ChainUnavailableError:
            return False
