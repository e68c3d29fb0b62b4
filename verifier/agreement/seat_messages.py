"""What a message from another seat does here: one entry for each kind."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from sentinel_market.domain.messages import StageGradient
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import message_of
from verifier.agreement.step_state import StepState, check_done, record_of, update_of
from verifier.audits.findings import check_findings

if TYPE_CHECKING:
    from verifier.seat import Seat


class SeatMessages:
    """One a seat. Who speaks is known already (``verifier.links.peer_server``)."""

    def __init__(self, seat: Seat) -> None:
        self._seat = seat

    async def hear(self, sender: str, message: pb.SeatMessage) -> pb.SeatMessage:
        """The answer. Raises ProtocolError for what the sender may not say."""
        seat = self._seat
        kind = message.WhichOneof("kind")
        if kind == "ping":
            return seat.ping()
        if kind == "start":
            seat.started.add(sender)
        elif kind == "done":
            self._near(message.done.step)
            check_done(seat.context, sender, message.done)
            for certificate in message.done.findings.faults:
                seat.audits.faults.check(certificate)
            for quarantine in message.done.quarantines:
                if quarantine.step != message.done.step:
                    raise ProtocolError("quarantine", f"one of step {quarantine.step} in step {message.done.step}")
                await asyncio.to_thread(seat.accuser.check_certificate, quarantine)
                seat.accusations.take(self._near(quarantine.step), quarantine)
            self.take_done(sender, message.done)
        elif kind == "exclude":
            self._take_exclude(sender, message.exclude)
        elif kind == "aggregate":
            self.take_aggregate(sender, message.aggregate)
        elif kind == "record_signature":
            said = message.record_signature
            state = self._near(record_of(said).step)
            seat.signed_numbers.hear([said.record, *said.heard[: 2 * len(seat.context.seats)]], seat.step)
            state.record_signatures.setdefault(sender, said)
            state.changed()
        elif kind == "accuse":
            return pb.SeatMessage(cosignature=await seat.cosigner.cosign(sender, message.accuse))
        elif kind == "vote_query":
            return pb.SeatMessage(vote=await seat.prosecution.vote(message.vote_query.case_id))
        elif kind == "equivocation":
            seat.equivocations.hear(message.equivocation)
        elif kind == "quarantine":
            await asyncio.to_thread(seat.accuser.check_certificate, message.quarantine)
            seat.accusations.take(self._near(message.quarantine.step), message.quarantine)
        elif kind == "weights_query":
            return pb.SeatMessage(weights_answer=await seat.weights.serve(message.weights_query, seat.step + 1))
        elif kind == "audit_query":
            return pb.SeatMessage(audit_answer=seat.audits.serve_frame(sender, message.audit_query))
        elif kind == "update_query":
            return pb.SeatMessage(update_answer=seat.audits.material.update(message.update_query))
        elif kind == "fault_claim":
            seat.audits.faults.hear(sender, message.fault_claim, seat.step)
        elif kind == "findings":
            self._take_findings(sender, message.findings)
        elif kind == "held_query":
            return pb.SeatMessage(held_answer=seat.stage_gradients.serve(message.held_query))
        elif kind == "eviction_query":
            return pb.SeatMessage(eviction_signature=await seat.slot_upkeep.cosign(sender, message.eviction_query))
        else:
            raise ProtocolError("message", f"a seat does not say {kind}")
        return seat.ping()

    def _near(self, step: int) -> StepState:
        """What is known of a step; ProtocolError for one that nobody can speak of now."""
        seat = self._seat
        if not seat.step - 1 <= step <= seat.step + 2:
            raise ProtocolError("step", f"a message for step {step}; this seat is at {seat.step}")
        return seat.state_of(step)

    def take_done(self, account: str, done: pb.Done) -> None:
        """A checked ``Done``, this seat's own too."""
        seat, state = self._seat, self._near(done.step)
        state.dones.setdefault(account, {}).setdefault(done.round, done)
        seat.signed_numbers.hear([done.root], seat.step)
        state.changed()

    def _take_findings(self, sender: str, findings: pb.Findings) -> None:
        """What a seat says after the last step."""
        context = self._seat.context
        if findings.step < context.spec.training.steps:
            raise ProtocolError("findings", f"findings of step {findings.step} come with a Done")
        state = self._near(findings.step)
        check_findings(context, findings)
        for certificate in findings.faults:
            self._seat.audits.faults.check(certificate)
        state.findings.setdefault(sender, findings)
        state.changed()

    def _take_exclude(self, sender: str, exclude: pb.Exclude) -> None:
        context, slot = self._seat.context, exclude.slot
        state = self._near(exclude.step)
        primary = context.primary(context.stage_of(slot.slot)).account
        if sender != primary:
            raise ProtocolError("exclude", f"only {primary} reduces slot {slot.slot}")
        state.exclude(slot.slot, slot.session, slot.reason)

    def take_aggregate(self, sender: str, aggregate: pb.Aggregate) -> None:
        """The update of a stage, from its primary."""
        context, update = self._seat.context, update_of(aggregate)
        if update.stage >= context.num_stages or sender != context.primary(update.stage).account:
            raise ProtocolError("aggregate", f"seat {sender} is not the primary of stage {update.stage}")
        for entry in aggregate.sums:
            message_of(entry.signed, StageGradient)
        state = self._near(update.step)
        state.aggregates.setdefault(update.stage, aggregate)
        state.changed()
