"""What travels through a driver in one step: microbatches on their way, answers tied to signatures, accepted sums.

``open_answer`` is where a worker's bytes become one of these; nothing here accuses anybody.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import partial

import torch

from sentinel_market.chain.eip712 import members
from sentinel_market.chain.signing import check
from sentinel_market.check.baseline import Baseline
from sentinel_market.check.frame import Frame
from sentinel_market.check.history import Happened
from sentinel_market.check.tolerance import Comparison, Tolerance, compare, compare_sketch
from sentinel_market.check.verdict import Verdict
from sentinel_market.domain.ids import BACKWARD, FORWARD
from sentinel_market.domain.messages import FrameCommitment, Signed
from sentinel_market.domain.shapes import FrameShapes
from sentinel_market.errors import ProtocolError
from sentinel_market.models.packing import IGNORED, embedding_rows, target_rows, with_marks, without_marks
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.commit import SessionKey, backward_input_hash, backward_output_hash
from sentinel_market.wire.signed import from_wire
from sentinel_market.wire.tensors import all_finite, decode, encode, encoded_hash, tensor_hash
from verifier.context import SeatContext
from verifier.links.worker_server import WorkerSession
from verifier.work.recompute import Recomputed


@dataclass
class Held:
    """One microbatch on its way: encoded inputs and incoming gradients a stage, kept until the step is final."""

    microbatch: int
    tokens: torch.Tensor
    targets: torch.Tensor
    inputs: dict[int, bytes] = field(default_factory=dict)
    incoming: dict[int, bytes] = field(default_factory=dict)
    upstream: dict[int, Signed[FrameCommitment]] = field(default_factory=dict)
    """Stage -> the accepted forward commitment that produced its input."""
    downstream: dict[int, Downstream] = field(default_factory=dict)
    """Stage -> the accepted backward commitment that produced its incoming gradient."""
    loss: float = 0.0
    """Scaled so that the mean over a step's microbatches is the mean loss of the step's targets, in nats."""
    _hashes: dict[tuple[str, int], tuple[bytes, bytes]] = field(default_factory=dict)

    @classmethod
    def of(cls, microbatch: int, tokens: torch.Tensor, targets: torch.Tensor, num_stages: int) -> Held:
        """Before any work: the first stage gets the tokens [B, T], and the last one the targets [B, T]."""
        return cls(microbatch, tokens, targets, {0: encode(tokens)}, {num_stages - 1: encode(targets)})

    def copy(self) -> Held:
        """One that ``go_up`` and ``go_down`` of this one do not change. The tensors are shared."""
        tables = ("inputs", "incoming", "upstream", "downstream", "_hashes")
        return replace(self, **{name: getattr(self, name).copy() for name in tables})

    def passed_on(self, answer: Answer) -> bool:
        """Whether a neighbouring stage got what this answer returned."""
        below = self.downstream.get(answer.stage - 1)
        passed = (self.upstream.get(answer.stage + 1), None if below is None else below.signed)
        return any(one in passed for one in answer.commitments)

    def go_up(self, stage: int, answer: Answer, *, packed: bool) -> None:
        """The accepted output of ``stage`` is the next one's input; in a ``packed`` job with the document borders."""
        assert answer.output is not None and answer.forward is not None
        self.upstream[stage + 1] = answer.forward
        if packed:
            self.inputs[stage + 1] = encode(with_marks(answer.output, self.tokens))
        else:
            self.inputs[stage + 1] = data = answer.output_bytes
            self._hashes["input", stage + 1] = (data, answer.forward.message.output_hash)

    def go_down(self, stage: int, answer: Answer) -> None:
        """The accepted gradient that left ``stage`` comes into the one before."""
        assert answer.gradient is not None and answer.backward is not None and answer.sketch is not None
        data = answer.gradient_bytes
        self.incoming[stage - 1] = data
        self.downstream[stage - 1] = Downstream(answer.backward, tensor_hash(answer.sketch))
        self._hashes["incoming", stage - 1] = (data, answer.gradient_hash)

    def activation(self, stage: int, shapes: FrameShapes) -> torch.Tensor:
        """What the stage before this one returned [B, T, D], to read only."""
        return without_marks(_view(self.inputs[stage], shapes.stage_input), shapes.dim)

    def given(self, stage: int, operation: int, shapes: FrameShapes) -> tuple[torch.Tensor, torch.Tensor | None]:
        """What a stage computes from: its input, and for more than a forward the incoming gradient (LOSS: targets)."""
        x = self.tokens if stage == 0 else _view(self.inputs[stage], shapes.stage_input)
        if operation == pb.FORWARD:
            return x, None
        if operation == pb.LOSS:
            return x, self.targets
        return x, _view(self.incoming[stage], shapes.activation)

    def input_hash(self, stage: int) -> bytes:
        """Of ``inputs[stage]``; made once for all answers that it is part of."""
        return self._hash("input", stage, self.inputs[stage])

    def incoming_hash(self, stage: int) -> bytes:
        """Of ``incoming[stage]``."""
        return self._hash("incoming", stage, self.incoming[stage])

    def _hash(self, kind: str, stage: int, data: bytes) -> bytes:
        known = self._hashes.get((kind, stage))
        if known is None or known[0] is not data:
            known = self._hashes[kind, stage] = (data, encoded_hash(data))
        return known[1]


@dataclass(frozen=True)
class Downstream:
    """A backward commitment covers H(gradient, sketch): the sketch's hash is needed to chain the gradient alone."""

    signed: Signed[FrameCommitment]
    sketch_hash: bytes


@dataclass(frozen=True)
class Answer:
    """What one worker returned for one unit of work, parsed and tied to its signatures; not judged yet.

    ``session``: in which it came. None where another seat drove it."""

    stage: int
    operation: int
    dispatch: int
    commitments: tuple[Signed[FrameCommitment], ...]
    output: torch.Tensor | None = None
    output_bytes: bytes = b""
    gradient: torch.Tensor | None = None
    gradient_bytes: bytes = b""
    sketch: torch.Tensor | None = None
    compute_micros: int = 0
    gradient_hash: bytes = b""
    """Of ``gradient_bytes``; empty where there are none."""
    session: WorkerSession | None = None

    @property
    def slot(self) -> int:
        """Whose answer it is."""
        return self.commitments[0].message.slot

    @property
    def digest(self) -> bytes:
        """Of its first commitment: the draws go by it."""
        return self.commitments[0].digest

    @property
    def is_finite(self) -> bool:
        """Whether it holds neither NaN nor Inf."""
        return all(one is None or all_finite(one) for one in (self.output, self.gradient, self.sketch))

    @property
    def directions(self) -> tuple[int, ...]:
        """Of its commitments."""
        return tuple(one.message.direction for one in self.commitments)

    @property
    def backward(self) -> Signed[FrameCommitment] | None:
        return next((c for c in self.commitments if c.message.direction == BACKWARD), None)

    @property
    def forward(self) -> Signed[FrameCommitment] | None:
        return next((c for c in self.commitments if c.message.direction == FORWARD), None)

    def against(
        self, reference: Answer | Recomputed, tolerance: Tolerance, rounded: Recomputed | None = None
    ) -> list[tuple[Signed[FrameCommitment], Comparison]]:
        """Each claimed tensor against a replay or a recompute, with the commitment that covers it. ``rounded``: the
        fp32 recompute, where ``reference`` is a precise one."""
        found = []

        def known(name: str) -> torch.Tensor | None:
            return None if rounded is None else getattr(rounded, name)

        if self.forward is not None and self.output is not None and reference.output is not None:
            found.append((self.forward, compare(self.output, reference.output, tolerance, known("output"))))
        if self.backward is not None:
            if self.gradient is not None and reference.gradient is not None:
                found.append((self.backward, compare(self.gradient, reference.gradient, tolerance, known("gradient"))))
            if self.sketch is not None and reference.sketch is not None:
                found.append((self.backward, compare_sketch(self.sketch, reference.sketch, tolerance, known("sketch"))))
        return found


def _view(data: bytes, shape: tuple[int, ...]) -> torch.Tensor:
    """fp32, to read only: a seat holds a frame's bytes for whoever may ask for them, and no second copy."""
    return decode(data, shape=shape, dtype=torch.float32, shared=True)


@dataclass(frozen=True)
class Leaf:
    """A commitment that this driver accepted, and what an auditor needs to check it."""

    signed: Signed[FrameCommitment]
    answer: Answer
    held: Held


@dataclass(frozen=True)
class Accepted:
    """One backward in a worker's sum."""

    slot: int
    session: int
    stage: int
    microbatch: int
    digest: bytes
    sketch: torch.Tensor
    signed: Signed[FrameCommitment]

    @classmethod
    def of(cls, answer: Answer) -> Accepted:
        """``answer`` has a backward."""
        assert answer.backward is not None and answer.sketch is not None
        signed, m = answer.backward, answer.backward.message
        return cls(m.slot, m.session, answer.stage, m.microbatch, signed.digest, answer.sketch, signed)


@dataclass(frozen=True)
class Screened:
    """What the screen said of a frame, and a copy of the baseline that it was held against."""

    verdict: Verdict
    baseline: Baseline


@dataclass(frozen=True)
class Offence:
    """A violation that this seat's own recompute confirmed, and all that proves it. ``screening``: what raised
    suspicion, in either direction (None: an audit, or a replay); ``screened``: the screen of this very frame."""

    answer: Answer
    signed: Signed[FrameCommitment]
    held: Held
    recomputed: Recomputed
    comparison: Comparison
    screening: Verdict | None
    reason: str
    step: int
    screened: Screened | None = None
    history: tuple[Happened, ...] = ()
    replays: tuple[Answer, ...] = ()


@dataclass
class Counters:
    """Of one step; for the live display."""

    suspects: int = 0
    confirmations: int = 0
    audits: int = 0
    recomputes: int = 0
    accidents: list[tuple[int, str]] = field(default_factory=list)


def open_answer(context: SeatContext, key: SessionKey, held: Held, task: pb.Task, result: pb.Result) -> Answer:
    """Bytes of a stranger to an Answer. Raises ProtocolError; nothing here accuses anybody."""
    stage = context.stage_of(key.slot)
    shapes = context.shapes
    output = gradient = sketch = None
    output_bytes, gradient_bytes, gradient_hash = result.output, result.gradient, b""  # each access is a copy
    hashes: list[tuple[int, bytes, bytes]] = []
    input_hash = held.input_hash(stage)
    pair = b""
    if task.operation != pb.FORWARD:
        pair = backward_input_hash(input_hash, held.incoming_hash(stage))
    if task.operation != pb.BACKWARD:
        shape = shapes.activation if task.operation == pb.FORWARD else shapes.tokens
        output = _view(output_bytes, shape)
        hashes.append((FORWARD, pair or input_hash, encoded_hash(output_bytes)))
    if task.operation != pb.FORWARD:
        sketch = decode(result.sketch, shape=(64,), dtype=torch.float32)
        if stage > 0:
            gradient = _view(gradient_bytes, shapes.activation)
            gradient_hash = encoded_hash(gradient_bytes)
        outgoing = gradient_hash or None
        hashes.append((BACKWARD, pair, backward_output_hash(outgoing, encoded_hash(result.sketch))))
    if len(result.commitments) != len(hashes):
        raise ProtocolError("commitment", f"{len(result.commitments)} commitments, {len(hashes)} are due")
    signed = []
    for index, (given, (direction, wanted_input, wanted_output)) in enumerate(
        zip(result.commitments, hashes, strict=True)
    ):
        asked = (*key, task.sequence + index, task.step, task.microbatch, direction)
        message = FrameCommitment(*asked, wanted_input, wanted_output, task.weights_hash)
        one = from_wire(context.domain, given, FrameCommitment)
        if one.message != message:
            pairs = zip(message.MEMBERS, members(one.message), members(message), strict=True)
            wrong = ", ".join(name for (_, name), said, due in pairs if said != due)
            raise ProtocolError("commitment", f"it names another {wrong} than was asked for and came")
        check(one, context.hot_key_of(key.slot, key.nonce))
        signed.append(one)
    return Answer(
        stage,
        task.operation,
        task.dispatch,
        tuple(signed),
        output,
        output_bytes,
        gradient,
        gradient_bytes,
        sketch,
        result.compute_micros,
        gradient_hash,
    )


def frames_of(
    context: SeatContext, answer: Answer, held: Held, step: int, embedding: torch.Tensor, head: torch.Tensor | None
) -> list[Frame]:
    """Everything in the answer that can be screened. ``embedding`` [V, D] (empty: not known) and
    ``head`` [V, D] (None: not known): of the step's weights."""
    stage, shapes = answer.stage, context.shapes
    frames = []
    make = partial(Frame, stage=stage, num_stages=context.num_stages, step=step, worker=answer.slot)

    def frame(direction: int, output: torch.Tensor | None, before: torch.Tensor | None) -> None:
        frames.append(make(output=output, input=before, direction=direction))

    if answer.operation == pb.FORWARD:
        shown = embedding_rows(embedding, held.tokens) if not stage and len(embedding) else None
        if stage:
            shown = held.activation(stage, shapes)
        frame(FORWARD, answer.output, shown)
    elif answer.operation == pb.LOSS:
        frame(FORWARD, answer.output, held.targets != IGNORED)
        if stage:
            frame(BACKWARD, answer.gradient, None if head is None else -target_rows(head, held.targets))
        else:
            frame(BACKWARD, answer.sketch, None)
    else:
        frame(BACKWARD, answer.gradient, _view(held.incoming[stage], shapes.activation))
    return frames
