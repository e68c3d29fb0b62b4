"""Talking to other seats: signed envelopes over their gRPC port, each answered by one message."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from itertools import chain

import blake3
import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from sentinel_market.domain.messages import SeatEnvelope
from sentinel_market.errors import PeerGone, PeerSlow, ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.parts import CHANNEL_OPTIONS, TELL, Assembler, grpc_target, split
from sentinel_market.wire.signed import to_wire
from verifier.context import SeatContext
from verifier.links import timeouts
from verifier.links.message_sizes import WITH_TENSORS, answer_bytes, number_of

log = logging.getLogger("verifier")

UNKNOWN_BOOT = bytes(32)
BUSY_SECONDS = 0.2
GONE_SECONDS = 3.0
"""A seat where nobody listens for so long is dead."""
SLOW_SECONDS = 15.0
"""One that is there may be silent for longer: its machine may be busy, and going on without it repeats a step."""


class Silence:
    """For how long a seat did not answer. It begins with the first failure, not with the last answer: when this process
    itself stood still, nobody else was silent."""

    def __init__(self, patience: float | None = None) -> None:
        """``patience``: seconds that are borne, whatever fails; without it GONE_SECONDS and SLOW_SECONDS."""
        self._limits = (GONE_SECONDS, SLOW_SECONDS) if patience is None else (patience, patience)
        self._since = math.inf
        self._refused_since = math.inf

    def is_over(self, error: Exception) -> bool:
        """After another failure: whether it has lasted too long."""
        now = timeouts.now()
        self._since = min(self._since, now)
        nobody = isinstance(error, PeerGone) and not isinstance(error, PeerSlow)
        self._refused_since = min(self._refused_since, now) if nobody else math.inf
        gone, slow = self._limits
        return now - self._refused_since > gone or now - self._since > slow


class PeerClient:
    """Sends to the other seats of the job; ``verifier.links.peer_server`` receives."""

    def __init__(self, context: SeatContext, endpoint_of: Callable[[str], str | None]) -> None:
        """``endpoint_of(account)``: where a seat listens, or None."""
        self.context = context
        self._endpoint_of = endpoint_of
        self._channels: dict[str, tuple[str, grpc.aio.Channel]] = {}
        self.unreached = {seat.account for seat in context.others}
        """Accounts that did not answer the gossip's last question."""
        self.silent: set[str] = set()
        """Those of them that have not answered for long. Only the gossip still asks them."""
        # Wall-clock start: a restarted seat goes on above everything that it sent before.
        self._sequence = time.time_ns()
        self._boots: dict[str, bytes] = {}
        """account -> the process of that seat that answered last"""

    def _channel(self, account: str) -> grpc.aio.Channel:
        endpoint = self._endpoint_of(account)  # a seat that starts again may listen elsewhere
        if endpoint is None:
            raise PeerGone(f"seat {account} has not announced where it listens")
        if self._channels.get(account, ("",))[0] != endpoint:
            channel = grpc.aio.insecure_channel(grpc_target(endpoint), options=CHANNEL_OPTIONS)
            self._channels[account] = endpoint, channel
        return self._channels[account][1]

    async def ask(self, account: str, message: pb.SeatMessage, time_limit: float = 10.0) -> pb.SeatMessage:
        """One question, one answer. The time that tensors need to travel is added to ``time_limit``. Raises PeerGone,
        or ProtocolError with the peer's own code."""
        if message.WhichOneof("kind") in WITH_TENSORS:
            time_limit += self.context.pace.transfer
        until = timeouts.now() + time_limit
        met = False
        while True:
            if account in self.silent and not message.HasField("sync"):
                raise PeerGone(f"seat {account} does not answer")
            boot = self._boots.get(account, UNKNOWN_BOOT)
            try:
                answer = await self._call(account, message, boot, until - timeouts.now())
            except PeerSlow:
                # gRPC's clock went on while this process stood still: what is left of the limit is for another try.
                if timeouts.now() + BUSY_SECONDS >= until:
                    raise
                await asyncio.sleep(BUSY_SECONDS)
                continue
            if answer.WhichOneof("kind") != "error":
                return answer
            code, text = answer.error.code, answer.error.message
            if code == "boot" and not met and len(answer.error.boot) == len(UNKNOWN_BOOT):
                # Who made it up would only get something signed that no other process takes.
                if boot != UNKNOWN_BOOT:
                    log.info("seat %s has started anew", account)
                self._boots[account], met = answer.error.boot, True
            elif code in {"busy", "timeout"} and timeouts.now() + BUSY_SECONDS < until:
                await asyncio.sleep(BUSY_SECONDS)
            elif code in {"boot", "busy", "timeout"}:
                raise PeerSlow(f"seat {account}: {code}: {text}")
            else:
                raise ProtocolError(code, text)

    async def _call(self, account: str, message: pb.SeatMessage, boot: bytes, time_limit: float) -> pb.SeatMessage:
        body = message.SerializeToString()
        announced = pb.Part(data=self._announce(account, message, body, boot))
        task = asyncio.current_task()
        cancellations = task.cancelling() if task else 0
        try:
            call = self._channel(account).stream_stream(
                TELL, request_serializer=pb.Part.SerializeToString, response_deserializer=pb.Part.FromString
            )(chain([announced], split(body)), timeout=max(time_limit, 0.0))
            assembler = Assembler(answer_bytes(self.context, message.WhichOneof("kind")))
            async for part in call:
                whole = assembler.feed(part)
                if whole is not None:
                    return pb.SeatMessage.FromString(whole)
        except grpc.aio.AioRpcError as error:
            # A limit that the other end notices first comes back as one of several codes; only these say that no
            # connection could be had, or that the seat's run is over and it serves only files.
            kind = (
                PeerGone if error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.UNIMPLEMENTED) else PeerSlow
            )
            raise kind(f"seat {account}: {error.code().name}") from error
        except DecodeError as error:
            raise ProtocolError("message", f"seat {account} answered with no message of this protocol") from error
        finally:
            if task and task.cancelling() > cancellations:  # gRPC swallows one that comes just as the call ends
                raise asyncio.CancelledError
        raise PeerGone(f"seat {account} gave no answer")

    def _announce(self, recipient: str, message: pb.SeatMessage, body: bytes, boot: bytes) -> bytes:
        c = self.context
        self._sequence += 1
        kind, hashed = number_of(message), blake3.blake3(body).digest()
        envelope = SeatEnvelope(c.job_id, c.account, recipient, boot, self._sequence, kind, len(body), hashed)
        return to_wire(c.sign(envelope))

    async def broadcast(self, message: pb.SeatMessage, but: str = "") -> None:
        """Tell every other seat that can be reached, except the account ``but``."""

        async def tell(account: str) -> None:
            try:
                await self.insist(account, message)
            except (PeerGone, ProtocolError) as error:
                log.info("seat %s did not hear a %s: %s", account, message.WhichOneof("kind"), error)

        await asyncio.gather(*(tell(seat.account) for seat in self.context.others if seat.account != but))

    async def insist(self, account: str, message: pb.SeatMessage, patience: float | None = None) -> pb.SeatMessage:
        """Ask again and again for ``patience`` seconds; without it, for as long as the seat is not taken for dead.
        Raises PeerGone, never for a single failure."""
        silence = Silence(patience)
        while True:
            try:
                return await self.ask(account, message)
            except PeerGone as error:
                if account in self.silent or silence.is_over(error):
                    raise
                await asyncio.sleep(0.2)

    async def close(self) -> None:
        for _, channel in self._channels.values():
            await channel.close()
