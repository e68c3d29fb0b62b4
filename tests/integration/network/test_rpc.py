"""A malformed answer leads to another try or to the next endpoint, and no message shows an API key."""

import gzip
import time
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from typing import Any

import pytest
from eth_abi.abi import encode
from hexbytes import HexBytes

from sentinel_market.network.chain.abis import ZERO_ADDRESS, load_contract
from sentinel_market.network.chain.reader import ChainReader, read_chain_id
from sentinel_market.network.chain.rpc import FallbackProvider, RevertError, RpcError
from sentinel_market.utils.errors import ChainMismatchError, ChainUnavailableError, ConfigError
from sentinel_market.utils.settings import host_of
from tests.support.faulty_node import KEY, FaultyNode, error, faulty_node, result

LOG = {
    "address": "0x" + "11" * 20,
    "topics": ["0x" + "22" * 32],
    "data": "0x",
    "blockNumber": "0x5",
    "blockHash": "0x" + "33" * 32,
    "transactionHash": "0x" + "44" * 32,
    "logIndex": "0x0",
}
BLOCK = {"number": "0x5", "hash": "0x" + "33" * 32, "timestamp": "0x9"}
FILTER = {"address": [LOG["address"]], "fromBlock": "0x1", "toBlock": "0x9"}


@pytest.fixture
def node() -> Iterator[FaultyNode]:
    with faulty_node() as running:
        yield running


def make_provider(*nodes: FaultyNode) -> FallbackProvider:
    return FallbackProvider([node.url for node in nodes], pauses=(0.0,), sleep=lambda _: None)


@pytest.mark.parametrize(
    ("method", "answer"),
    [
        ("eth_chainId", error("RATE_LIMITED", f"slow down, {KEY}")),
        ("eth_chainId", {"error": "no such project"}),
        ("eth_chainId", {"error": ["?"]}),
        ("eth_chainId", (200, "<html>hello</html>")),
        ("eth_chainId", (403, '{"message": "forbidden"}')),
        ("eth_chainId", (429, "")),
        ("eth_chainId", (503, "<html>nope</html>")),
        ("eth_chainId", (200, "[" * 100_000)),
        ("eth_chainId", (200, "[]")),
        ("eth_chainId", result(None)),
        ("eth_chainId", result("0xzz")),
        ("eth_getBlockByNumber", result(None)),
        ("eth_call", result("0x123")),
        ("eth_getLogs", result(None)),
        ("eth_getLogs", result([{**LOG, "blockNumber": None}])),
        ("eth_getLogs", result([{**LOG, "topics": "0x"}])),
        ("eth_getLogs", result([LOG, {**LOG, "blockNumber": "0xa"}])),
        ("eth_getTransactionReceipt", result({"logs": []})),
        ("eth_getTransactionByHash", result({"hash": 1})),
        ("eth_getBlockByNumber", result({**BLOCK, "baseFeePerGas": "0xzz"})),
    ],
)
def test_a_malformed_answer_is_retried_and_then_refused(node: FaultyNode, method: Any, answer: Any) -> None:
    node.fault = lambda _: answer
    with pytest.raises(ChainUnavailableError) as caught:
        make_provider(node).request(method, FILTER)
    assert not isinstance(caught.value, RpcError)
    assert len(node.requests) == 2  # It was tried again.
    assert f"127.0.0.1:{node.port}: " in str(caught.value)
    assert KEY not in str(caught.value)
    with faulty_node() as good:
        good.fault = lambda _: result({"eth_getLogs": [LOG]}.get(method, "0x10"))
        if method in ("eth_getLogs", "eth_chainId"):
            assert make_provider(node, good).request(method, FILTER) in ("0x10", [LOG])


def test_a_refusal_is_raised_and_the_next_endpoint_is_asked_afterwards(node: FaultyNode) -> None:
    node.fault = lambda _: error(-32005, f"the project {KEY} has used up its day")
    with faulty_node() as other:
        other.fault = lambda _: result("0x10")
        both = make_provider(node, other)
        with pytest.raises(RpcError, match="has used up its day") as caught:
            both.request("eth_chainId")
        assert KEY not in str(caught.value)
        assert both.request("eth_chainId") == "0x10"


@pytest.mark.parametrize(("data", "parsed"), [("0x0102", b"\x01\x02"), ("0x123", b""), ({"data": "0x05"}, b"\x05")])
def test_revert_data_is_parsed(node: FaultyNode, data: Any, parsed: bytes) -> None:
    node.fault = lambda _: error(3, "execution reverted", data=data)
    with pytest.raises(RevertError) as caught:
        make_provider(node).request("eth_call", {})
    assert caught.value.data == parsed


def test_a_contract_call_takes_one_request(node: FaultyNode) -> None:
    node.fault = lambda _: result("0x" + encode(["uint256"], [7]).hex())
    get_balance = load_contract("Token", ZERO_ADDRESS).functions.balanceOf(ZERO_ADDRESS)
    assert ChainReader(make_provider(node), {}).call(get_balance, block=5) == 7
    assert node.requests == ["eth_call"]


def test_an_offchain_lookup_is_a_revert_and_fetches_nothing(node: FaultyNode) -> None:
    """EIP-3668 lets revert data name URLs, which web3.py fetches by default."""
    types = ["address", "string[]", "bytes", "bytes4", "bytes"]
    lookup = "0x556f1830" + encode(types, [ZERO_ADDRESS, [node.url], b"", b"1234", b""]).hex()
    node.fault = lambda _: error(3, "execution reverted", data=lookup)
    with pytest.raises(RevertError):
        make_provider(node).w3.eth.call({"to": ZERO_ADDRESS})
    assert node.requests == ["eth_call"]


def test_unused_fields_may_be_malformed(node: FaultyNode) -> None:
    """Chains have other fields in blocks and receipts, or none in some of them."""
    receipt = {"blockNumber": "0x5", "gasUsed": "0x1", "status": "0x1", "logs": [{**LOG, "removed": "?"}]}
    receipt["blockHash"] = BLOCK["hash"]
    more = {"miner": "", "logsBloom": None, "type": "0xzz", "transactionHash": None, "withdrawals": 1}
    node.fault = lambda request: result({**(BLOCK if request["method"] == "eth_getBlockByNumber" else receipt), **more})
    assert make_provider(node).header(5)["timestamp"] == 9
    parsed = make_provider(node).w3.eth.get_transaction_receipt(HexBytes("44" * 32))
    assert parsed["status"] == 1
    assert len(parsed["logs"]) == 1


def test_an_endpoint_with_a_password_that_compresses_and_closes_idle_connections() -> None:
    seen, content = [], gzip.compress(b'{"result": "0x1"}')

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            seen.append((self.path, self.headers["Authorization"]))
            head = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: %d\r\n\r\n" % len(content)
            self.wfile.write(head + content)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        one_try = FallbackProvider([f"http://a:%40@127.0.0.1:{server.server_port}/v2?key=1"], pauses=())
        for _ in range(2):
            Thread(target=server.handle_request, daemon=True).start()
            assert one_try.request("eth_chainId") == "0x1"
    assert seen == [("/v2?key=1", "Basic YTpA")] * 2


def test_only_methods_that_run_code_can_revert(node: FaultyNode) -> None:
    """The callers of other methods do not catch RevertError."""
    node.fault = lambda _: error(3, "execution reverted", data="0x0102")
    with pytest.raises(RpcError, match="execution reverted"):
        make_provider(node).request("eth_chainId")


def test_keys_of_endpoints_are_in_no_message(node: FaultyNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "*")
    assert host_of(node.url) == f"127.0.0.1:{node.port}"
    assert host_of(f"https://rpc.example?key={KEY}") == "rpc.example"
    assert host_of("a:1") == "a:1"
    node.fault = lambda _: error(-32601, "no such method")
    with pytest.raises(ChainMismatchError, match="SENTINEL_RPC") as refused:
        read_chain_id(make_provider(node))
    with faulty_node() as gone:
        pass
    with pytest.raises(ChainMismatchError, match=rf"127.0.0.1:{gone.port}: connection refused") as dead:
        read_chain_id(make_provider(gone))
    nowhere = FallbackProvider([f"http://[{KEY}/{KEY}", f"http://rpc.invalid/{KEY}"], pauses=())
    with pytest.raises(ChainMismatchError, match=r"rpc\.invalid") as unknown:
        read_chain_id(nowhere)
    for caught in (refused, dead):
        assert KEY not in str(caught.value)
    assert f"/{KEY}" not in str(unknown.value)


@pytest.mark.parametrize("attack", ["a gzip bomb", "an endless answer", "a trickle", "a fast trickle"])
def test_size_and_time_of_an_answer_are_bounded(attack: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if "trickle" not in attack:
        monkeypatch.setattr("sentinel_market.network.chain.rpc.MAX_ANSWER_BYTES", 10_000)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            if attack == "a gzip bomb":
                content = gzip.compress(b'{"result": "0x1"}' + b" " * 100_000)
                self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Encoding: gzip\r\n\r\n" + content)
                return
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")
            with suppress(ConnectionError):
                while True:
                    self.wfile.write(b" " if attack == "a trickle" else b" " * 20_000)
                    time.sleep(0.05)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.handle_request, daemon=True).start()
        timeout, reason = (0.3, "timed out") if "trickle" in attack else (60, "10,000")
        with pytest.raises(ChainUnavailableError, match=reason):
            FallbackProvider([f"http://127.0.0.1:{server.server_port}"], timeout=timeout, pauses=()).request(
                "eth_chainId"
            )


@pytest.mark.parametrize("scheme", ["socks5", "https"])
def test_a_proxy_that_does_not_speak_plain_http_is_refused(scheme: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with faulty_node() as proxy:
        proxy.fault = lambda _: result("0x2")
        monkeypatch.setenv("http_proxy", f"{scheme}://user:secret@127.0.0.1:{proxy.port}")
        monkeypatch.setenv("no_proxy", "")
        with pytest.raises(ConfigError, match=f"^a {scheme}:// proxy cannot be used; set http_proxy to an http://"):
            FallbackProvider(["http://rpc.invalid/v2"]).request("eth_chainId")


def test_a_proxy_is_used_for_all_hosts_but_this_machine(node: FaultyNode, monkeypatch: pytest.MonkeyPatch) -> None:
    node.fault = lambda _: result("0x1")
    with faulty_node() as proxy:
        proxy.fault = lambda _: result("0x2")
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.port}")
        monkeypatch.setenv("no_proxy", "")
        assert make_provider(node).request("eth_chainId") == "0x1"
        assert FallbackProvider(["http://rpc.invalid/v2"]).request("eth_chainId") == "0x2"
