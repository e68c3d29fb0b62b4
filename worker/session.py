"""A worker's sessions with the seats: it dials each of them, they prove to each other who they are, and it listens.

A thread a seat, which dials again whenever the call ends. Nothing here listens for calls: a worker behind a home router
needs no open port.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import secrets
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

import grpc
from google.protobuf.message import DecodeError

from sentinel_market.chain.signing import check, sign
from sentinel_market.domain.messages import SessionHello
from sentinel_market.errors import ProtocolError, SentinelError
from sentinel_market.ports import SeatInfo
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.commit import SessionKey
from sentinel_market.wire.parts import CHANNEL_OPTIONS, WIRE_VERSION, WORK, Assembler, grpc_target, split
from worker.backlog import Backlog
from worker.context import WorkerContext
from worker.pay import UnlistedWork
from worker.signing_protection import Watermark

log = logging.getLogger("worker")

RECONNECT_SECONDS = 0.5

Stream = queue.SimpleQueue[pb.ToSeat | None]
"""What is to be sent on one stream to a seat. Each has its own, so it tells streams apart too."""


@dataclass
class Forwarded:
    """Hash of a forward's input, kept for the hash of its backward."""

    input_hash: bytes
    microbatch: int


@dataclass
class SeatLink:
    """The connection to one seat."""

    seat: SeatInfo
    session_key: SessionKey
    watermark: Watermark
    backlog: Backlog
    outbox: Stream = field(default_factory=queue.SimpleQueue)
    open: bool = False
    forwards: dict[int, Forwarded] = field(default_factory=dict)
    unlisted: UnlistedWork = field(default_factory=UnlistedWork)
    passes: int = 0
    """Of this step that this seat asked for."""
    made_again: int = 0
    """Sums of this step that were computed anew for this seat."""
    lock: threading.Lock = field(default_factory=threading.Lock)
    """Stream and key of a session change together: the dialling thread and the compute thread do both."""

    def send(self, message: pb.ToSeat) -> None:
        self.outbox.put(message)

    def lives(self, stream: Stream) -> bool:
        """Whether this is the open stream still. What came on an older one has nobody who waits for its answer: the
        seat gave it to others, and numbers its dispatches anew."""
        return self.open and self.outbox is stream

    def begin_anew(self, session: int) -> None:
        """Hang up. The next call to this seat opens a session of this number."""
        with self.lock:
            self.session_key = self.session_key._replace(session=session)
            self.open, self.made_again, self.passes = False, 0, 0
            self.outbox.put(None)


Inbox = queue.SimpleQueue[tuple[SeatLink, Stream, pb.ToWorker, int] | None]
"""What the seats say, each with the stream that it came on and the bytes that it takes of its seat's backlog. None:
stop."""


class Dialler:
    """Keeps a session open with each seat until ``stopping`` is set."""

    def __init__(
        self,
        context: WorkerContext,
        endpoint_of: Callable[[str], str | None],
        inbox: Inbox,
        stopping: threading.Event,
        on_open: Callable[[SeatLink], None],
        on_close: Callable[[SeatLink], None],
    ) -> None:
        """``endpoint_of(account)`` says where a seat listens now (None: not known yet). ``on_open`` and ``on_close``
        are called in the seat's own thread; ``on_close`` also after a call that opened no session."""
        self._context = context
        self._endpoint_of = endpoint_of
        self._inbox = inbox
        self._stopping = stopping
        self._on_open = on_open
        self._on_close = on_close

    def keep_open(self, link: SeatLink) -> None:
        """Blocks until the end, so run it in a thread."""
        last_trouble = ""
        while not self._stopping.is_set():
            endpoint, level, trouble = None, logging.INFO, ""
            try:
                endpoint = self._endpoint_of(link.seat.account)
                if endpoint is not None:
                    with grpc.insecure_channel(grpc_target(endpoint), options=CHANNEL_OPTIONS) as channel:
                        self._converse(link, channel)
            except grpc.RpcError as error:
                trouble = _grpc_reason(error)
            except (SentinelError, ValueError) as error:
                level, trouble = logging.WARNING, str(error)
            # A seat may be away for hours. So log only what ends an open session, or differs from the last try.
            if trouble and (link.open or trouble != last_trouble):
                log.log(level, "seat %s at %s: %s", link.seat.account, endpoint, trouble)
            last_trouble = trouble
            link.open = False
            self._on_close(link)
            self._stopping.wait(RECONNECT_SECONDS)

    def _converse(self, link: SeatLink, channel: grpc.Channel) -> None:
        with link.lock:
            stream: Stream = queue.SimpleQueue()
            link.outbox, key = stream, link.session_key
        link.forwards.clear()
        call = channel.stream_stream(
            WORK, request_serializer=pb.Part.SerializeToString, response_deserializer=pb.Part.FromString
        )(_parts_of(stream))
        try:
            incoming = _messages(call, self._context.shapes.max_message_bytes)
            self._shake_hands(link, key, incoming)
            for message in incoming:
                size = message.ByteSize()
                link.backlog.add(size)
                self._inbox.put((link, stream, message, size))
                if self._stopping.is_set():
                    return
        finally:
            stream.put(None)
            call.cancel()

    def _shake_hands(self, link: SeatLink, key: SessionKey, incoming: Iterator[pb.ToWorker]) -> None:
        c = self._context
        nonce = secrets.token_bytes(32)
        hello = pb.Hello(
            version=WIRE_VERSION,
            job_id=c.job_id,
            slot=c.slot,
            nonce=c.nonce,
            worker_nonce=nonce,
            session=key.session,
            next_sequence=link.watermark.next_sequence,
        )
        link.send(pb.ToSeat(hello=hello))
        challenge = self._expect(link, incoming, "challenge").challenge
        if len(challenge.verifier_nonce) != 32:
            raise ProtocolError("hello", "a seat's nonce has 32 bytes")
        message = SessionHello(
            *key[:4], nonce, challenge.verifier_nonce, session=key.session, next_sequence=hello.next_sequence
        )
        signed = sign(c.key, c.domain, message)
        check(replace(signed, signature=challenge.signature), link.seat.hot_key)
        link.send(pb.ToSeat(proof=pb.HelloProof(signature=signed.signature)))
        self._expect(link, incoming, "welcome")
        with link.lock:
            if link.session_key is not key:
                raise ProtocolError("session", "this worker began a new session meanwhile")
            link.open = True
        log.info("session open with seat %s", link.seat.account)
        self._on_open(link)

    def _expect(self, link: SeatLink, incoming: Iterator[pb.ToWorker], kind: str) -> pb.ToWorker:
        for message in incoming:
            if message.WhichOneof("kind") == "goodbye":
                self._inbox.put((link, link.outbox, message, 0))
                raise ProtocolError(message.goodbye.code, message.goodbye.message)
            if message.WhichOneof("kind") != kind:
                raise ProtocolError("hello", f"expected a {kind}, got a {message.WhichOneof('kind')}")
            return message
        raise ProtocolError("hello", f"the seat hung up before its {kind}")


def _parts_of(outbox: Stream) -> Iterator[pb.Part]:
    while (message := outbox.get()) is not None:
        yield from split(message.SerializeToString())


def _messages(call: Iterator[pb.Part], limit: int) -> Iterator[pb.ToWorker]:
    assembler = Assembler(limit)
    for part in call:
        data = assembler.feed(part)
        if data is not None:
            try:
                yield pb.ToWorker.FromString(data)
            except DecodeError as error:
                raise ProtocolError("message", "not a message of this protocol") from error


def _grpc_reason(error: grpc.RpcError) -> str:
    with contextlib.suppress(AttributeError):
        return f"{error.code().name}: {error.details()}"
    return type(error).__name__
