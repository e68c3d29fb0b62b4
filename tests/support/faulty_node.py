"""An HTTP server that stands in front of a real node, or of none, and injects faults into its JSON-RPC answers."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any
from urllib.parse import urlsplit

KEY = "s3cret-key-0123456789"
Request = dict[str, Any]
Fault = Callable[[Request], Any]
"""A fault returns a JSON object, a pair (status, text), HANG or HANG_UP. With None, the real node answers."""
HANG, HANG_UP = object(), object()
SEND = "eth_sendRawTransaction"


class FaultyNode:
    """The state of the endpoint. A test may change `fault` at any time."""

    def __init__(self, upstream: str | None, port: int) -> None:
        self.upstream, self.port = upstream, port
        self.fault: Fault | None = None
        self.requests: list[str] = []

    @property
    def url(self) -> str:
        """The URL, with an API key in every part that can have one."""
        return f"http://user:{KEY}@127.0.0.1:{self.port}/v2/{KEY}?token={KEY}"

    def forward(self, method: str, *params: Any) -> Any:
        """Return the real node's answer."""
        body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": list(params)}
        assert self.upstream is not None
        with closing(HTTPConnection(urlsplit(self.upstream).netloc, timeout=30)) as connection:
            connection.request("POST", "/", json.dumps(body), {"Content-Type": "application/json"})
            return json.load(connection.getresponse())

    def answer(self, request: Request) -> Any:
        self.requests.append(request["method"])
        fault = self.fault
        answer = fault(request) if fault else None
        return self.forward(request["method"], *request["params"]) if answer is None else answer

    def behind(self, blocks: int, methods: tuple[str, ...] | None = None) -> Fault:
        """Return a fault that answers as the node did some blocks ago, for all methods or for these."""
        head = max(0, int(self.forward("eth_blockNumber")["result"], 16) - blocks)

        def fault(request: Request) -> Any:
            method, params = request["method"], request["params"]
            if methods is not None and method not in methods:
                return None
            if method == "eth_getBlockByNumber" and params[0] == "latest":
                return self.forward(method, hex(head), False)
            if method == "eth_getLogs" and "blockHash" in params[0]:
                block = self.forward("eth_getBlockByHash", params[0]["blockHash"], False)["result"]
                return error(-32000, "unknown block") if int(block["number"], 16) > head else None
            if method == "eth_getLogs":
                log_filter = params[0]
                if int(log_filter["fromBlock"], 16) > head:
                    return result([])
                end = hex(min(head, int(log_filter["toBlock"], 16)))
                return self.forward(method, {**log_filter, "toBlock": end})
            if method == "eth_getBlockByNumber" and int(params[0], 16) > head:
                return result(None)
            if method in ("eth_getTransactionReceipt", "eth_getTransactionByHash"):
                answer = self.forward(method, *params)["result"]
                return result(answer if answer and int(answer["blockNumber"] or "0", 16) <= head else None)
            if method in ("eth_call", "eth_estimateGas", "eth_getTransactionCount", "eth_getBalance"):
                if not str(params[-1]).startswith("0x"):
                    return self.forward(method, params[0], hex(head))
                return error(-32000, "header not found") if int(params[-1], 16) > head else None
            return None

        return fault

    def passes_on(self, answer: Any) -> Fault:
        """Transactions reach the real node, but their sender gets this answer."""

        def fault(request: Request) -> Any:
            if request["method"] != SEND:
                return None
            self.forward(SEND, *request["params"])
            return answer

        return fault


def always(answer: Any, *methods: str) -> Fault:
    """Return a fault that gives one answer to all methods, or to these."""
    return lambda request: answer if not methods or request["method"] in methods else None


def short_ranges(request: Request) -> Any:
    blocks = request["params"][0] if request["method"] == "eth_getLogs" else {}
    if "toBlock" in blocks and int(blocks["toBlock"], 16) - int(blocks["fromBlock"], 16) >= 10:
        return error(-32000, "block range too large, maximum allowed is 10 blocks")
    return None


def invented_height(request: Request) -> Any:
    if request["method"] == "eth_getBlockByNumber" and request["params"][0] == "latest":
        return result({"number": "0xffffff", "hash": "0x" + "66" * 32, "timestamp": "0x1"})
    return None


MODES: dict[str, Callable[[FaultyNode], Fault]] = {
    "behind": lambda node: node.behind(8),
    "swallows transactions": lambda _: always(result("0x" + "00" * 32), SEND),
    "error with a name": lambda _: always(error("RATE_LIMITED", "slow down")),
    "logs behind": lambda node: node.behind(8, ("eth_getLogs",)),
    "error with a number": lambda _: always(error(-32005, "limit exceeded")),
    "hangs up after sending": lambda node: node.passes_on(HANG_UP),
    "status 503": lambda _: always((503, "<html>busy</html>")),
    "no logs": lambda _: always(result([]), "eth_getLogs"),
    "hangs": lambda _: always(HANG),
    "short ranges": lambda _: short_ranges,
    "state behind": lambda node: node.behind(8, ("eth_call", "eth_estimateGas", "eth_getTransactionCount")),
    "error after sending": lambda node: node.passes_on(error(-32603, "internal error")),
    "empty views": lambda _: always(result("0x"), "eth_call"),
    "refuses transactions": lambda _: always(error(-32005, "limit exceeded"), SEND),
    "invents a height": lambda _: invented_height,
    "no receipts": lambda _: always(result(None), "eth_getTransactionReceipt"),
}
"""Every way to misbehave that all programs have to survive."""


def result(value: Any) -> Any:
    return {"jsonrpc": "2.0", "id": 1, "result": value}


def error(code: Any, message: str, **more: Any) -> Any:
    return {"jsonrpc": "2.0", "id": 1, "error": {"code": code, "message": message, **more}}


@contextmanager
def faulty_node(upstream: str | None = None) -> Iterator[FaultyNode]:
    """Serve until the end of the block."""

    class Handler(BaseHTTPRequestHandler):
        def log_message(self, *_: Any) -> None:
            pass

        def do_POST(self) -> None:
            answer = node.answer(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            with suppress(ConnectionError):
                if answer is HANG:
                    self.rfile.read()  # This blocks until the client gives up.
                elif answer is not HANG_UP:
                    status, text = answer if isinstance(answer, tuple) else (200, json.dumps(answer))
                    self.send_response(status)
                    self.end_headers()
                    self.wfile.write(text.encode())

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.socket.listen(128)
    node = FaultyNode(upstream, server.server_port)
    Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    try:
        yield node
    finally:
        server.shutdown()
        server.server_close()
