"""What a message from another seat does here: one entry for each kind."""

from __future__ import annotations

from typing import TYPE_CHECKING

from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb

if TYPE_CHECKING:
    from verifier.seat import Seat


class SeatMessages:
    """One a seat. Who speaks is known already (``verifier.links.peer_server``)."""

    def __init__(self, seat: Seat) -> None:
        self._seat = seat

    async def hear(self, sender: str, message: pb.SeatMessage) -> pb.SeatMessage:
        """The answer. Raises ProtocolError for what the sender may not say."""
        seat = self._seat
        match message.WhichOneof("kind"):
            case "sync":
                return pb.SeatMessage(sync=seat.gossip.answer(seat.context.index_of(sender), message.sync))
            case "tensor_query":
                return pb.SeatMessage(tensor_answer=await seat.weights.serve(message.tensor_query))
            case "held_query":
                return pb.SeatMessage(held_answer=seat.stage_gradients.serve(message.held_query))
            case "review_query":
                return pb.SeatMessage(review_answer=seat.reviewer.show(sender, message.review_query))
            case "audit_query":
                return pb.SeatMessage(audit_answer=seat.audits.serve_frame(sender, message.audit_query))
            case "accuse":
                self._require_reached(message.accuse.step)
                return pb.SeatMessage(cosignature=await seat.cosigner.cosign(sender, message.accuse))
            case "vote_query":
                return pb.SeatMessage(vote=await seat.prosecution.vote(message.vote_query.case_id))
            case "eviction_query":
                return pb.SeatMessage(eviction_signature=await seat.slot_upkeep.cosign(sender, message.eviction_query))
            case "equivocation":
                seat.equivocations.hear(message.equivocation)
            case "fault_claim":
                self._require_reached(message.fault_claim.fault.step)
                seat.audits.faults.hear(sender, message.fault_claim, seat.step)
            case kind:
                raise ProtocolError("message", f"a seat does not say {kind}")
        return pb.SeatMessage()

    def _require_reached(self, step: int) -> None:
        """A faster seat is a moment ahead. It asks again."""
        if step == self._seat.step + 1:
            raise ProtocolError("busy", f"step {step - 1} is not finished here")
