"""What this seat must be able to show after a step: its accepted frames, and later only those that were drawn."""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from sentinel_market.domain.cross_audit import LAG
from sentinel_market.domain.ids import BACKWARD
from sentinel_market.errors import ProtocolError
from sentinel_market.evidence.recompute import FrameContent
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import to_wire
from sentinel_market.wire.tensors import encode
from verifier.context import SeatContext
from verifier.work.answers import Leaf


class AuditMaterial:
    """Frames of the last steps, until nobody may ask for them any more."""

    def __init__(self, context: SeatContext) -> None:
        self.context = context
        self._frames: dict[int, dict[bytes, Leaf]] = {}

    def keep(self, step: int, leaves: Mapping[bytes, Leaf]) -> None:
        """Of every round of a step, since any of them may be decided."""
        self._frames.setdefault(step, {}).update(leaves)

    def narrow(self, step: int, drawn: AbstractSet[bytes]) -> None:
        """The draws of ``step`` are known to every seat: nobody may ask for anything else of it any more. Frames are
        most of a seat's memory, and hardly any is drawn."""
        frames = self._frames.get(step, {})
        for commitment in frames.keys() - drawn:
            del frames[commitment]
        self._frames = {old: kept for old, kept in self._frames.items() if old > step - LAG}

    def leaf(self, step: int, commitment: bytes) -> Leaf:
        """Raises ProtocolError("held")."""
        leaf = self._frames.get(step, {}).get(commitment)
        if leaf is None:
            raise ProtocolError("held", f"commitment {commitment.hex()[:16]} of step {step} is not held here")
        return leaf

    def frame(self, query: pb.AuditQuery) -> pb.AuditAnswer:
        """What a frame was made from; with the auditor's proof of work, what the worker returned instead."""
        leaf = self.leaf(query.step, query.commitment)
        held, stage = leaf.held, leaf.answer.stage
        backward = leaf.signed.message.direction == BACKWARD
        if query.work:
            claim = content_of(leaf)
            return pb.AuditAnswer(
                output=encode(claim.output) if claim.output is not None else b"",
                sketch=encode(claim.sketch) if claim.sketch is not None else b"",
            )
        last = stage == self.context.num_stages - 1
        served = pb.AuditAnswer(frame=to_wire(leaf.signed), input=held.inputs[stage])
        if backward or last:
            served.incoming = held.incoming[stage]
        if stage > 0:
            served.upstream = to_wire(held.upstream[stage])
        if backward and not last:
            below = held.downstream[stage]
            served.downstream = to_wire(below.signed)
            served.sketch_hash = below.sketch_hash
        return served


def content_of(leaf: Leaf) -> FrameContent:
    """What the worker returned under this commitment."""
    if leaf.signed.message.direction == BACKWARD:
        return FrameContent(leaf.answer.gradient, leaf.answer.sketch)
    return FrameContent(leaf.answer.output, None)
