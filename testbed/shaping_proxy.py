"""A TCP proxy with the bandwidth and the latency of a home link. It needs neither root nor `netem`.

It shapes the payload only, so it has no packet headers, losses or slow start.
"""

import asyncio
import threading
from contextlib import suppress
from typing import Final, Self

from sentinel_market.network.testnet.process import HOST

_CHUNK_BYTES: Final = 1 << 15
_QUEUE_SECONDS: Final = 0.02
"""A connection may queue this far ahead, so that the link stays busy while the proxy waits for the CPU."""


class _Direction:
    """One direction of a link. All connections share its bandwidth, in the order in which their chunks arrive."""

    def __init__(self, bits_per_second: float, delay_seconds: float) -> None:
        self._bits_per_second = bits_per_second
        self._delay_seconds = delay_seconds
        self._free_at = 0.0

    async def forward(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        """Copy a stream to its end, and then close the sink."""
        loop = asyncio.get_running_loop()
        in_transit: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
        delivery = asyncio.create_task(_deliver(in_transit, sink))
        with suppress(OSError):
            while data := await source.read(_CHUNK_BYTES):
                self._free_at = max(self._free_at, loop.time()) + 8 * len(data) / self._bits_per_second
                in_transit.put_nowait((self._free_at + self._delay_seconds, data))
                await asyncio.sleep(self._free_at - _QUEUE_SECONDS - loop.time())
        in_transit.put_nowait((0.0, b""))
        await delivery


async def _deliver(in_transit: asyncio.Queue[tuple[float, bytes]], sink: asyncio.StreamWriter) -> None:
    """Write each chunk at its time of arrival. An empty chunk ends the stream."""
    loop = asyncio.get_running_loop()
    try:
        with suppress(OSError):
            while True:
                arrives_at, data = await in_transit.get()
                if not data:
                    return
                await asyncio.sleep(arrives_at - loop.time())
                sink.write(data)
                await sink.drain()
    finally:
        sink.close()


class ShapingProxy:
    """A context manager that forwards the connections of one machine from `url` to a port of this machine.

    Args:
        uplink, downlink: The bits per second from and to the clients.
        round_trip: The seconds of a round trip. A new connection takes one more for its handshake.
    """

    def __init__(self, port: int, *, uplink: float, downlink: float, round_trip: float) -> None:
        self._port = port
        self._round_trip = round_trip
        self._up = _Direction(uplink, round_trip / 2)
        self._down = _Direction(downlink, round_trip / 2)
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._closed = asyncio.Event()
        self._thread = threading.Thread(target=lambda: self._runner.run(self._closed.wait()), daemon=True)

    def __enter__(self) -> Self:
        self._server = self._runner.run(asyncio.start_server(self._connect, HOST, 0))
        self.url = f"http://{HOST}:{self._server.sockets[0].getsockname()[1]}"
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._runner.get_loop().call_soon_threadsafe(self._closed.set)
        self._thread.join()
        self._server.close()
        self._runner.close()

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.CancelledError):
            await asyncio.sleep(self._round_trip)
            server_reader, server_writer = await asyncio.open_connection(HOST, self._port)
            await asyncio.gather(self._up.forward(reader, server_writer), self._down.forward(server_reader, writer))
        writer.close()
