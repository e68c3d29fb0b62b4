"""The gRPC server of a seat: sessions with workers, and the streams of the other seats.

A stranger reaches this code first: every message is bounded in size, parsed, and tied to a slot by two signatures
before anything else looks at it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import Any

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from sentinel_market.chain.signing import check
from sentinel_market.domain.messages import SessionHello
from sentinel_market.errors import PeerGone, ProtocolError, SentinelError
from sentinel_market.machine import require_free_port
from sentinel_market.ports import SlotInfo
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.commit import SessionKey
from sentinel_market.wire.parts import CHANNEL_OPTIONS, SERVICE, WIRE_VERSION, Assembler, split
from verifier.context import SeatContext
from verifier.links import timeouts
from verifier.links.connections import STREAMS, Connections, most_connections
from verifier.links.worker_sequences import Sequences, Twice

log = logging.getLogger("verifier")

HANDSHAKE_BYTES = 16 << 10
GOODBYE_SECONDS = 2.0
UNREAD_SECONDS = 300.0
"""What a worker has not read by then it never will: it fills this seat's memory, with new weights each step."""
MAX_SEQUENCE = 1 << 63
"""No honest worker comes near it; above, the numbers of a session could leave their 64 bits."""


class WorkerSession:
    """One open session with one worker. Created by the handshake, closed with its stream."""

    def __init__(self, context: SeatContext, slot: SlotInfo, session: int, next_sequence: int) -> None:
        self.context = context
        self.slot = slot
        self.session = session
        self.key = SessionKey(context.job_id, slot.slot, slot.nonce, context.account, session)
        self.stage = context.stage_of(slot.slot)
        self.ready: tuple[int, bytes] | None = None
        """(step, weights hash) as last announced; a worker that follows the weights stream need not repeat it."""
        self.weights_sent = 0
        """The newest step whose weights this seat has sent. A worker makes those of step 0 itself."""
        self.fresh: Callable[[int], bool] = lambda _step: True
        """Whether a worker that is ready for this step can still follow the run."""
        self.signed_twice: Callable[[Twice], None] = lambda _twice: None
        """Hears of two different messages under one number."""
        self._sequences = Sequences()
        self.closed = False
        self.suspended_until = 0.0
        self._silent_since: float | None = None
        self.in_flight = 0
        self.service_seconds = 0.05
        self.process_micros = 0
        self.overhead_micros = 0
        self._next_sequence = next_sequence
        self._next_dispatch = 1
        self._outbox: asyncio.Queue[tuple[float, pb.ToWorker] | None] = asyncio.Queue()
        """With the time by which each has to be read."""
        self._waiting: dict[int, asyncio.Future[pb.Result]] = {}
        self._sums: dict[int, asyncio.Future[pb.GradientSum]] = {}

    @property
    def id(self) -> tuple[int, int]:
        return (self.slot.slot, self.session)

    @property
    def silent_seconds(self) -> float:
        """Since it was given the first task that it has not answered in time, and has said nothing at all; 0: none."""
        return 0.0 if self._silent_since is None else timeouts.now() - self._silent_since

    @property
    def _unread_seconds(self) -> float:
        return UNREAD_SECONDS + self.context.pace.step + self.context.pace.transfer

    def send(self, message: pb.ToWorker) -> None:
        if not self.closed:
            self._outbox.put_nowait((time.monotonic() + self._unread_seconds, message))

    def next_dispatch(self) -> int:
        self._next_dispatch += 1
        return self._next_dispatch

    async def task(self, task: pb.Task, time_limit: float) -> pb.Result:
        """Number, send, await. Raises PeerGone (disconnect, time-out) or ProtocolError (the worker refused)."""
        if self.closed:
            raise PeerGone(f"slot {self.slot.slot} is not connected")
        if not task.dispatch:
            task.dispatch = self.next_dispatch()
        task.sequence = self._next_sequence
        self._next_sequence += 2 if task.operation == pb.LOSS else 1
        future: asyncio.Future[pb.Result] = asyncio.get_running_loop().create_future()
        self._waiting[task.dispatch] = future
        self.in_flight += 1
        began = timeouts.now()
        try:
            self.send(pb.ToWorker(task=task))
            async with timeouts.patience(time_limit):
                result = await future
        except TimeoutError:
            # Not a fault of anybody that a stake could pay for; but others are asked first until it says Ready again.
            self.suspended_until = time.monotonic() + 5 * time_limit
            self._silent_since = began if self._silent_since is None else self._silent_since
            self._took(time_limit)
            raise PeerGone(f"slot {self.slot.slot} did not answer within {time_limit:g} s") from None
        finally:
            self.in_flight -= 1
            self._waiting.pop(task.dispatch, None)
        self._took(timeouts.now() - began)
        self.process_micros = result.process_micros
        self.overhead_micros += result.overhead_micros
        return result

    def _took(self, seconds: float) -> None:
        self.service_seconds += 0.1 * (seconds - self.service_seconds)

    async def gradient(self, request: pb.SumRequest, time_limit: float) -> pb.GradientSum:
        """Ask for the stage gradient of exactly this set. Raises PeerGone or ProtocolError("set", ...)."""
        if self.closed:
            raise PeerGone(f"slot {self.slot.slot} is not connected")
        request.sequence = self._next_sequence
        self._next_sequence += 1
        future: asyncio.Future[pb.GradientSum] = asyncio.get_running_loop().create_future()
        key = request.dispatch = self.next_dispatch()
        self._sums[key] = future
        try:
            self.send(pb.ToWorker(sum=request))
            async with timeouts.patience(time_limit):
                return await future
        except TimeoutError:
            raise PeerGone(f"slot {self.slot.slot} sent no stage gradient within {time_limit:g} s") from None
        finally:
            self._sums.pop(key, None)

    def on_message(self, message: pb.ToSeat) -> None:
        """From the stream. Raises ProtocolError for what no worker may send now."""
        self._silent_since = None
        kind = message.WhichOneof("kind")
        signed: list[bytes] = []
        if kind == "result":
            signed.extend(message.result.commitments)
            self._resolve(self._waiting.get(message.result.dispatch), message.result)
        elif kind == "gradient":
            signed.append(message.gradient.signed)
            self._resolve(self._sums.get(message.gradient.dispatch), message.gradient)
        elif kind == "refusal":
            self._refused(message.refusal)
        elif kind == "ready":
            if self.fresh(message.ready.step):
                self.ready = (message.ready.step, message.ready.weights_hash)
                self.suspended_until = 0.0
        elif kind != "bye":
            raise ProtocolError("message", f"an open session takes no {kind}")
        for one in signed:
            if (twice := self._sequences.take(one)) is not None:
                self.signed_twice(twice)

    def _resolve(self, future: asyncio.Future[Any] | None, value: Any) -> None:
        # An answer that nobody waits for any more (after a time-out) is dropped: its commitment was never accepted.
        if future is not None and not future.done():
            future.set_result(value)

    def _refused(self, refusal: pb.Refusal) -> None:
        future: asyncio.Future[Any] | None = self._waiting.get(refusal.dispatch) or self._sums.get(refusal.dispatch)
        error = ProtocolError(refusal.code or "refused", refusal.message[:300])
        if future is not None and not future.done():
            future.set_exception(error)
        else:
            log.info("slot %d: %s", self.slot.slot, error)

    async def pump(self, write: Callable[[pb.Part], Awaitable[None]]) -> None:
        """Until the goodbye is out. Raises PeerGone for a worker that does not read."""
        while (item := await self._outbox.get()) is not None:
            until, message = item
            try:
                async with asyncio.timeout(max(0.0, until - time.monotonic())):
                    for part in split(message.SerializeToString()):
                        await write(part)
            except TimeoutError:
                raise PeerGone(f"it reads nothing of what it was sent {self._unread_seconds:g} s ago") from None
            del item, message  # weights are large, and the next message may be a while

    def close(self, reason: str) -> None:
        if self.closed:
            return
        self.closed = True
        self._outbox.put_nowait(None)
        futures: list[asyncio.Future[Any]] = [*self._waiting.values(), *self._sums.values()]
        for future in futures:
            if not future.done():
                future.set_exception(PeerGone(f"slot {self.slot.slot}: {reason}"))

    def part(self, code: str, message: str, *, retry: bool = False, dropped: bool = False) -> None:
        """Say goodbye and let the stream end. ``dropped``: so is this session's sum of the step."""
        goodbye = pb.Goodbye(code=code, message=message, retry=retry, dropped=self.session if dropped else 0)
        self.send(pb.ToWorker(goodbye=goodbye))
        self._outbox.put_nowait(None)


def listen(host: str, port: int) -> tuple[grpc.aio.Server, int]:
    """Take a port (0: any free one) and hold it; returns it with its server, which serves nobody before
    ``WorkerServer.start``. ConfigError when it cannot be had."""
    server = grpc.aio.server(
        options=(
            *CHANNEL_OPTIONS,
            ("grpc.max_concurrent_streams", STREAMS),
            ("grpc.max_allowed_incoming_connections", most_connections()),
        )
    )
    try:
        return server, server.add_insecure_port(f"{host}:{port}")
    except RuntimeError:  # which does not say why
        require_free_port(host, port, "this verifier", "--listen")
        raise


class WorkerServer:
    """Listens; keeps at most one live session a slot; hands the streams of other seats to ``hear_seat``."""

    def __init__(
        self,
        context: SeatContext,
        hear_seat: Callable[[AsyncIterator[pb.Part], Callable[[str], None]], Awaitable[pb.SeatMessage]],
        on_session: Callable[[WorkerSession], None],
        slot_of: Callable[[int, int], Awaitable[SlotInfo | None]],
        turned_away: Callable[[int, int], str | None],
    ) -> None:
        """``hear_seat(parts, proved)`` answers, and says the seat's account as soon as that is sure. ``slot_of(slot,
        nonce)``: its present holder as the chain says. ``turned_away(slot, nonce)``: why this holder
        gets no session, or None."""
        self.context = context
        self.sessions: dict[int, WorkerSession] = {}
        self._hear_seat = hear_seat
        self._on_session = on_session
        self._slot_of = slot_of
        self._turned_away = turned_away
        self._server: grpc.aio.Server | None = None
        self._connections = Connections()
        self._watch: asyncio.Task[None] | None = None

    @property
    def usual_seconds(self) -> float:
        """What a task takes: the median over the workers' means, so that no minority of them can stretch it."""
        seen = sorted(session.service_seconds for session in self.sessions.values())
        return seen[(len(seen) - 1) // 2] if seen else 0.1

    async def start(self, server: grpc.aio.Server, port: int) -> None:
        """Serve on the port that ``listen`` holds."""
        handlers = {
            "Work": grpc.stream_stream_rpc_method_handler(
                self._work, request_deserializer=pb.Part.FromString, response_serializer=pb.Part.SerializeToString
            ),
            "Tell": grpc.stream_stream_rpc_method_handler(
                self._tell, request_deserializer=pb.Part.FromString, response_serializer=pb.Part.SerializeToString
            ),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
        await server.start()
        self._server = server
        self._watch = asyncio.create_task(self._connections.watch(port))

    async def stop(self) -> None:
        for session in list(self.sessions.values()):
            session.close("the seat stops")
        if self._watch is not None:
            self._watch.cancel()
        if self._server is not None:
            await self._server.stop(grace=1.0)

    # ---- workers

    async def _work(self, requests: AsyncIterator[pb.Part], rpc: grpc.aio.ServicerContext[Any, Any]) -> None:
        assembler = Assembler(HANDSHAKE_BYTES)
        messages = _parsed(requests, assembler)

        async def write(message: pb.ToWorker) -> None:
            for part in split(message.SerializeToString()):
                await rpc.write(part)

        try:
            async with timeouts.patience(timeouts.STRANGER_SECONDS):
                session = await self._handshake(messages, write)
        except (SentinelError, TimeoutError) as error:
            code = "timeout" if isinstance(error, TimeoutError) else getattr(error, "code", "unavailable")
            log.info("turned a worker away: %s", error or "no handshake in time")
            retry = code in {"duplicate", "unclaimed", "timeout", "unavailable"}
            await write(pb.ToWorker(goodbye=pb.Goodbye(code=code, message=str(error), retry=retry)))
            return
        self._connections.proved(session.slot.slot, rpc.peer())
        assembler.limit = self.context.shapes.max_message_bytes
        pump = asyncio.create_task(session.pump(rpc.write))
        reader = asyncio.create_task(self._read(session, messages))
        reason = "disconnected"
        try:
            # The pump ends when somebody said goodbye to the worker, the reader when the worker left.
            await asyncio.wait({pump, reader}, return_when=asyncio.FIRST_COMPLETED)
            if reader.done() and not reader.cancelled() and reader.exception() is not None:
                reason = str(reader.exception())
                await asyncio.wait({pump}, timeout=GOODBYE_SECONDS)  # the goodbye that says why
            elif pump.done() and (stuck := pump.exception()) is not None:
                reason = str(stuck)
        finally:
            session.close(reason)
            if self.sessions.get(session.slot.slot) is session:
                del self.sessions[session.slot.slot]
            for job in (reader, pump):
                job.cancel()
            await asyncio.gather(reader, pump, return_exceptions=True)
            log.info("slot %d: session closed (%s)", session.slot.slot, reason)

    async def _read(self, session: WorkerSession, messages: AsyncIterator[pb.ToSeat]) -> None:
        try:
            async for message in messages:
                session.on_message(message)
                del message  # a sum is large, and the next message may be a while
        except ProtocolError as error:
            session.part(error.code, str(error))
            raise

    async def _handshake(
        self, messages: AsyncIterator[pb.ToSeat], write: Callable[[pb.ToWorker], Awaitable[None]]
    ) -> WorkerSession:
        context = self.context
        hello = (await _expect(messages, "hello")).hello
        if hello.version != WIRE_VERSION:
            raise ProtocolError("version", f"this seat speaks wire version {WIRE_VERSION}, not {hello.version}")
        if hello.job_id != context.job_id:
            raise ProtocolError("job", f"this seat serves job {context.job_id}, not {hello.job_id}")
        slot = await self._slot_of(hello.slot, hello.nonce)
        if slot is None:
            raise ProtocolError("slot", f"job {context.job_id} has no slot {hello.slot}")
        if hello.nonce < slot.nonce:
            raise ProtocolError("over", f"slot {slot.slot} is not yours any more: nonce {hello.nonce} has ended")
        if int(slot.hot_key, 16) == 0 or slot.nonce != hello.nonce:
            raise ProtocolError(
                "unclaimed", f"slot {hello.slot} nonce {hello.nonce} is not claimed (the chain says {slot.nonce})"
            )
        reason = self._turned_away(slot.slot, slot.nonce)
        if reason is not None:
            raise ProtocolError("quarantined", reason)
        if len(hello.worker_nonce) != 32 or hello.session == 0:
            raise ProtocolError("hello", "a hello carries 32 random bytes and a session id")
        if hello.next_sequence >= MAX_SEQUENCE:
            raise ProtocolError("hello", f"{hello.next_sequence} leaves no room for sequences")
        verifier_nonce = secrets.token_bytes(32)
        signed = context.sign(
            SessionHello(
                context.job_id,
                slot.slot,
                slot.nonce,
                context.account,
                worker_nonce=hello.worker_nonce,
                verifier_nonce=verifier_nonce,
                session=hello.session,
                next_sequence=hello.next_sequence,
            )
        )
        await write(pb.ToWorker(challenge=pb.Challenge(verifier_nonce=verifier_nonce, signature=signed.signature)))
        proof = (await _expect(messages, "proof")).proof
        check(replace(signed, signature=proof.signature), slot.hot_key)
        incumbent = self.sessions.get(slot.slot)
        if incumbent is not None and not incumbent.closed:
            note = f"a second process holds the key of slot {slot.slot}; it was refused"
            incumbent.send(pb.ToWorker(goodbye=pb.Goodbye(code="notice", message=note, retry=False)))
            raise ProtocolError(
                "duplicate", f"slot {slot.slot} has a live session already; one process a key (neither is slashed)"
            )
        session = WorkerSession(context, slot, hello.session, hello.next_sequence)
        self.sessions[slot.slot] = session
        session.send(pb.ToWorker(welcome=pb.Welcome()))
        self._on_session(session)
        return session

    # ---- seats

    async def _tell(self, requests: AsyncIterator[pb.Part], rpc: grpc.aio.ServicerContext[Any, Any]) -> None:
        answer = await self._hear_seat(requests, lambda account: self._connections.proved(account, rpc.peer()))
        for part in split(answer.SerializeToString()):
            await rpc.write(part)


async def _parsed(requests: AsyncIterator[pb.Part], assembler: Assembler) -> AsyncIterator[pb.ToSeat]:
    async for part in requests:
        data = assembler.feed(part)
        if data is not None:
            try:
                yield pb.ToSeat.FromString(data)
            except DecodeError as error:
                raise ProtocolError("message", "not a message of this protocol") from error
            del data


async def _expect(messages: AsyncIterator[pb.ToSeat], kind: str) -> pb.ToSeat:
    with contextlib.suppress(StopAsyncIteration):
        message = await anext(messages)
        if message.WhichOneof("kind") != kind:
            raise ProtocolError("hello", f"expected a {kind}, got a {message.WhichOneof('kind')}")
        return message
    raise ProtocolError("hello", f"the worker hung up before its {kind}")
