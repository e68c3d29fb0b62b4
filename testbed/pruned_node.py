"""A proxy that gives a test node the limits of a pruned reth or geth behind a provider's free plan."""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

import httpx

from sentinel_market.network.testnet.proxy import RpcProxy

_STATE_METHODS: Final = ("eth_call", "eth_getBalance", "eth_getCode", "eth_getTransactionCount")
_PRUNED: Final = {"error": {"code": 4444, "message": "pruned history unavailable"}}


@dataclass
class PrunedNode:
    """The limits, which a test may change at any time. Only the standard methods pass.

    Attributes:
        earliest_block: Older blocks, logs and receipts are gone.
        keeps_headers: Whether only logs and receipts are pruned. A range without matching logs then gets an answer.
        max_log_blocks: The most blocks in one request for logs.
        max_log_addresses: The most contracts in one request for logs.
        kept_states: The number of newest blocks at which calls work.
        refusals: The methods of all refused requests.
    """

    http: httpx.Client
    url: str = ""
    earliest_block: int = 1
    keeps_headers: bool = False
    max_log_blocks: int = 5
    max_log_addresses: int = 1000
    kept_states: int = 128
    refusals: list[str] = field(default_factory=list)

    def prune(self, kept_blocks: int = 1) -> None:
        """Delete all blocks but the newest ones."""
        self.earliest_block = self._read_height() + 1 - kept_blocks

    def answer(self, body: bytes) -> bytes:
        request = json.loads(body)
        method, params = request["method"], request.get("params", [])
        refusal = self._find_refusal(method, params)
        if refusal:
            self.refusals.append(method)
        answer = refusal or self._ask(method, *params)
        if method in ("eth_getTransactionReceipt", "eth_getTransactionByHash"):
            block = (answer.get("result") or {}).get("blockNumber")
            if block and int(block, 16) < self.earliest_block:
                answer = {"result": None}
        return json.dumps(answer | {"jsonrpc": "2.0", "id": request["id"]}).encode()

    def _find_refusal(self, method: str, params: list[Any]) -> Any:
        if not method.startswith("eth_") or method == "eth_sendTransaction":
            return {"error": {"code": -32601, "message": "method not found"}}
        if method == "eth_getLogs":
            return self._find_log_refusal(params[0])
        if method == "eth_getBlockByNumber" and params[0].startswith("0x") and not self.keeps_headers:
            return _PRUNED if int(params[0], 16) < self.earliest_block else None
        names_a_block = method in _STATE_METHODS and str(params[-1]).startswith("0x")
        if names_a_block and int(params[-1], 16) <= self._read_height() - self.kept_states:
            return {"error": {"code": -32000, "message": "historical state is not available"}}
        return None

    def _find_log_refusal(self, log_filter: dict[str, Any]) -> Any:
        first, last = int(log_filter["fromBlock"], 16), int(log_filter["toBlock"], 16)
        if last - first >= self.max_log_blocks:
            return {"error": {"code": -32600, "message": f"the range is limited to {self.max_log_blocks} blocks"}}
        if isinstance(log_filter["address"], list) and len(log_filter["address"]) > self.max_log_addresses:
            return {"error": {"code": -32602, "message": "exceed max addresses"}}
        if first >= self.earliest_block:
            return None
        pruned_range = log_filter | {"toBlock": hex(min(last, self.earliest_block - 1))}
        return _PRUNED if not self.keeps_headers or self._ask("eth_getLogs", pruned_range)["result"] else None

    def _read_height(self) -> int:
        return int(self._ask("eth_blockNumber")["result"], 16)

    def _ask(self, method: str, *params: Any) -> Any:
        return self.http.post("/", json={"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).json()


@contextmanager
def run_pruned_node(node_url: str) -> Iterator[PrunedNode]:
    """Serve the proxy until the end of the block. At first, it lacks only block 0."""
    with httpx.Client(base_url=node_url, timeout=60, trust_env=False) as http:
        node = PrunedNode(http)
        with closing(RpcProxy(node.answer)) as proxy:
            node.url = proxy.url
            yield node
