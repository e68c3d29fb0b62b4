"""JSON-RPC with fallback: several endpoints of one chain, tried in turn; web3's provider interface outside."""

from __future__ import annotations

import json
import logging
import re
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

from web3.providers.base import JSONBaseProvider
from web3.types import RPCEndpoint, RPCResponse

from sentinel_market.chain.connection import FAILURES, Connection
from sentinel_market.config import host_of
from sentinel_market.errors import ChainUnavailable

log = logging.getLogger(__name__)
T = TypeVar("T")
Block = int | str
"""A block number, or "latest", "safe", "finalized"."""

TIMEOUT_SECONDS: Final = 10.0
POOL_LAG: Final = 16
"""Blocks by which the nodes behind one endpoint may differ."""
_PAUSES: Final = (0.1, 0.3, 0.8)
"""Seconds between rounds over all endpoints."""

_NUMBER: Final = re.compile("0x[0-9a-fA-F]{1,64}")
_BYTES: Final = re.compile("0x(?:[0-9a-fA-F]{2})*")
_HASH: Final = re.compile("0x[0-9a-fA-F]{64}")
_ADDRESS: Final = re.compile("0x[0-9a-fA-F]{40}")
_LOG: Final = {
    "address": _ADDRESS,
    "topics": [_HASH],
    "data": _BYTES,
    "blockNumber": _NUMBER,
    "blockHash": _HASH,
    "transactionHash": _HASH,
    "logIndex": _NUMBER,
}
_RESULTS: Final[dict[str, Any]] = {
    **dict.fromkeys(("eth_blockNumber", "eth_chainId", "eth_estimateGas", "eth_maxPriorityFeePerGas"), _NUMBER),
    "eth_getBalance": _NUMBER,
    "eth_getTransactionCount": re.compile("0x[0-9a-fA-F]{1,15}"),  # it has to fit into the journal
    **dict.fromkeys(("eth_call", "eth_getCode"), _BYTES),
    "eth_sendRawTransaction": _HASH,
    "eth_getBlockByNumber": {
        "number": _NUMBER,
        "hash": _HASH,
        "parentHash": (_HASH,),
        "timestamp": _NUMBER,
        "baseFeePerGas": (_NUMBER,),
        "logsBloom": (_BYTES,),
    },
    "eth_getLogs": [_LOG],
    "eth_getTransactionReceipt": {
        "blockNumber": _NUMBER,
        "blockHash": _HASH,
        "gasUsed": _NUMBER,
        "status": _NUMBER,
        "logs": [_LOG],
        "contractAddress": (_ADDRESS,),
    },
}
"""What is read of an answer: a pattern for text, a list of one kind, an object by its fields, a tuple for what may be
missing. Other fields are left out."""
_RUN_CODE: Final = ("eth_call", "eth_estimateGas", "eth_sendRawTransaction", "eth_sendTransaction")
"""Nothing else can revert, whatever a node says."""


class RevertError(Exception):
    """A call reverted; ``data`` is what the contract returned (empty when the node does not say)."""

    def __init__(self, data: bytes, message: str) -> None:
        self.data = data
        super().__init__(message)


class RpcError(ChainUnavailable):
    """The node answered with an error that is no revert: it is behind, overloaded, or knows no such method."""

    def __init__(self, code: int, message: str) -> None:
        self.code = code
        super().__init__(message)


class _OddAnswer(ValueError):  # noqa: N818
    """What came is no answer to the request. The text may be shown."""


class FallbackProvider(JSONBaseProvider):
    """Sends each request to the endpoint that answered last, else to the next one.

    Repeating a request is safe: reads have no effect, and a signed transaction is the same transaction
    wherever and however often it is sent. ``patience``: seconds for which ``patiently`` tries again.
    """

    def __init__(
        self,
        urls: Sequence[str],
        *,
        timeout: float = TIMEOUT_SECONDS,
        patience: float = 0.0,
        pauses: Sequence[float] = _PAUSES,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        super().__init__()
        if not urls:
            raise ValueError("no RPC endpoint given")
        self.urls = tuple(urls)
        self._timeout = timeout
        self._pauses = tuple(pauses)
        self._sleep = sleep
        self.patience = patience
        self.highest = 0
        """The highest block that is known to exist."""
        self._genesis = ""
        self._newest: dict[int, Any] = {}
        """Headers up to the highest block, each the parent of the next. They need not be asked for again."""
        self._head_lock = threading.Lock()
        self._listening = False
        """Whether a node seems to be there. Nobody should wait for a wrong address, or for a node that was stopped."""
        self._current = 0
        self._local = threading.local()

    @property
    def hosts(self) -> str:
        """The endpoints as messages name them."""
        return ", ".join(map(host_of, self.urls))

    def patiently(self, read: Callable[[], T]) -> T:
        """Repeat ``read`` while it raises ChainUnavailable. The last one is raised when the patience is over."""
        began, pause, warned = time.monotonic(), 0.1, False
        while True:
            try:
                return read()
            except ChainUnavailable as error:
                waited = time.monotonic() - began
                if waited >= self.patience or not self._listening:
                    raise
                if waited > 1 and not warned:
                    warned = True
                    log.warning("%s; trying again for up to %.0f s", error, self.patience)
            self._sleep(pause)
            pause = min(1.0, 2 * pause)

    def header(self, number: int) -> Any:
        """The fields of a block, in hex."""
        return self._newest.get(number) or self.ask("eth_getBlockByNumber", hex(number), False)

    def head(self) -> int:
        """Height of the chain. It never falls. ChainUnavailable for a node that is far behind or of another chain."""
        known, number = self.highest, int(self.ask("eth_blockNumber"), 16)
        if number == known:
            return number
        if number < known:
            self._require_same_chain()
            if number < known - POOL_LAG:
                raise self.wrong(f"its node is behind: it is at block {number}, and block {known} exists")
            self.next_endpoint()
            return self.highest
        source, before = self._local.answered, self._newest
        try:  # one invented height would make every honest node seem behind
            header = self.header(number)
        except ChainUnavailable:
            self._current = source + 1
            raise
        if number - 1 not in before or before[number - 1]["hash"] != header["parentHash"]:
            self._require_same_chain()
            before = {}
        with self._head_lock:
            if number > self.highest:
                self._newest = {at: one for at, one in before.items() if at > number - POOL_LAG} | {number: header}
                self.highest = number
            return self.highest

    def _require_same_chain(self) -> None:
        genesis = self.header(0)["hash"]
        if genesis != (self._genesis or genesis):
            raise self.wrong(
                "it answers for another chain than before. If a local network was started again, start this program "
                "again too; else set SENTINEL_RPC"
            )
        self._genesis = genesis

    def next_endpoint(self) -> None:
        """Leave the endpoint that gave this thread its last answer, and forget its headers."""
        self._current, self._newest = self._local.answered + 1, {}

    def wrong(self, why: str) -> ChainUnavailable:
        """The error for this thread's last answer, with the host that gave it. The next request goes elsewhere."""
        self.next_endpoint()
        return ChainUnavailable(f"{host_of(self.urls[self._local.answered])}: {why}")

    def make_request(self, method: RPCEndpoint, params: Any) -> RPCResponse:
        """For web3. What is polled uses ``ask`` directly, because web3's formatters cost more than the request."""
        return {"jsonrpc": "2.0", "id": 0, "result": self.ask(method, *params)}

    def ask(self, method: str, *params: Any) -> Any:
        """One request; RevertError, RpcError: the node refuses; ChainUnavailable when none answers as it should."""
        body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).encode()
        failures: dict[str, str] = {}
        for pause in (*self._pauses, None):
            first = self._current
            for offset in range(len(self.urls)):
                index = (first + offset) % len(self.urls)
                url = self.urls[index]
                try:
                    answer = self._post(url, body)
                    refusal = _refusal(method, answer.get("error"), url)
                    result = None if refusal else _checked(method, params, answer.get("result"))
                except (*FAILURES, RecursionError) as exc:
                    failures[host_of(url)] = _short(exc)
                    self._listening |= isinstance(exc, TimeoutError)
                    continue
                self._local.answered = index
                if offset:
                    self._current = index
                if refusal is None:
                    return result
                if isinstance(refusal, RpcError) and method != "eth_sendRawTransaction":
                    self.next_endpoint()  # after a transaction, the same node is asked what became of it
                raise refusal
            if pause is not None:
                self._sleep(pause)
        if set(failures.values()) == {"connection refused"}:
            self._listening = False
        shown = "; ".join(f"{host}: {why}" for host, why in failures.items())
        raise ChainUnavailable(f"no RPC endpoint answers ({shown})")

    def _post(self, url: str, body: bytes) -> dict[str, Any]:
        connections = vars(self._local).setdefault("connections", {})
        if url not in connections:
            connections[url] = Connection(url)
        status, content = connections[url].post(body, self._timeout)
        if status >= 500 or status == 429:
            self._listening = True
            raise _OddAnswer(f"HTTP status {status}")
        try:
            found = json.loads(content)
        except ValueError:
            found = None
        if not isinstance(found, dict) or not found.keys() & {"result", "error"}:
            raise _OddAnswer(f"HTTP status {status}, but no JSON-RPC answer")
        self._listening |= status < 400
        return found


def _short(exc: Exception) -> str:
    """Without the text of libraries, which holds the whole URL."""
    if isinstance(exc, _OddAnswer):
        return str(exc)
    known = ("Connection refused", "timed out", "Name or service not known")
    return next((sign.lower() for sign in known if sign in str(exc)), type(exc).__name__)


def _checked(method: str, params: Any, result: Any) -> Any:
    """What is read of an answer."""
    if method not in _RESULTS or (result is None and method == "eth_getTransactionReceipt"):  # not mined yet
        return result
    try:
        found = _read(result, _RESULTS[method])
    except ValueError:
        raise _OddAnswer(f"{method} was answered with {str(result)[:40]!r}") from None
    if method == "eth_getLogs" and not all(_was_asked_for(entry, params[0]) for entry in found):
        raise _OddAnswer("eth_getLogs was answered with events of other blocks")
    if method == "eth_getBlockByNumber" and params[0][:2] == "0x" and int(params[0], 16) != int(found["number"], 16):
        raise _OddAnswer("eth_getBlockByNumber was answered with another block")
    return found


def _read(value: Any, kind: Any) -> Any:
    if isinstance(kind, tuple):
        return None if value is None else _read(value, kind[0])
    if isinstance(kind, re.Pattern) and isinstance(value, str) and kind.fullmatch(value):
        return value.lower()
    if isinstance(kind, list) and isinstance(value, list):
        return [_read(one, kind[0]) for one in value]
    if isinstance(kind, dict) and isinstance(value, dict):
        return {name: _read(value.get(name), part) for name, part in kind.items()}
    raise ValueError(value)


def _was_asked_for(entry: dict[str, str], asked: dict[str, str]) -> bool:
    if "blockHash" in asked:
        return entry["blockHash"] == asked["blockHash"]
    return int(asked["fromBlock"], 16) <= int(entry["blockNumber"], 16) <= int(asked["toBlock"], 16)


def _refusal(method: str, error: Any, url: str) -> RevertError | RpcError | None:
    if error is None:
        return None
    if not isinstance(error, dict):
        error = {"message": error}
    code, data, message = error.get("code"), error.get("data"), str(error.get("message", ""))
    for secret in re.findall(r"[\w-]{8,}", url.replace(host_of(url), "")):
        message = message.replace(secret, "...")  # some nodes repeat the key that they do not like
    while isinstance(data, dict):
        data = data.get("data")
    has_data = isinstance(data, str) and _BYTES.fullmatch(data) is not None
    if method in _RUN_CODE and (has_data or code == 3 or "revert" in message.lower()):
        return RevertError(bytes.fromhex(data[2:]) if has_data else b"", message)
    if not isinstance(code, int):
        raise _OddAnswer(f"{code or 'error'}: {message}"[:160])
    return RpcError(code, f"{host_of(url)}: {message}")
