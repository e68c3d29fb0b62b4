"""What a worker answers the seats: the result of a task and the sum of a step, each under its signature."""

from __future__ import annotations

import time

import torch

from sentinel_market.chain.signing import sign
from sentinel_market.domain.ids import BACKWARD, FORWARD
from sentinel_market.domain.messages import FrameCommitment, StageGradient
from sentinel_market.domain.step_record import accepted_set_digest
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.commit import backward_input_hash, backward_output_hash
from sentinel_market.wire.signed import to_wire
from sentinel_market.wire.tensors import all_finite, decode, encode, encoded_hash
from worker.compute import BackwardResult, StageRunner
from worker.context import WorkerContext
from worker.session import Forwarded, SeatLink

MAX_MADE_AGAIN = 4
"""Sums of a part of what was summed, a seat and step: each is computed anew."""


class Answerer:
    """Has the stage compute, and signs what comes of it. Whether a seat is to be served at all is decided before."""

    def __init__(self, context: WorkerContext, runner: StageRunner) -> None:
        self.context = context
        self.runner = runner

    # ---- tasks

    def result(self, link: SeatLink, task: pb.Task) -> pb.Result:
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

    # ---- sums

    def gradient(self, link: SeatLink, request: pb.SumRequest) -> pb.ToSeat:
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
