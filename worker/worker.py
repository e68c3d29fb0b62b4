"""A worker: one slot of a job, served until the job ends.

The threads of its sessions put what the seats say into a queue; one compute thread works through it, so one backward
runs at a time.
"""

from __future__ import annotations

import logging
import queue
import secrets
import threading
import time
from collections.abc import Callable

import torch

from sentinel_market.chain.signing import sign
from sentinel_market.domain import assignment
from sentinel_market.domain.ids import BACKWARD, FORWARD
from sentinel_market.domain.messages import FrameCommitment, StageGradient
from sentinel_market.domain.pace import Pace
from sentinel_market.domain.step_record import accepted_set_digest
from sentinel_market.errors import Fatal, ProtocolError, SentinelError
from sentinel_market.machine import disk_trouble
from sentinel_market.ports import SeatInfo
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.commit import SessionKey, backward_input_hash, backward_output_hash
from sentinel_market.wire.signed import to_wire
from sentinel_market.wire.tensors import all_finite, decode, encode, encoded_hash
from worker.backlog import Backlog
from worker.compute import BackwardResult, StageRunner
from worker.context import WorkerContext
from worker.pay import PayCheck
from worker.session import Dialler, Forwarded, Inbox, SeatLink, Stream
from worker.signing_protection import Watermark

log = logging.getLogger("worker")

MAX_PARKED = 4096
MAX_MADE_AGAIN = 4
"""Sums of a part of what was summed, a seat and step: each is computed anew."""


class Worker:
    """Runs one slot until the job ends, it is told to go, or ``stop`` is called."""

    def __init__(
        self,
        context: WorkerContext,
        runner: StageRunner,
        endpoint_of: Callable[[str], str | None],
        genesis: tuple[torch.Tensor, bytes] | None,
    ) -> None:
        """``endpoint_of(account)`` says where a seat listens now (None: not known yet). ``genesis`` holds the
        weights [N] of step 0 and their hash."""
        self.context = context
        self.runner = runner
        self.session = secrets.randbits(63) | 1
        self.reason = ""
        self.finished = False
        self._fatal: Fatal | None = None
        self._duplicate_since = 0.0
        self._duplicates: set[str] = set()
        """Seats that say that this slot has a live session, since the last one that opened one."""
        self._inbox: Inbox = queue.SimpleQueue()
        self._parked: list[tuple[SeatLink, Stream, pb.ToWorker]] = []
        self._stopping = threading.Event()
        self._pay = PayCheck(context, self._stopping)
        self._step_seconds = Pace.of(context.spec).step
        self._done_links: set[str] = set()
        self._turned_away: set[str] = set()
        self._dropped_by: set[str] = set()
        """Seats that say that this session's sum is dropped. One alone could say it to spoil every step."""
        self._dialler = Dialler(context, endpoint_of, self._inbox, self._stopping, self._opened, self._closed)
        self.links = [self._link(seat) for seat in context.seats]
        if genesis is not None:
            self.runner.load(0, *genesis)

    def _link(self, seat: SeatInfo) -> SeatLink:
        c = self.context
        name = f"{c.domain.chain_id}-{c.domain.verifying_contract}-{c.job_id}-{c.slot}-{c.nonce}-{seat.account}"
        return SeatLink(
            seat,
            SessionKey(c.job_id, c.slot, c.nonce, seat.account, self.session),
            Watermark(c.state_dir / "watermarks" / f"{name}.json"),
            Backlog(c.shapes.max_message_bytes),
        )

    # ---- life

    def run(self) -> None:
        """Serve until the end. Raises Fatal if most seats turn this worker away, or a quorum withholds its pay."""
        threads = [threading.Thread(target=self._dialler.keep_open, args=(link,), daemon=True) for link in self.links]
        for thread in threads:
            thread.start()
        while (item := self._inbox.get()) is not None:
            link, stream, message, size = item
            self._handle(link, stream, message)
            link.backlog.done(size)
        for link in self.links:
            link.backlog.close()
            link.send(pb.ToSeat(bye=pb.Bye(reason=self.reason or "stopped")))
            link.outbox.put(None)
        for thread in threads:
            thread.join(timeout=2)
        if self._fatal is not None:
            raise self._fatal

    def stop(self, reason: str) -> None:
        """Say goodbye to every seat and leave ``run``. Safe from any thread and from a signal handler."""
        self.reason = reason
        self._stopping.set()
        self._inbox.put(None)

    # ---- from the sessions' threads

    def _opened(self, link: SeatLink) -> None:
        self._duplicate_since = 0.0
        self._duplicates.clear()
        self._turned_away.discard(link.seat.account)
        if self.runner.step >= 0:
            link.send(self._ready())

    def _closed(self, link: SeatLink) -> None:
        if self._done_links:  # the compute thread looks whether that was the last one
            self._inbox.put((link, link.outbox, pb.ToWorker(), 0))

    def _ready(self) -> pb.ToSeat:
        return pb.ToSeat(ready=pb.Ready(step=self.runner.step, weights_hash=self.runner.weights_hash))

    # ---- the compute thread

    def _handle(self, link: SeatLink, stream: Stream, message: pb.ToWorker) -> None:
        kind = message.WhichOneof("kind")
        try:
            if kind == "task":
                self._task(link, stream, message)
            elif kind == "sum":
                self._sum(link, stream, message)
            elif kind == "weights":
                self._weights(message.weights)
            elif kind == "record":
                self._pay.take(message.record)
            elif kind == "goodbye":
                self._goodbye(link, message.goodbye)
            self._finish_if_done()
        except Fatal as withheld:
            self._fatal = withheld
            self.stop("pay is withheld")
        except (SentinelError, ValueError, LookupError, RuntimeError, MemoryError, OSError) as broken:
            # Whatever one seat asks for, the others are served on: also with a full disk, or too little memory for it.
            text = f"{type(broken).__name__}: {str(broken)[:200]}"
            if isinstance(broken, OSError):
                text = f"trouble on the machine of this worker: {disk_trouble(broken, self.context.state_dir)}"
            error = broken if isinstance(broken, ProtocolError) else ProtocolError("message", text)
            log.warning("refused a %s of seat %s: %s", kind, link.seat.account, error)
            asked = message.task if kind == "task" else message.sum
            refusal = pb.Refusal(dispatch=asked.dispatch, step=asked.step, code=error.code, message=str(error))
            self._answer(link, stream, pb.ToSeat(refusal=refusal))

    def _answer(self, link: SeatLink, stream: Stream, message: pb.ToSeat) -> None:
        if link.lives(stream):
            link.send(message)

    def _park(self, link: SeatLink, stream: Stream, message: pb.ToWorker) -> None:
        shapes = self.context.shapes
        if message.ByteSize() > shapes.max_message_bytes - 4 * shapes.largest_stage:
            raise ProtocolError("size", f"{message.ByteSize()} bytes are too many for a message without weights")
        self._parked = [item for item in self._parked if item[0].lives(item[1])]
        most = min(MAX_PARKED, self.context.passes_a_step)
        if sum(parked is link for parked, _, _ in self._parked) >= most:
            raise ProtocolError("step", f"{most} tasks of this seat wait for weights already")
        self._parked.append((link, stream, message))

    def _task(self, link: SeatLink, stream: Stream, message: pb.ToWorker) -> None:
        task = message.task
        if not link.lives(stream):
            return
        if task.step > self.runner.step:
            self._park(link, stream, message)
            return
        if task.step < self.runner.step or task.weights_hash != self.runner.weights_hash:
            raise ProtocolError("weights", f"a task for step {task.step}; this worker is at {self.runner.step}")
        if link.unlisted.is_refused(self._step_seconds):
            raise ProtocolError("unpaid", "the records leave out the work for this seat; it is not served for a while")
        passes = 2 if task.operation == pb.LOSS else 1
        if link.passes + passes > self.context.passes_a_step:
            raise ProtocolError("tasks", f"{link.passes} passes of step {task.step} are more than a seat can need")
        link.passes += passes
        result = self._result(link, task)
        if task.operation != pb.FORWARD and link.lives(stream):
            link.unlisted.microbatches.add(task.microbatch)
        self._answer(link, stream, pb.ToSeat(result=result))
        # Each round repeats the work, so honest seats reach their limit too. One seat alone cannot cause this.
        near_limit = sum(2 * one.passes > self.context.passes_a_step for one in self.links)
        if near_limit >= assignment.enough_for_one_honest(len(self.links)):
            self._begin_anew()

    def _sum(self, link: SeatLink, stream: Stream, message: pb.ToWorker) -> None:
        request = message.sum
        if not link.lives(stream):
            return
        if request.step > self.runner.step:
            self._park(link, stream, message)
            return
        if request.step < self.runner.step:
            raise ProtocolError("step", f"a sum of step {request.step}; this worker is at {self.runner.step}")
        self._answer(link, stream, self._gradient(link, request))

    def _weights(self, weights: pb.Weights) -> None:
        if weights.step <= self.runner.step:
            return
        signed = weights.record
        joining = weights.step != self.runner.step + 1 or self.runner.step < 0
        cheque = self._pay.take(signed)
        record = cheque.record
        if record.step + 1 != weights.step or len(signed.new_weights) <= self.runner.stage:
            raise ProtocolError("record", f"weights for step {weights.step} with the record of step {record.step}")
        payload = weights.payload
        hashed = encoded_hash(payload)
        if hashed != signed.new_weights[self.runner.stage]:
            raise ProtocolError("weights", "these are not the weights that the seats signed")
        flat = decode(payload, shape=self.runner.module.flat.shape, dtype=torch.float32, shared=True)
        self._pay.require_paid(cheque, signed)
        self.runner.load(weights.step, flat, hashed)
        self._dropped_by.clear()
        own = [] if joining else [one for one in signed.work if one.account == self.context.account]
        listed = {microbatch for one in own for microbatch in one.microbatches}
        for other in self.links:
            other.unlisted.end_step(listed)
            other.forwards.clear()
            other.made_again = other.passes = 0
            if joining and other.open:
                other.send(self._ready())
        parked, self._parked = self._parked, []
        for item in parked:
            self._handle(*item)

    def _goodbye(self, link: SeatLink, goodbye: pb.Goodbye) -> None:
        log.info("seat %s says goodbye: %s %s", link.seat.account, goodbye.code, goodbye.message)
        if goodbye.code == "duplicate" and not any(other.open for other in self.links):
            self._duplicate_since = self._duplicate_since or time.monotonic()
            self._duplicates.add(link.seat.account)
            waited = time.monotonic() - self._duplicate_since
            if waited > self.context.duplicate_patience and len(self._duplicates) >= self.context.quorum:
                self._fatal = Fatal(f"{goodbye.code}: {goodbye.message}. Stop the other process, then start this one")
                self.stop(goodbye.code)
        if goodbye.dropped == self.session:
            self._dropped_by.add(link.seat.account)
            if len(self._dropped_by) >= assignment.enough_for_one_honest(len(self.links)):
                self._begin_anew()
        if goodbye.retry:
            return
        if goodbye.code == "finished":
            self._done_links.add(link.seat.account)
        elif goodbye.code != "notice":
            # What one seat says binds that seat only: it might be false. Most of them end the work.
            self._turned_away.add(link.seat.account)
            if 2 * len(self._turned_away) > len(self.context.seats):
                self._fatal = Fatal(f"{goodbye.code}: {goodbye.message}")
                self.stop(goodbye.code)

    def _begin_anew(self) -> None:
        """The sum of this step is dropped, so all of it: a new session with every seat, with nothing summed."""
        self.runner.drop_sum()
        self._dropped_by.clear()
        self.session = secrets.randbits(63) | 1
        for link in self.links:
            link.begin_anew(self.session)

    def _finish_if_done(self) -> None:
        """Every seat hands over the last record; wait for all of them, or for those that still live. Where these are
        no majority, they might only say so: then the chain has to."""
        if self.finished or not self._done_links:
            return
        gone = self._done_links | self._turned_away
        if not gone >= {other.seat.account for other in self.links if other.open}:
            return
        if 2 * len(gone) > len(self.context.seats) or self.context.is_over():
            self.finished = True
            self.stop("finished")

    # ---- computing and signing

    def _result(self, link: SeatLink, task: pb.Task) -> pb.Result:
        """Of a task under the present weights. Raises ProtocolError where it cannot be done."""
        began = time.thread_time()
        link.watermark.admit(task.sequence, 2 if task.operation == pb.LOSS else 1)
        result = pb.Result(dispatch=task.dispatch)
        overhead = 0.0
        try:
            if task.operation == pb.FORWARD:
                overhead = self._forward(link, task, result)
            elif task.operation == pb.BACKWARD:
                overhead = self._backward(link, task, result)
            elif task.operation == pb.LOSS:
                overhead = self._loss(link, task, result)
            else:
                raise ProtocolError("operation", f"unknown operation {task.operation}")
        except (RuntimeError, MemoryError, IndexError, ValueError) as error:
            raise ProtocolError("compute", f"{type(error).__name__}: {str(error)[:200]}") from error
        result.compute_micros = int((time.thread_time() - began) * 1e6)
        result.overhead_micros = int(overhead * 1e6)
        result.process_micros = int(time.process_time() * 1e6)
        return result

    # Each access to bytes of a message is a copy, and frames are large: they are taken out once.

    def _input(self, data: bytes) -> torch.Tensor:
        if self.runner.is_first:
            return decode(data, shape=self.context.shapes.tokens, dtype=torch.int64, shared=True)
        return _finite(data, self.context.shapes.stage_input)

    def _forward(self, link: SeatLink, task: pb.Task, result: pb.Result) -> float:
        if self.runner.is_last:
            raise ProtocolError("operation", "the last stage answers LOSS tasks, not FORWARD")
        data = task.input
        output = self.runner.forward((link.seat.account, task.dispatch), task.microbatch, self._input(data))
        began = time.thread_time()
        input_hash = encoded_hash(data)
        payload = encode(output)
        result.output = payload
        link.forwards[task.dispatch] = Forwarded(input_hash, task.microbatch)
        self._commit(link, task, result, task.sequence, FORWARD, input_hash, encoded_hash(payload))
        return time.thread_time() - began

    def _backward(self, link: SeatLink, task: pb.Task, result: pb.Result) -> float:
        forward = link.forwards.pop(task.forward, None)
        if forward is None or forward.microbatch != task.microbatch:
            raise ProtocolError("dispatch", f"dispatch {task.forward} is no forward of microbatch {task.microbatch}")
        data = task.incoming
        done = self.runner.backward((link.seat.account, task.forward), _finite(data, self.context.shapes.activation))
        began = time.thread_time()
        input_hash = backward_input_hash(forward.input_hash, encoded_hash(data))
        self._put_backward(link, task, result, task.sequence, input_hash, done)
        return time.thread_time() - began

    def _loss(self, link: SeatLink, task: pb.Task, result: pb.Result) -> float:
        if not self.runner.is_last:
            raise ProtocolError("operation", "only the last stage answers LOSS tasks")
        data, given = task.input, task.incoming
        targets = decode(given, shape=self.context.shapes.tokens, dtype=torch.int64, shared=True)
        losses, done = self.runner.loss(task.microbatch, self._input(data), targets)
        began = time.thread_time()
        result.output = encode(losses)
        input_hash = backward_input_hash(encoded_hash(data), encoded_hash(given))
        self._commit(link, task, result, task.sequence, FORWARD, input_hash, encoded_hash(result.output))
        self._put_backward(link, task, result, task.sequence + 1, input_hash, done)
        return time.thread_time() - began

    def _put_backward(
        self,
        link: SeatLink,
        task: pb.Task,
        result: pb.Result,
        sequence: int,
        input_hash: bytes,
        done: BackwardResult,
    ) -> None:
        outgoing = None
        if done.gradient is not None:
            payload = encode(done.gradient)
            result.gradient, outgoing = payload, encoded_hash(payload)
        result.sketch = encode(done.sketch)
        output_hash = backward_output_hash(outgoing, encoded_hash(result.sketch))
        hashed = self._commit(link, task, result, sequence, BACKWARD, input_hash, output_hash)
        self.runner.summed[hashed] = done.summed

    def _commit(
        self,
        link: SeatLink,
        task: pb.Task,
        result: pb.Result,
        sequence: int,
        direction: int,
        input_hash: bytes,
        output_hash: bytes,
    ) -> bytes:
        """Put a signed commitment into the result; returns its digest."""
        asked = (*link.session_key, sequence, task.step, task.microbatch, direction)
        message = FrameCommitment(*asked, input_hash, output_hash, self.runner.weights_hash)
        signed = sign(self.context.key, self.context.domain, message)
        result.commitments.append(to_wire(signed))
        return signed.digest

    def _gradient(self, link: SeatLink, request: pb.SumRequest) -> pb.ToSeat:
        """The sum of this step's gradients under the commitments that the seat names; or a refusal, which says which of
        them are not in it and what else is."""
        named = list(request.commitments)
        once = set(named)
        missing = [c for c in named if c not in self.runner.summed]
        extra = [c for c in self.runner.summed if c not in once]
        dear = bool(extra) and link.made_again >= MAX_MADE_AGAIN
        if missing or dear or not named or len(once) != len(named):
            refusal = pb.Refusal(
                step=request.step,
                dispatch=request.dispatch,
                code="set",
                message=f"{len(missing)} of {len(named)} named microbatches are not in this sum, {len(extra)} more are",
                missing=missing,
                extra=extra,
            )
            return pb.ToSeat(refusal=refusal)
        link.watermark.admit(request.sequence)
        link.made_again += bool(extra)
        payload = encode(self.runner.gradient_of(named) if extra else self.runner.gradient())
        accepted, gradient_hash = accepted_set_digest(named), encoded_hash(payload)
        asked = (*link.session_key, request.sequence, request.step)
        message = StageGradient(*asked, accepted, len(named), gradient_hash, self.runner.weights_hash)
        signed = to_wire(sign(self.context.key, self.context.domain, message))
        return pb.ToSeat(gradient=pb.GradientSum(dispatch=request.dispatch, signed=signed, gradient=payload))


def _finite(data: bytes, shape: tuple[int, ...]) -> torch.Tensor:
    """No honest seat passes on NaN or Inf; in the sum it would cost a whole step's work."""
    tensor = decode(data, shape=shape, dtype=torch.float32, shared=True)
    if not all_finite(tensor):
        raise ProtocolError("nonfinite", "the task holds NaN or Inf")
    return tensor
