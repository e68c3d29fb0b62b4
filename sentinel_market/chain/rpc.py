"""JSON-RPC to several endpoints of one chain, with checks against a node that lags or answers wrongly.

`ChainReader` and `Transactor` send all requests through a `FallbackProvider`. Its `request` tries the endpoints in
turn, and checks the form of the answer. `head` tracks the newest block, and so notices a node that is behind or on
another chain. A caller that finds an answer wrong raises `reject_answer(...)`, and `retry` then asks the next endpoint.
"""

from __future__ import annotations

import json
import logging
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

from tenacity import RetryCallState, Retrying, retry_if_exception, wait_exponential

from sentinel_market.chain.connection import FAILURES, Connection
from sentinel_market.chain.rpc_schemas import BadAnswerError, validate_result
from sentinel_market.config.proxy import describe_route
from sentinel_market.config.settings import host_of
from sentinel_market.utils.errors import ChainUnavailableError
from sentinel_market.utils.text import escape_controls

log = logging.getLogger(__name__)
T = TypeVar("T")

TIMEOUT_SECONDS: Final = 10.0
POOL_LAG: Final = 16
"""The nodes behind one load balancer may differ by this many blocks."""
_PAUSES: Final = (0.1, 0.3, 0.8)
_HEX_DATA: Final = re.compile("0x(?:[0-9a-fA-F]{2})*+")
_METHODS_THAT_REVERT: Final = ("eth_call", "eth_estimateGas", "eth_sendRawTransaction", "eth_sendTransaction")


class RevertError(Exception):
    """A call reverted. `data` is what the contract returned. It is empty if the node does not say."""

    def __init__(self, data: bytes, message: str) -> None:
        self.data = data
        super().__init__(message)


class RpcError(ChainUnavailableError):
    """The node answered with an error that is no revert. It is behind, overloaded, or lacks the method."""

    def __init__(self, code: int, message: str) -> None:
        self.code = code
        super().__init__(message)


class ReorganizationError(ChainUnavailableError):
    """A block that was read before is no longer part of the chain. Waiting does not help, but reading anew does."""


class FallbackProvider:
    """Sends each request to the endpoint that answered last, and else to the next one. It is thread-safe.

    Repeating a request is safe. Reads have no effect, and a signed transaction can be mined only once.

    Args:
        certificates: For some of the URLs, the only certificate that the server may show.
        timeout: The seconds that one endpoint gets for a whole answer.
        pauses: The seconds between passes over all endpoints, within one request.

    Attributes:
        retry_seconds: How long `retry` tries again.
        highest_block: The highest block that is known to exist.
    """

    def __init__(
        self,
        urls: Sequence[str],
        *,
        certificates: Mapping[str, str] | None = None,
        timeout: float = TIMEOUT_SECONDS,
        retry_seconds: float = 0.0,
        pauses: Sequence[float] = _PAUSES,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        if not urls:
            raise ValueError("no RPC endpoint given")
        self.urls = tuple(urls)
        self.retry_seconds = retry_seconds
        self.highest_block = 0
        self._certificates = certificates or {}
        self._timeout = timeout
        self._pauses = tuple(pauses)
        self._sleep = sleep
        self._genesis = ""
        self._headers: dict[int, Any] = {}  # The newest block headers by number. Each is the parent of the next.
        self._head_endpoint = -1  # The index of the endpoint that has reported the highest block.
        self._head_lock = threading.Lock()
        self._node_is_listening = False  # Whether some node seems to be running, so that a retry can help.
        self._preferred_endpoint = 0
        self._local = threading.local()  # Each thread's connections, and the endpoint of its last answer.

    @property
    def hosts(self) -> str:
        """The hosts of the endpoints, for messages. The whole URLs may contain API keys."""
        return ", ".join(map(host_of, self.urls))

    @property
    def head_hash(self) -> str | None:
        """The hash of the highest block. After `next_endpoint`, it is None until `head` is called."""
        header = self._headers.get(self.highest_block)
        return None if header is None else str(header["hash"])

    def retry(self, read: Callable[[], T]) -> T:
        """Repeat `read` while it raises ChainUnavailableError, for at most `retry_seconds`."""
        has_warned = False

        def warn_once(state: RetryCallState) -> None:
            nonlocal has_warned
            if not has_warned and state.outcome is not None and time.monotonic() - state.start_time > 1:
                has_warned = True
                log.warning("%s; trying again for up to %.0f s", state.outcome.exception(), self.retry_seconds)

        retrying = Retrying(
            retry=retry_if_exception(self._is_worth_retrying),
            # `stop_after_delay` would not notice that another thread has lowered `retry_seconds`.
            stop=lambda state: time.monotonic() - state.start_time >= self.retry_seconds,
            wait=wait_exponential(multiplier=0.1, max=1.0),
            before_sleep=warn_once,
            sleep=self._sleep,
            reraise=True,
        )
        return retrying(read)

    def header(self, number: int) -> Any:
        """Return the fields of a block, in hex."""
        return self._headers.get(number) or self.request("eth_getBlockByNumber", hex(number), False)

    def head(self) -> int:
        """Return the height of the chain, which never falls. That usually takes one request.

        Raises:
            ChainUnavailableError: The node is far behind, or serves another chain than before.
        """
        known_height = self.highest_block
        headers = self._headers
        header = self.request("eth_getBlockByNumber", "latest", False)
        number = int(header["number"], 16)
        endpoint = self._local.endpoint
        if number == known_height and headers.get(number) == header:
            return number

        # A new endpoint, a wrong answer or an unusual height may mean another chain, so the genesis block is checked.
        is_small_step = known_height < number <= known_height + POOL_LAG
        if endpoint != self._head_endpoint or not headers or not is_small_step:
            self._require_same_chain()
        if number < known_height - POOL_LAG:
            raise self.reject_answer(f"its node is behind: it is at block {number}, and block {known_height} exists")
        if number < known_height:  # A small lag is no error. The known height stays.
            self.next_endpoint()
            return self.highest_block
        # Check that a large jump is real, because one invented height would make every honest node seem behind.
        if number > known_height + POOL_LAG:
            self._require_block(number, endpoint)

        # Cached headers stay only if the new block is their child. Otherwise a reorganization may have replaced them.
        ancestors = {}
        if number - 1 in headers and headers[number - 1]["hash"] == header["parentHash"]:
            ancestors = {height: headers[height] for height in headers if number - POOL_LAG < height < number}
        with self._head_lock:
            if number >= self.highest_block:
                self._headers = ancestors | {number: header}
                self.highest_block = number
                self._head_endpoint = endpoint
            return self.highest_block

    def next_endpoint(self) -> None:
        """Switch away from the endpoint that gave this thread its last answer, and forget the cached headers."""
        self._preferred_endpoint = getattr(self._local, "endpoint", self._preferred_endpoint) + 1
        self._headers = {}

    def reject_answer(self, reason: str) -> ChainUnavailableError:
        """Return the error for this thread's last answer. The next request goes to another endpoint."""
        host = host_of(self.urls[getattr(self._local, "endpoint", 0)])
        self.next_endpoint()
        return ChainUnavailableError(f"{host}: {reason}")

    def request(self, method: str, *params: Any) -> Any:
        """Send one request, and check the form of its answer.

        Raises:
            RevertError: The contract refuses the call.
            RpcError: The node refuses the request.
            ChainUnavailableError: No endpoint answers as it should.
        """
        body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).encode()
        failures: dict[str, str] = {}
        for pause in (*self._pauses, None):
            first = self._preferred_endpoint
            for offset in range(len(self.urls)):
                endpoint = (first + offset) % len(self.urls)
                url = self.urls[endpoint]
                try:
                    answer = self._post(url, body)
                    refusal = _parse_error(method, answer.get("error"), url)
                    result = None if refusal else validate_result(method, params, answer.get("result"))
                except (*FAILURES, RecursionError) as error:
                    failures[host_of(url) + describe_route(url)] = _describe_failure(error)
                    self._node_is_listening |= isinstance(error, TimeoutError)
                    continue
                self._local.endpoint = endpoint
                if offset:
                    self._preferred_endpoint = endpoint
                if refusal is None:
                    return result
                # Stay with a node that refuses a transaction, because the caller next asks it for that hash.
                if isinstance(refusal, RpcError) and method != "eth_sendRawTransaction":
                    self.next_endpoint()
                raise refusal
            if pause is not None:
                self._sleep(pause)
        if set(failures.values()) == {"connection refused"}:
            self._node_is_listening = False
        reasons = "; ".join(f"{host}: {reason}" for host, reason in failures.items())
        raise ChainUnavailableError(f"no RPC endpoint answers ({reasons})")

    def _is_worth_retrying(self, error: BaseException) -> bool:
        """Return whether waiting can help. It cannot if the address is wrong, or if the node was stopped."""
        if isinstance(error, ReorganizationError):
            return False
        return isinstance(error, ChainUnavailableError) and self._node_is_listening

    def _require_block(self, number: int, endpoint: int) -> None:
        try:
            self.request("eth_getBlockByNumber", hex(number), False)
        except ChainUnavailableError:
            self._preferred_endpoint = endpoint + 1
            raise

    def _require_same_chain(self) -> None:
        genesis = self.request("eth_getBlockByNumber", "0x0", False)["hash"]
        if self._genesis and genesis != self._genesis:
            raise self.reject_answer(
                "it answers for another chain than before. If a local network was started again, start this program "
                "again too; else set SENTINEL_RPC"
            )
        self._genesis = genesis

    def _post(self, url: str, body: bytes) -> dict[str, Any]:
        connections = vars(self._local).setdefault("connections", {})
        if url not in connections:
            connections[url] = Connection(url, self._certificates.get(url))
        status, content = connections[url].post(body, self._timeout)
        if status >= 500 or status == 429:
            self._node_is_listening = True
            raise BadAnswerError(f"HTTP status {status}")
        try:
            answer = json.loads(content)
        except ValueError:
            answer = None
        if not isinstance(answer, dict) or not answer.keys() & {"result", "error"}:
            raise BadAnswerError(f"HTTP status {status}, but no JSON-RPC answer")
        self._node_is_listening |= status < 400
        return answer


def _describe_failure(error: Exception) -> str:
    """Return a short reason. The text of a library's error is left out, because it may contain the whole URL."""
    if isinstance(error, BadAnswerError):
        return str(error)
    phrases = ("Connection refused", "timed out", "Name or service not known", "certificate verify failed")
    return next((phrase.lower() for phrase in phrases if phrase in str(error)), type(error).__name__)


def _parse_error(method: str, error: Any, url: str) -> RevertError | RpcError | None:
    if error is None:
        return None
    if not isinstance(error, dict):
        error = {"message": error}
    code = error.get("code")
    data = error.get("data")
    message = str(error.get("message", ""))
    # Some nodes repeat the API key that they refuse. Any long word in the URL, outside its host, may be that key.
    for secret in re.findall(r"[\w-]{8,}", url.replace(host_of(url), "")):
        message = message.replace(secret, "...")
    message = escape_controls(message[:300])
    while isinstance(data, dict):  # Some nodes nest the revert data.
        data = data.get("data")
    has_revert_data = isinstance(data, str) and _HEX_DATA.fullmatch(data) is not None
    # Nodes mark a revert in different ways: with its data, with the error code 3, or only in the text.
    if method in _METHODS_THAT_REVERT and (has_revert_data or code == 3 or "revert" in message.lower()):
        return RevertError(bytes.fromhex(data[2:]) if has_revert_data else b"", message)
    if not isinstance(code, int):
        raise BadAnswerError(f"{escape_controls(str(code or 'error')[:40])}: {message[:120]}")
    return RpcError(code, f"{host_of(url)}: {message}")
