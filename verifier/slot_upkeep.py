"""Who keeps a slot: a worker that works is activated on chain, one that is gone is evicted by a quorum."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable

from sentinel_market.domain.messages import SlotEviction
from sentinel_market.errors import PeerGone, ProtocolError, SentinelError
from sentinel_market.ports import SlotInfo, Slots, SlotState
from sentinel_market.waiting import until_async
from sentinel_market.wire import relay_pb2 as pb
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient
from verifier.links.worker_server import WorkerServer

log = logging.getLogger("verifier")

LOOK_SECONDS = 1.0
READ_SECONDS = 10.0
"""How often the slots are read from the chain anyway: a worker may have left, or another may have come."""
TURN_SECONDS = 10.0
"""The first seat activates; each further one waits so much longer, in case those before it do not."""
GONE_SECONDS = 120.0
"""A holder that has not been here for so long, or has said nothing to its tasks, is gone."""
ALONE_SECONDS = 15.0
"""The same where its stage has nobody else. The run stops when a stage is empty for twice as long: another has the
other half to come."""
EVICTION_SECONDS = 60
"""How long the signatures of an eviction are good, on the chain's clock."""

Holder = tuple[int, int]
"""(slot, nonce)"""


class SlotUpkeep:
    """One seat's."""

    def __init__(
        self,
        context: SeatContext,
        peers: PeerClient,
        worker_server: WorkerServer,
        chain: Slots,
        refresh: Callable[[], Awaitable[None]],
    ) -> None:
        """``refresh()`` reads the slots from the chain into the context."""
        self.context = context
        self._peers = peers
        self._worker_server = worker_server
        self._chain = chain
        self._refresh = refresh
        self._read = time.monotonic()
        self._seen: dict[Holder, float] = {}
        """When each present holder was last here; of one that never was, when it was first known to hold the slot."""
        self._met: dict[Holder, float] = {}
        """From when on each present holder may be activated: since it is ready for work, or when that is due again."""

    async def watch(self) -> None:
        """Look after the slots until cancelled. Trouble with the chain or another seat is tried again."""
        await until_async(self._look, LOOK_SECONDS, trouble=(SentinelError,))

    async def _look(self) -> None:
        self._note()
        idle = self._to_activate()
        if idle or time.monotonic() - self._read > READ_SECONDS:
            await self._read_chain()
            idle = self._to_activate()
        if idle:
            await asyncio.to_thread(self._chain.activate, self.context.job_id, self.context.me, idle)
            again = time.monotonic() + TURN_SECONDS  # by then the chain has shown it here, or has lost it
            self._met |= {(slot, self.context.slots[slot].nonce): again for slot in idle}
        if all(seat.account in self._peers.silent for seat in self.context.seats[: self.context.me]):
            for slot in self._held():
                if self.is_gone(slot):
                    await self._evict(slot)

    async def _read_chain(self) -> None:
        await self._refresh()
        self._read = time.monotonic()

    # ---- what is seen here

    def _held(self) -> list[SlotInfo]:
        working = (SlotState.CLAIMED, SlotState.ACTIVE)
        return [slot for slot in self.context.slots.values() if slot.state in working]

    def _note(self) -> None:
        now, held = time.monotonic(), {(slot.slot, slot.nonce) for slot in self._held()}
        self._seen = {holder: self._seen.get(holder, now) for holder in held}
        self._met = {holder: at for holder, at in self._met.items() if holder in held}
        for session in self._worker_server.sessions.values():
            holder = (session.slot.slot, session.slot.nonce)
            if holder in held and not session.closed:
                self._seen[holder] = max(self._seen[holder], now - session.silent_seconds)
                if session.ready is not None:
                    self._met.setdefault(holder, now)

    def _to_activate(self) -> list[int]:
        """Slots whose workers work, though the chain does not know it, when it is this seat's turn to say so."""
        since = time.monotonic() - TURN_SECONDS * self.context.me
        return [
            slot.slot
            for slot in self._held()
            if slot.state == SlotState.CLAIMED and self._met.get((slot.slot, slot.nonce), since + 1) <= since
        ]

    def is_gone(self, slot: SlotInfo) -> bool:
        """Whether this seat would sign an eviction of the holder."""
        holder = (slot.slot, slot.nonce)
        absent = time.monotonic() - self._seen.get(holder, time.monotonic())
        gone = GONE_SECONDS + self.context.pace.start
        return absent > (ALONE_SECONDS if holder in self._met and self._is_alone(slot) else gone)

    def _is_alone(self, slot: SlotInfo) -> bool:
        stage = self.context.stage_of(slot.slot)
        return not any(
            session.stage == stage and session.slot.slot != slot.slot and not session.closed
            for session in self._worker_server.sessions.values()
        )

    # ---- eviction

    async def _evict(self, slot: SlotInfo) -> None:
        """Ask the others, and send what a quorum signed."""
        c = self.context
        deadline = await asyncio.to_thread(self._chain.now) + EVICTION_SECONDS
        message = SlotEviction(c.job_id, slot.slot, slot.nonce, deadline)
        signatures = [(c.me, c.sign(message).signature)]
        query = pb.SeatMessage(
            eviction_query=pb.EvictionQuery(slot=slot.slot, nonce=slot.nonce, deadline=deadline),
        )
        for seat in c.others:
            try:
                answer = (await self._peers.ask(seat.account, query)).eviction_signature
                c.check_seat(seat.account, message, answer.signature)
            except (PeerGone, ProtocolError) as error:
                log.info("seat %s does not sign the eviction of slot %d: %s", seat.account, slot.slot, error)
            else:
                signatures.append((seat.index, answer.signature))
        if len(signatures) < c.quorum:
            return
        await asyncio.to_thread(self._chain.evict, message, signatures)
        log.warning("slot %d: its worker is gone and was evicted; the slot is vacant again", slot.slot)
        await self._read_chain()

    async def cosign(self, sender: str, query: pb.EvictionQuery) -> pb.EvictionSignature:
        """Sign that a worker is gone if it is gone here too. Raises ProtocolError("eviction")."""
        self._note()
        slot = self.context.slots.get(query.slot)
        if slot is None or slot.nonce != query.nonce or slot not in self._held():
            raise ProtocolError("eviction", f"nobody holds slot {query.slot} under nonce {query.nonce}")
        if not self.is_gone(slot):
            raise ProtocolError("eviction", f"the worker of slot {query.slot} was here a moment ago")
        if query.deadline > await asyncio.to_thread(self._chain.now) + 2 * EVICTION_SECONDS:
            raise ProtocolError("eviction", f"signatures of an eviction are good for {EVICTION_SECONDS} s")
        log.info("seat %s says that the worker of slot %d is gone, and so it is", sender, query.slot)
        message = SlotEviction(self.context.job_id, query.slot, query.nonce, query.deadline)
        return pb.EvictionSignature(signature=self.context.sign(message).signature)
