"""Accept the coordinator's TCP connections, with connection limits and timeouts against slow clients.

uvicorn has no such limits, and it would learn of a connection only after the TLS handshake. So `server.py` runs
`Listener`, which accepts the sockets and checks their deadlines. It hands each socket to a `GuardedHttpProtocol`, which
parses HTTP with uvicorn's h11 code. In h11, `their_state` is the client's state, and `our_state` is the server's.
"""

import asyncio
import contextlib
import math
import socket
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, cast

import h11
from starlette.responses import PlainTextResponse
from uvicorn.protocols.http.h11_impl import H11Protocol

from sentinel_market.coordinator.gateway.addresses import ClientAddress, classify_peer
from sentinel_market.coordinator.gateway.gateway import Gateway
from sentinel_market.coordinator.gateway.rate_limiter import RateLimiter
from sentinel_market.network.transport.api import KEEP_ALIVE_SECONDS, MIN_BYTES_PER_SECOND

MAX_HEADER_BYTES: Final = 16 * 1024
WRITE_BYTES: Final = 64 * 1024
"""The chunk size of a response, and the high-water mark of the write buffer."""
_HEADER_SLICE_BYTES: Final = 1024
_LINGER_SECONDS: Final = 2
"""The lingering close: a client whose upload is no longer read has this long to receive the response."""
_CONNECTIONS_PER_SECOND: Final = 20
_REFUSALS: Final = {
    "address_connections": "too many connections are open from your address",
    "connection_rate": "your address opens connections too quickly",
}
_REFUSAL_ADVICE: Final = "try again in some seconds, or ask the operator to raise --max-address-connections"
_EXPLANATIONS_PER_SECOND: Final = 2
_EXPLANATIONS_AT_ONCE: Final = 32
"""An explanation costs a TLS handshake. Beyond this burst and the rate above, a refused connection is just closed."""
_SWEEP_SECONDS: Final = 0.5
# Every TLS connection begins with this byte.
_TLS_HANDSHAKE: Final = b"\x16"
_USE_TLS_RESPONSE: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 48\r\nConnection: close\r\n\r\n"
    b"this port uses TLS; begin the address with https"
)


class _TransportWithClose:
    """A proxy of a transport that overrides `close`. See `GuardedHttpProtocol.connection_made`."""

    def __init__(self, transport: asyncio.Transport, close: Callable[[], None]) -> None:
        self._transport = transport
        self.close = close

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)


class GuardedHttpProtocol(H11Protocol):
    """uvicorn's HTTP protocol, with read and write timeouts and limits on headers and pipelining.

    Attributes:
        idle_deadline: The monotonic time by which the headers of the next request must be complete.
        ended: A signal that is set when the connection is lost.
    """

    idle_deadline = math.inf
    _write_deadline = math.inf
    _pipelined_bytes = 0
    _has_stopped_reading = False
    ended: asyncio.Event

    def is_overdue(self, now: float) -> bool:
        """Return whether the client has timed out, in sending its next request or in reading a response."""
        if now > self._write_deadline:
            return True
        return now > self.idle_deadline and not self._is_serving()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Wrap the transport, so that `close` is delayed while the client is still sending a body.

        Closing at once would reset the connection, and the client could lose the response.
        """

        def close() -> None:
            if self.conn.their_state is h11.SEND_BODY and self.conn.our_state is h11.CLOSED:
                self._stop_reading()
            elif not transport.is_closing():  # A TLS transport that was closed twice can no longer be aborted.
                transport.close()

        super().connection_made(transport)
        transport.set_write_buffer_limits(high=WRITE_BYTES)
        self.transport = cast("asyncio.Transport", _TransportWithClose(transport, close))

    def data_received(self, data: bytes) -> None:
        """Parse headers in slices, because h11 checks their size only while they are incomplete."""
        while data and self.conn.their_state is h11.IDLE and not self.transport.is_closing():
            super().data_received(data[:_HEADER_SLICE_BYTES])
            data = data[_HEADER_SLICE_BYTES:]
        if not data or self.transport.is_closing():
            return
        # The headers are complete. The remaining bytes are the body, or else a further (pipelined) request.
        is_body = self.conn.their_state is h11.SEND_BODY
        if not is_body:
            self._pipelined_bytes += len(data)
        # No route takes a body in chunks, and tiny chunks are slow to parse. No client of ours pipelines requests.
        is_chunked = is_body and any(name == b"transfer-encoding" for name, _ in self.headers)
        if self._has_stopped_reading or is_chunked or self._pipelined_bytes > MAX_HEADER_BYTES:
            self._stop_reading()
        else:
            super().data_received(data)

    def on_response_complete(self) -> None:
        """Set the deadline for the next request."""
        self.idle_deadline = time.monotonic() + KEEP_ALIVE_SECONDS + self._flush_seconds()
        super().on_response_complete()
        if self._has_stopped_reading:
            self._stop_reading()

    def send_400_response(self, msg: str) -> None:
        """Respond to a malformed request with 400, or abort if a response has already begun."""
        if self.conn.our_state is h11.IDLE:
            super().send_400_response(msg)
            return
        if self.cycle is not None:
            self.cycle.disconnected = True
        self.transport.abort()

    def pause_writing(self) -> None:
        """Start the write timeout."""
        self._write_deadline = time.monotonic() + KEEP_ALIVE_SECONDS + self._flush_seconds()
        super().pause_writing()

    def resume_writing(self) -> None:
        """Cancel the write timeout."""
        self._write_deadline = math.inf
        super().resume_writing()

    def shutdown(self) -> None:
        """End the connection after its request. The server does not wait for a TLS client to close its side."""
        if self._is_serving():
            super().shutdown()
        else:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell the listener that the connection has ended."""
        self.ended.set()
        super().connection_lost(exc)
        self._unset_keepalive_if_required()
        # The wrapper's `close` refers to this object. That cycle would keep the TLS buffers until a full collection.
        del self.transport.close

    def _is_serving(self) -> bool:
        return self.cycle is not None and not self.cycle.response_complete

    def _flush_seconds(self) -> float:
        """Return the time that the client may take to read the buffered bytes, at the minimum speed."""
        if self.transport.is_closing():
            return 0
        return self.transport.get_write_buffer_size() / MIN_BYTES_PER_SECOND

    def _stop_reading(self) -> None:
        """Stop reading, and close the connection after the linger time."""
        self._has_stopped_reading = True
        self.idle_deadline = min(self.idle_deadline, time.monotonic() + _LINGER_SECONDS)
        if not self.transport.is_closing():
            self.flow.pause_reading()


@dataclass(eq=False)
class _Connection:
    """An accepted socket.

    Attributes:
        exceeded_limit: The key of `_REFUSALS` that is its only response, or None if it is served.
        http: It is None until the first byte has come and the TLS handshake is done.
    """

    socket: socket.socket
    client: ClientAddress
    deadline: float
    exceeded_limit: str | None
    http: GuardedHttpProtocol | None = None

    def is_overdue(self, now: float) -> bool:
        if self.http is None:
            return now > self.deadline
        return self.http.is_overdue(now)


class Listener:
    """Serves the connections of a listening socket.

    At the limit of connections, the address with the most connections relative to its own limit loses its oldest. So a
    few addresses cannot keep the others out.
    """

    def __init__(self, listening: socket.socket, gateway: Gateway, *, tls: ssl.SSLContext | None) -> None:
        self._listening = listening
        self._settings = gateway.settings
        self._tls = tls
        self._metrics = gateway.metrics
        self._shares = gateway.shares
        self._limiter = RateLimiter(_CONNECTIONS_PER_SECOND, 2 * gateway.settings.max_address_connections)
        self._explanation_limiter = RateLimiter(_EXPLANATIONS_PER_SECOND, _EXPLANATIONS_AT_ONCE)
        self._by_address: dict[str, list[_Connection]] = {}
        self._connections: set[_Connection] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, create_http: Callable[[], GuardedHttpProtocol]) -> None:
        """Accept connections until the task is cancelled."""
        loop = asyncio.get_running_loop()
        self._listening.setblocking(False)
        sweeper = asyncio.create_task(self._abort_overdue_connections())
        try:
            while True:
                await _wait_until_readable(self._listening)
                try:
                    accepted, peer = self._listening.accept()
                except BlockingIOError, ConnectionError:
                    continue
                except OSError:  # The process has no file descriptor left.
                    await asyncio.sleep(0.1)
                    continue
                connection = self._admit(accepted, classify_peer(peer[0], self._settings))
                if connection:
                    task = loop.create_task(self._serve(connection, create_http))
                    self._tasks.add(task)
                    task.add_done_callback(self._tasks.discard)
        finally:
            sweeper.cancel()

    def _admit(self, accepted: socket.socket, client: ClientAddress) -> _Connection | None:
        reason = self._check_limits(client)
        is_full = len(self._connections) >= self._settings.max_connections
        if reason:
            self._metrics.refusals.labels(reason).inc()
            if is_full or self._explanation_limiter.acquire(client.ip, 1, now=time.monotonic()) > 0:
                accepted.close()
                return None
        if is_full:
            self._abort(self._by_address[max(self._by_address, key=self._measure_load)][0], "connections")
        connection = _Connection(accepted, client, time.monotonic() + self._settings.header_seconds, reason)
        self._connections.add(connection)
        self._metrics.connections.inc()
        self._by_address.setdefault(client.ip, []).append(connection)
        return connection

    def _measure_load(self, ip: str) -> float:
        """Return an address's connections, scaled as its limit is, so that strangers cannot evict a fleet first."""
        return len(self._by_address[ip]) / self._shares.get_scale(ip, now=time.monotonic())

    def _check_limits(self, client: ClientAddress) -> str | None:
        """Count a new connection. Return the name of the limit that it exceeds, or None."""
        if client.is_exempt or client.is_proxy:
            return None
        now = time.monotonic()
        scale = self._shares.get_scale(client.ip, now=now)
        if len(self._by_address.get(client.ip, ())) >= scale * self._settings.max_address_connections:
            return "address_connections"
        if self._limiter.acquire(client.ip, 1 / scale, now=now) > 0:
            return "connection_rate"
        return None

    async def _serve(self, connection: _Connection, create_http: Callable[[], GuardedHttpProtocol]) -> None:
        accepted = connection.socket
        try:
            accepted.setblocking(False)
            await _wait_until_readable(accepted)  # Waiting first means that a silent connection gets no buffers.
            if self._tls is not None and accepted.recv(1, socket.MSG_PEEK) != _TLS_HANDSHAKE:
                accepted.recv(MAX_HEADER_BYTES)
                accepted.send(_USE_TLS_RESPONSE)
                return
            http = create_http()
            if connection.exceeded_limit:  # Clients take 503 for an outage, and wait until it is over.
                text = f"{_REFUSALS[connection.exceeded_limit]}; {_REFUSAL_ADVICE}"
                http.app = PlainTextResponse(text, 503, {"Connection": "close", "Retry-After": "5"})
            http.idle_deadline = connection.deadline
            http.ended = asyncio.Event()
            await asyncio.get_running_loop().connect_accepted_socket(lambda: http, accepted, ssl=self._tls)
            connection.http = http
            await http.ended.wait()
        except OSError:
            pass  # The client has hung up, or its handshake has failed.
        finally:
            self._forget(connection)
            if connection.http is None:
                accepted.close()
            else:
                connection.http.transport.abort()

    async def _abort_overdue_connections(self) -> None:
        while True:
            await asyncio.sleep(_SWEEP_SECONDS)
            now = time.monotonic()
            for connection in list(self._connections):
                if connection.is_overdue(now):
                    self._abort(connection, "slow")

    def _abort(self, connection: _Connection, reason: str) -> None:
        self._metrics.refusals.labels(reason).inc()
        self._forget(connection)
        if connection.http is not None:
            connection.http.transport.abort()
            return
        with contextlib.suppress(OSError):
            connection.socket.shutdown(socket.SHUT_RDWR)  # This wakes `_serve`, which closes the socket.

    def _forget(self, connection: _Connection) -> None:
        if connection in self._connections:
            self._connections.remove(connection)
            self._metrics.connections.dec()
            siblings = self._by_address[connection.client.ip]
            siblings.remove(connection)
            if not siblings:
                del self._by_address[connection.client.ip]


async def _wait_until_readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    descriptor = sock.fileno()
    loop.add_reader(descriptor, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(descriptor)
