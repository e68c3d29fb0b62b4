"""The workers as a seat sees them: who holds which slot, and their sessions here."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from sentinel_market.domain.messages import StageGradient
from sentinel_market.domain.step_record import WorkDone
from sentinel_market.errors import ProtocolError
from sentinel_market.ports import SlotInfo
from sentinel_market.waiting import until_async
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import from_wire
from verifier.agreement.step_state import SlotSession, StepState
from verifier.links.worker_server import WorkerSession

if TYPE_CHECKING:
    from verifier.seat import Seat

log = logging.getLogger("verifier")

NODE_LAG_SECONDS = 30.0
"""How far this seat's node may be behind that of a seat which knows a new worker already."""


class SlotHolders:
    """One a seat."""

    def __init__(self, seat: Seat, read_slots: Callable[[], dict[int, SlotInfo]]) -> None:
        """``read_slots()`` reads the slots from the chain (blocking)."""
        self._seat = seat
        self.read_slots = read_slots
        self._refreshed = 0.0
        self._refreshing = asyncio.Lock()

    async def slot_of(self, slot: int, nonce: int) -> SlotInfo | None:
        """The holder of a slot; the chain is asked again when a worker names another nonce than the known one."""
        known = self._seat.context.slots.get(slot)
        if known is not None and (known.nonce != nonce or int(known.hot_key, 16) == 0):
            await self.refresh()
            known = self._seat.context.slots.get(slot)
        return known

    async def refresh(self) -> None:
        """Read the slots from the chain; at most once a second, since strangers can make us ask."""
        async with self._refreshing:
            if time.monotonic() - self._refreshed < 1.0:
                return
            slots = await asyncio.to_thread(self.read_slots)
            self._refreshed = time.monotonic()
            for slot, now in slots.items():
                before = self._seat.context.slots[slot]
                if now.nonce != before.nonce:
                    self._part_from(before)
            self._seat.context.slots.update(slots)

    def _part_from(self, before: SlotInfo) -> None:
        """Who held the slot has left, was evicted or convicted. It answers for all that it did."""
        if int(before.hot_key, 16):
            self._seat.context.former[before.slot, before.nonce] = before
        session = self._seat.worker_server.sessions.get(before.slot)
        if session is not None and session.slot.nonce == before.nonce:
            session.part("over", f"slot {before.slot} is not yours any more: nonce {before.nonce} has ended")

    def expel(self, quarantine: pb.Quarantine) -> None:
        """A quorum convicted a worker: its session ends, and nothing of it is learnt from."""
        if not self._seat.context.is_present(quarantine.slot, quarantine.nonce):
            return  # it has left already, and somebody else may work there
        session = self._seat.worker_server.sessions.get(quarantine.slot)
        if session is not None and session.slot.nonce == quarantine.nonce:
            session.part("quarantined", quarantine.reason)
        self._seat.driver.engine.convict(quarantine.slot)

    def met(self, session: WorkerSession) -> None:
        """A worker has come, or come back."""
        seat = self._seat
        log.info("slot %d: session open", session.slot.slot)
        # One that was ready a moment ago follows by itself; an older one is no use before it has joined again.
        session.fresh = lambda step: step >= seat.step - 2
        session.signed_twice = seat.equivocations.found
        seat.driver.choice.met(session)
        if session.stage in seat.reducers:
            self.let_begin_anew(seat.state_of(seat.step), session.id)
        self.send_record([session])

    def send_record(self, sessions: Iterable[WorkerSession]) -> None:
        """The newest record; with its weights, to the workers of this seat's stages."""
        seat, last = self._seat, self._seat.last
        if last is None:
            return
        messages: dict[int, pb.ToWorker] = {}
        for session in sessions:
            stage = session.stage
            if stage not in messages:
                messages[stage] = pb.ToWorker(record=last.signed)
                if stage in seat.reducers and (payload := seat.weights.payload(last.step + 1, stage)):
                    weights = pb.Weights(record=last.signed, payload=payload, step=last.step + 1)
                    messages[stage] = pb.ToWorker(weights=weights)
            session.send(messages[stage])

    async def work_of(self, step: int, entry: pb.StageSum) -> WorkDone:
        """Who is paid for a sum: the holder that signed it, also one that this seat has never met.

        Raises ProtocolError unless the chain knows the signer as a holder of that slot."""
        c = self._seat.context
        signed = from_wire(c.domain, entry.signed, StageGradient)
        m = signed.message

        async def look() -> SlotInfo | None:
            held = c.holder(m.slot, m.nonce)
            if held is None or not int(held.hot_key, 16):
                held = await asyncio.to_thread(self._seat.outside.slots.assignment, c.job_id, m.slot, m.nonce)
            return held if int(held.hot_key, 16) else None

        held = await until_async(look, 0.5, seconds=NODE_LAG_SECONDS)
        if held is None or (signed.signer, m.job_id, m.step) != (held.hot_key, c.job_id, step):
            raise ProtocolError("aggregate", f"no holder of slot {m.slot} signed its sum of step {step}")
        return WorkDone(held.account, m.slot, tuple(entry.microbatches))

    def let_begin_anew(self, state: StepState, key: SlotSession) -> None:
        """Where its sum is dropped, as everybody knows by now: with a new session it may do more of the step."""
        session = self._seat.worker_server.sessions.get(key[0])
        if session is not None and session.id == key and key in state.excluded:
            reason = f"the sum of step {state.step} is dropped: {state.excluded[key]}"
            session.part("dropped", reason, retry=True, dropped=True)
