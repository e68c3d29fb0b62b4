"""Crowds of strangers at a seat: what they take up is bounded, and whoever is known keeps its place or finds one."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.parts import TELL, WORK
from tests.verifier.rig import OneSeat, RawWorker
from tests.verifier.test_seats import PING
from verifier.links import connections
from verifier.links.connections import STREAMS

PATIENCE = 30.0


def with_seat(tmp_path: Path, story: Callable[[OneSeat], Awaitable[None]]) -> None:
    async def run() -> None:
        async with OneSeat(tmp_path) as one:
            await story(one)

    asyncio.run(run())


class Raw:
    """A connection that speaks HTTP/2 as badly as it likes, from any address of this machine."""

    def __init__(self, port: int, source: str = "127.0.0.1") -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), source_address=(source, 0))
        self._socket.setblocking(False)
        self._came = b""

    def is_open(self) -> bool:
        with contextlib.suppress(BlockingIOError):
            try:
                while data := self._socket.recv(1 << 16):
                    self._came += data
            except ConnectionError:
                pass
            return False
        return True

    def close(self) -> None:
        self._socket.close()

    async def unfinished(self, method: str, streams: int, size: int) -> int:
        """Begin a message of ``size`` bytes on each stream, all but the last byte; returns how many bytes the other end
        took and did not drop, once nothing moves any more."""
        loop = asyncio.get_running_loop()
        headers = {":method": "POST", ":scheme": "http", ":path": method, ":authority": "seat", "te": "trailers"}
        headers["content-type"] = "application/grpc"
        texts = [text.encode() for header in headers.items() for text in header]
        block = b"".join(b"\0" * (i % 2 == 0) + bytes([len(text)]) + text for i, text in enumerate(texts))
        await loop.sock_sendall(self._socket, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(4, 0, 0))
        initial = shared = 65535
        window: dict[int, int] = {}
        sent: dict[int, int] = {}
        while True:
            for stream in list(window):
                while (most := min(16384, window[stream], shared, size + 4 - sent[stream])) > 0:
                    data = (struct.pack(">BI", 0, size) if not sent[stream] else b"") + bytes(most)
                    data = data[:most]
                    await loop.sock_sendall(self._socket, _frame(0, 0, stream, data))
                    window[stream], shared, sent[stream] = window[stream] - most, shared - most, sent[stream] + most
            try:
                async with asyncio.timeout(1.0):
                    kind, flags, stream, data = await self._frame()
            except TimeoutError:
                return sum(sent[stream] for stream in window)
            if kind == 4 and not flags:
                settings = dict(struct.iter_unpack(">HI", data))
                window = {stream: left + settings.get(4, initial) - initial for stream, left in window.items()}
                initial = settings.get(4, initial)
                await loop.sock_sendall(self._socket, _frame(4, 1, 0))
                for new in range(1, 2 * streams, 2) if not sent else ():
                    await loop.sock_sendall(self._socket, _frame(1, 4, new, block))
                    window[new], sent[new] = initial, 0
            elif kind == 8 and not stream:
                shared += int.from_bytes(data, "big")
            elif kind == 8 and stream in window:
                window[stream] += int.from_bytes(data, "big")
            elif kind in {1, 3}:  # an answer, or a reset: this stream is over
                window.pop(stream, None)
            elif kind == 6 and not flags:
                await loop.sock_sendall(self._socket, _frame(6, 1, 0, data))

    async def _frame(self) -> tuple[int, int, int, bytes]:
        while len(self._came) < 9 or len(self._came) < 9 + int.from_bytes(self._came[:3], "big"):
            self._came += await asyncio.get_running_loop().sock_recv(self._socket, 1 << 16)
        end = 9 + int.from_bytes(self._came[:3], "big")
        frame, self._came = self._came[:end], self._came[end:]
        return frame[3], frame[4], int.from_bytes(frame[5:9], "big"), frame[9:]


def _frame(kind: int, flags: int, stream: int, data: bytes = b"") -> bytes:
    return struct.pack(">I", len(data))[1:] + bytes([kind, flags]) + struct.pack(">I", stream) + data


@pytest.mark.parametrize("method", [WORK, TELL])
@pytest.mark.parametrize("size", [100_000, 1_900_000])
def test_unfinished_messages_of_a_stranger_take_little_memory(tmp_path: Path, method: str, size: int) -> None:
    async def story(one: OneSeat) -> None:
        stranger = Raw(one.port)
        held = await stranger.unfinished(method, 120, size)
        assert held < 4 << 20
        stranger.close()

    with_seat(tmp_path, story)


def test_silent_strangers_are_held_and_not_sent_away_for_each_other(tmp_path: Path) -> None:
    """Each would come back at once, and cost more than it does by waiting."""

    async def story(one: OneSeat) -> None:
        worker_server, other, heard = one.seat.worker_server, one.mesh.seat(1), 0
        hear = worker_server._hear_seat

        async def count(*stream: Any) -> pb.SeatMessage:
            nonlocal heard
            heard += 1
            return await hear(*stream)

        worker_server._hear_seat = count

        async def hold(channel: grpc.aio.Channel) -> None:
            while True:
                with contextlib.suppress(grpc.aio.AioRpcError):
                    async for _ in channel.stream_stream(TELL)():
                        pass

        own = (("grpc.use_local_subchannel_pool", 1),)
        crowd = [grpc.aio.insecure_channel(f"127.0.0.1:{one.port}", options=own) for _ in range(8)]
        silent = [asyncio.create_task(hold(channel)) for channel in crowd for _ in range(2 * STREAMS)]
        async with asyncio.timeout(PATIENCE):
            while heard < len(crowd) * STREAMS:
                await asyncio.sleep(0.01)
        before = heard
        for _ in range(20):
            await other.peers.ask(one.seat.context.account, PING)
        assert before == len(crowd) * STREAMS
        assert heard == before + 21, "twenty pings, the first of which had to learn whom it speaks to"
        for task in silent:
            task.cancel()
        await asyncio.gather(*silent, return_exceptions=True)
        for channel in crowd:
            await channel.close()
        await other.peers.close()

    with_seat(tmp_path, story)


def test_a_crowd_keeps_nobody_out_who_is_known(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "STRANGERS", 30)
    monkeypatch.setattr(connections, "LOOK_SECONDS", 0.1)

    async def story(one: OneSeat) -> None:
        seat, workers = one.seat, one.mesh.roster.worker_keys
        other = one.mesh.seat(1)
        first = RawWorker(seat, one.port, workers[0], 0)
        await first.shake_hands()
        await other.peers.ask(seat.context.account, PING)
        session = seat.worker_server.sessions[0]
        for _ in range(2):
            crowd = [Raw(one.port) for _ in range(150)]
            async with asyncio.timeout(PATIENCE):
                while sum(stranger.is_open() for stranger in crowd) > 30:
                    await asyncio.sleep(0.05)
            late = RawWorker(seat, one.port, workers[1], 1)
            await late.shake_hands()
            await late.close()
            await other.peers.ask(seat.context.account, PING)
            for stranger in crowd:
                stranger.close()
        assert seat.worker_server.sessions[0] is session
        assert not session.closed
        session.send(pb.ToWorker(record=pb.SignedRecord(previous=b"one")))
        await first.hear("record")
        await first.close()
        await other.peers.close()

    with_seat(tmp_path, story)


def test_the_address_with_the_most_strangers_makes_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "STRANGERS", 30)

    async def story(one: OneSeat) -> None:
        few = [Raw(one.port, "127.0.0.2") for _ in range(3)]
        files = len(list(Path("/dev/fd").iterdir()))
        one.seat.worker_server._connections.make_room(one.port)
        assert len(list(Path("/dev/fd").iterdir())) <= files + len(few), "a look leaves nothing open"
        many = [Raw(one.port, "127.0.0.3") for _ in range(30)]
        async with asyncio.timeout(PATIENCE):
            while all(stranger.is_open() for stranger in many):
                await asyncio.sleep(0.05)
        assert all(stranger.is_open() for stranger in few)
        for stranger in [*few, *many]:
            stranger.close()

    with_seat(tmp_path, story)
