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

from sentinel_market.domain import assignment
from sentinel_market.errors import Fatal, ProtocolError, SentinelError
from sentinel_market.machine import disk_trouble
from sentinel_market.ports import SeatInfo
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.commit import SessionKey
from sentinel_market.wire.tensors import decode, encoded_hash
from worker.answers import Answerer
from worker.backlog import Backlog
from worker.compute import StageRunner
from worker.context import WorkerContext
from worker.pay import PayCheck
from worker.session import Dialler, Inbox, SeatLink, Stream
from worker.signing_protection import Watermark

log = logging.getLogger("worker")

MAX_PARKED = 4096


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
        self.answerer = Answerer(context, runner)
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
        """Serve until the end. Raises Fatal if a quorum of seats turns this worker away, or withholds its pay."""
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
        if link.unlisted.too_much:
            raise ProtocolError(
                "unpaid", "the records leave out the work for this seat; it is not served for some steps"
            )
        passes = 2 if task.operation == pb.LOSS else 1
        if link.passes + passes > self.context.passes_a_step:
            raise ProtocolError("tasks", f"{link.passes} passes of step {task.step} are more than a seat can need")
        link.passes += passes
        result = self._result(link, task)
        if task.operation != pb.FORWARD and link.lives(stream):
            link.unlisted.microbatches.add(task.microbatch)
        self._answer(link, stream, pb.ToSeat(result=result))

    def _result(self, link: SeatLink, task: pb.Task) -> pb.Result:
        return self.answerer.result(link, task)

    def _sum(self, link: SeatLink, stream: Stream, message: pb.ToWorker) -> None:
        request = message.sum
        if not link.lives(stream):
            return
        if request.step > self.runner.step:
            self._park(link, stream, message)
            return
        if request.step < self.runner.step:
            raise ProtocolError("step", f"a sum of step {request.step}; this worker is at {self.runner.step}")
        self._answer(link, stream, self.answerer.gradient(link, request))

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
            if len(self._dropped_by) >= assignment.copies(len(self.links)):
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
