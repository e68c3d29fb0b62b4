"""The workers as a seat sees them: who holds which slot, and their sessions here."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from sentinel_market.domain import assignment
from sentinel_market.domain.messages import StageGradient
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.ports import SlotInfo
from sentinel_market.waiting import until_async
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import from_wire, message_of
from verifier.agreement.round_state import RoundState, SlotSession
from verifier.links import timeouts
from verifier.links.worker_server import WorkerSession
from verifier.tasks import Tasks

if TYPE_CHECKING:
    from verifier.seat import Seat

log = logging.getLogger("verifier")

START_SECONDS = 10.0
NODE_LAG_SECONDS = 30.0
"""How far this seat's node may be behind that of a seat which knows a new worker already."""
LEFT_SECONDS = 60.0
"""So long after a worker has left its slot, every honest seat knows it."""


class SlotHolders:
    """One a seat."""

    def __init__(self, seat: Seat, read_slots: Callable[[], dict[int, SlotInfo]]) -> None:
        """``read_slots()`` reads the slots from the chain (blocking)."""
        self._seat = seat
        self.read_slots = read_slots
        self._refreshed = 0.0
        self._refreshing = asyncio.Lock()
        self._covered_since = 0.0
        self._left: dict[tuple[int, int], float] = {}
        """(slot, nonce) of a former holder -> when a primary first listed it as such."""
        self.sending = Tasks()

    async def slot_of(self, slot: int, nonce: int) -> SlotInfo | None:
        """The holder of a slot; the chain is asked again when a worker names another nonce than the known one."""
        known = self._seat.context.slots.get(slot)
        if known is not None and (known.nonce != nonce or int(known.hot_key, 16) == 0):
            await self.refresh()
            known = self._seat.context.slots.get(slot)
        return known

    async def wait_for_holder(self, slot: int, nonce: int) -> None:
        """Wait a while for a holder that another seat knows already. This seat's node may be behind, or away."""

        def has_come() -> bool:
            known = self._seat.context.slots[slot]
            return known.nonce > nonce or (known.nonce == nonce and int(known.hot_key, 16) != 0)

        async def look() -> bool:
            if not has_come():
                await self.refresh()
            return has_come()

        await until_async(look, 0.5, seconds=NODE_LAG_SECONDS)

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
        self._seat.reviewer.engine.convict(quarantine.slot)

    def met(self, session: WorkerSession) -> None:
        """A worker has come, or come back."""
        seat = self._seat
        log.info("slot %d: session open", session.slot.slot)
        # One that was ready a moment ago follows by itself; an older one is no use before it has joined again.
        session.fresh = lambda step: step >= seat.step - 2
        session.signed_twice = seat.equivocations.found
        seat.driver.choice.met(session)
        if seat.round is not None:
            self.let_begin_anew(seat.round.state, session.id)
        self.send_record([session])

    def ready(self) -> bool:
        """Whether each stage has a worker. Before the first step, the other workers get some time to start too."""
        c, sessions = self._seat.context, self._seat.worker_server.sessions.values()
        ready = [session for session in sessions if session.ready is not None]
        if len({session.stage for session in ready}) < c.num_stages:
            return False
        self._covered_since = self._covered_since or timeouts.now()
        claimed = sum(int(slot.hot_key, 16) != 0 for slot in c.slots.values())
        waited = timeouts.now() - self._covered_since > START_SECONDS + c.pace.start
        return self._seat.step > 0 or len(ready) >= claimed or waited

    def send_record(self, sessions: Iterable[WorkerSession]) -> None:
        """The newest record: the workers' cheque."""
        if (last := self._seat.consensus.last) is not None:
            for session in sessions:
                session.send(pb.ToWorker(record=last))

    def send_weights(self, state: RoundState) -> None:
        """A stage's primary sends its workers the weights of the step. It may be gone, or lie. So the other keepers
        send them to a worker that joins, and any seat sends them to a worker that does not answer."""
        seat, me = self._seat, self._seat.context.me
        due: dict[int, list[WorkerSession]] = {}
        for session in seat.worker_server.sessions.values():
            if session.weights_sent < state.step and (
                (state.team and assignment.primary_of(session.stage, state.team) == me)
                or (session.ready is None and me in seat.weights.keepers(session.stage))
                or session.silent_seconds
            ):
                session.weights_sent = state.step
                due.setdefault(session.stage, []).append(session)
        for stage, sessions in due.items():
            self.sending.start(self._send(stage, pb.Weights(record=seat.consensus.last, step=state.step), sessions))

    async def _send(self, stage: int, weights: pb.Weights, sessions: list[WorkerSession]) -> None:
        message = pb.ToWorker(weights=weights)
        while self._seat.step == weights.step:
            try:
                message.weights.payload = bytes(await self._seat.weights.payload(weights.step, stage))
            except PeerGone as error:
                log.warning("the weights of stage %d cannot be sent yet: %s", stage, error)
                await asyncio.sleep(1.0)
            else:
                for session in sessions:
                    session.send(message)
                return

    async def account_of(self, step: int, entry: pb.StageSum) -> str:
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

        held = await until_async(look, 0.5, seconds=NODE_LAG_SECONDS) if m.slot in c.slots else None
        if held is None or (signed.signer, m.job_id, m.step) != (held.hot_key, c.job_id, step):
            raise ProtocolError("aggregate", f"no holder of slot {m.slot} signed its sum of step {step}")
        return held.account

    def require_recent(self, entry: pb.StageSum) -> None:
        """ProtocolError for the sum of a holder that left long ago: its stake may be free, so it could lie for nothing.

        Seats can differ on this. So only keepers ask it, and it never makes a block invalid."""
        m, now = message_of(entry.signed, StageGradient), timeouts.now()
        left = m.nonce < self._seat.context.slots[m.slot].nonce
        if left and now > self._left.setdefault((m.slot, m.nonce), now) + LEFT_SECONDS:
            raise ProtocolError("aggregate", f"the worker whose sum is listed for slot {m.slot} has left")

    def let_begin_anew(self, state: RoundState, key: SlotSession) -> None:
        """Where its sum is dropped, as everybody knows by now: with a new session it may do more of the step."""
        session = self._seat.worker_server.sessions.get(key[0])
        if session is not None and session.id == key and key in state.excluded:
            reason = f"the sum of step {state.step} is dropped: {state.excluded[key]}"
            session.part("dropped", reason, retry=True, dropped=True)
