"""What other seats say: who speaks, and how much it may say, is known before any of it is held in memory.

A stream begins with a small signed envelope that announces the message. Only a seat of this job, for this process,
once, within the size of its kind and within its own share of this seat's memory is let in; then the message follows.
"""

from __future__ import annotations

import logging
import secrets
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import blake3
from google.protobuf.message import DecodeError

from sentinel_market.domain.messages import SeatEnvelope
from sentinel_market.errors import ProtocolError, SentinelError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.parts import MIN_BYTES_PER_SECOND, Assembler
from sentinel_market.wire.signed import message_of
from verifier.context import SeatContext
from verifier.links import timeouts
from verifier.links.message_sizes import SEAT_MESSAGE_BYTES, control_bytes, kind_of, question_bytes

log = logging.getLogger("verifier")

ENVELOPE_BYTES = 1 << 10
IDLE_SECONDS = 10.0
"""Between two parts of a message."""
MAX_STREAMS = 64
"""Messages of one seat that come in or are being answered at a time."""
REMEMBERED = 1 << 12
"""Sequences of one seat."""


@dataclass
class _Share:
    """What one seat takes up here, so that none can take what another one needs. ``large``: bytes of messages that are
    larger than a control message; ``seen``: its last sequences, ``floor``: the highest one that is forgotten."""

    streams: int = 0
    large: int = 0
    seen: OrderedDict[int, None] = field(default_factory=OrderedDict)
    floor: int = 0


class PeerServer:
    """Receives; ``verifier.links.peer_client`` sends."""

    def __init__(
        self, context: SeatContext, handle: Callable[[str, pb.SeatMessage], Awaitable[pb.SeatMessage]]
    ) -> None:
        """``handle(sender account, message)`` answers; a ProtocolError becomes an Error answer."""
        self.context = context
        self._handle = handle
        # What was said to an earlier process of this seat, and recorded, names another boot.
        self.boot = secrets.token_bytes(32)
        self._shares = {account: _Share() for account in context.hot_keys}

    async def hear(self, parts: AsyncIterator[pb.Part], proved: Callable[[str], None]) -> pb.SeatMessage:
        """One stream, to its answer. Whatever comes, the answer says what was wrong with it. ``proved`` hears the
        sender's account before the message is there."""
        try:
            return await self._answer(aiter(parts), proved)
        except ProtocolError as error:
            boot = self.boot if error.code == "boot" else b""
            return _error(error.code, str(error), boot)
        except SentinelError as error:
            return _error("unavailable", str(error))
        except DecodeError:
            return _error("message", "not a message of this protocol")
        except (ValueError, TypeError, LookupError) as error:
            # Members that cannot be: a hash of 31 bytes, an address that is none.
            log.warning("refused a message of a seat: %r", error)
            return _error("message", str(error)[:200])

    async def _answer(self, parts: AsyncIterator[pb.Part], proved: Callable[[str], None]) -> pb.SeatMessage:
        envelope = self._admit(await self._envelope(parts))
        proved(envelope.sender)
        with self._room(envelope):
            message = pb.SeatMessage.FromString(await self._body(parts, envelope))
            if message.WhichOneof("kind") != kind_of(envelope.kind):
                raise ProtocolError("message", f"a {message.WhichOneof('kind')}, announced as {kind_of(envelope.kind)}")
            return await self._handle(envelope.sender, message)

    async def _envelope(self, parts: AsyncIterator[pb.Part]) -> bytes:
        try:
            async with timeouts.patience(timeouts.STRANGER_SECONDS):
                part = await anext(parts, None)
        except TimeoutError:
            raise ProtocolError("timeout", "no envelope came in time") from None
        if part is None:
            raise ProtocolError("message", "no envelope came")
        if part.more or len(part.data) > ENVELOPE_BYTES:
            raise ProtocolError("size", f"an envelope is one part of at most {ENVELOPE_BYTES} bytes")
        return part.data

    def _admit(self, signed: bytes) -> SeatEnvelope:
        """Raises ProtocolError: message, job, recipient, seat, signature, boot, replay, size."""
        context, envelope = self.context, message_of(signed, SeatEnvelope)
        if envelope.job_id != context.job_id:
            raise ProtocolError("job", f"this seat serves job {context.job_id}, not {envelope.job_id}")
        if envelope.recipient != context.account:
            raise ProtocolError("recipient", f"an envelope for {envelope.recipient} came to {context.account}")
        if envelope.sender not in context.hot_keys or envelope.sender == context.account:
            raise ProtocolError("seat", f"{envelope.sender} holds no other seat of job {context.job_id}")
        context.from_seat(envelope.sender, signed, SeatEnvelope)
        if envelope.boot != self.boot:
            raise ProtocolError("boot", "meant for another process of this seat; say it again to this one")
        self._once(envelope)
        kind = kind_of(envelope.kind)
        if kind is None:
            raise ProtocolError("message", f"a seat says nothing of kind {envelope.kind}")
        limit = question_bytes(context, kind)
        if envelope.size > limit:
            raise ProtocolError("size", f"a {kind} of {envelope.size} bytes, at most {limit} are taken")
        return envelope

    def _once(self, envelope: SeatEnvelope) -> None:
        share, sequence = self._shares[envelope.sender], envelope.sequence
        if sequence in share.seen:
            raise ProtocolError("replay", f"envelope {sequence} of {envelope.sender} came twice")
        if sequence <= share.floor:
            raise ProtocolError("replay", f"envelope {sequence} of {envelope.sender} is too old to be new")
        share.seen[sequence] = None
        if len(share.seen) > REMEMBERED:
            share.floor = max(share.floor, share.seen.popitem(last=False)[0])

    @contextmanager
    def _room(self, envelope: SeatEnvelope) -> Iterator[None]:
        """Raises ProtocolError("busy"): come again."""
        share = self._shares[envelope.sender]
        large = envelope.size if envelope.size > control_bytes(self.context) else 0
        if share.streams >= MAX_STREAMS or (large and share.large + large > SEAT_MESSAGE_BYTES):
            raise ProtocolError(
                "busy", f"{share.streams} messages of this seat are here already, {share.large} bytes of large ones"
            )
        share.streams += 1
        share.large += large
        try:
            yield
        finally:
            share.streams -= 1
            share.large -= large

    async def _body(self, parts: AsyncIterator[pb.Part], envelope: SeatEnvelope) -> bytes:
        """Raises ProtocolError: timeout, size, message (not what was announced)."""
        assembler = Assembler(envelope.size)
        whole: bytes | None = None
        try:
            async with timeouts.patience(IDLE_SECONDS + envelope.size / MIN_BYTES_PER_SECOND):
                while whole is None:
                    async with timeouts.patience(IDLE_SECONDS):
                        part = await anext(parts, None)
                    if part is None:
                        raise ProtocolError("message", f"the stream ended before the {envelope.size} bytes were there")
                    whole = assembler.feed(part)
        except TimeoutError:
            raise ProtocolError("timeout", f"a message of {envelope.size} bytes comes too slowly") from None
        if len(whole) != envelope.size:
            raise ProtocolError("size", f"{len(whole)} bytes came, {envelope.size} were announced")
        if blake3.blake3(whole).digest() != envelope.body_hash:
            raise ProtocolError("message", "another message than the one that was announced")
        return whole


def _error(code: str, message: str, boot: bytes = b"") -> pb.SeatMessage:
    return pb.SeatMessage(error=pb.Error(code=code, message=message, boot=boot))
