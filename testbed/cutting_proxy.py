"""A TCP proxy that breaks long connections, as a bad home link does, and counts the bytes of each HTTP request."""

import re
import socket
import threading
from contextlib import suppress
from dataclasses import dataclass
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Final, Self

from sentinel_market.network.testnet.process import HOST

_CHUNK_BYTES: Final = 1 << 18
_REQUEST_LINE: Final = re.compile(rb"([A-Z]{3,7}) (/\S*) HTTP/1\.1\r\n")


@dataclass
class Exchange:
    """A request and its response. `sent` and `received` are the client's bytes, with the headers."""

    method: str = ""
    target: str = ""
    response_head: str = ""
    sent: int = 0
    received: int = 0


class CuttingProxy(ThreadingTCPServer):
    """A context manager that forwards plain HTTP from `url` to a port of this machine.

    Args:
        cut_after: Each connection is closed after this many bytes, counted over both directions. None never cuts.
    """

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, port: int, *, cut_after: int | None = None) -> None:
        super().__init__((HOST, 0), _Connection)
        self.url = f"http://{HOST}:{self.server_address[1]}"
        self.target_port = port
        self.cut_after = cut_after
        self.exchanges: list[Exchange] = []
        self.num_cuts = 0
        self.lock = threading.Lock()

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.1,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    @property
    def sent(self) -> int:
        """The bytes that all clients have sent."""
        return sum(exchange.sent for exchange in self.exchanges)

    @property
    def received(self) -> int:
        """The bytes that all clients have received."""
        return sum(exchange.received for exchange in self.exchanges)


class _Connection(BaseRequestHandler):
    server: CuttingProxy

    def handle(self) -> None:
        self._exchange = Exchange()
        self._bytes_left = self.server.cut_after
        with suppress(OSError), socket.create_connection((HOST, self.server.target_port)) as upstream:
            responses = threading.Thread(target=self._forward, args=(upstream, self.request), daemon=True)
            responses.start()
            self._forward(self.request, upstream)
            responses.join()

    def _forward(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while self._bytes_left != 0 and (data := source.recv(_CHUNK_BYTES)):
                with self.server.lock:
                    data = self._truncate(data)
                    self._count(data, is_request=source is self.request)
                sink.sendall(data)
        for end in (source, sink):  # This also ends the other direction.
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def _truncate(self, data: bytes) -> bytes:
        if self._bytes_left is None:
            return data
        data = data[: self._bytes_left]
        self._bytes_left -= len(data)
        if data and self._bytes_left == 0:
            self.server.num_cuts += 1
        return data

    def _count(self, data: bytes, *, is_request: bool) -> None:
        if not is_request:
            if not self._exchange.received:
                self._exchange.response_head = data.partition(b"\r\n\r\n")[0].decode("latin-1")
            self._exchange.received += len(data)
            return
        # A client awaits each response, so a request always begins a chunk.
        line = _REQUEST_LINE.match(data)
        if line is not None:
            self._exchange = Exchange(line[1].decode(), line[2].decode())
            self.server.exchanges.append(self._exchange)
        self._exchange.sent += len(data)
