"""Who keeps a slot: seats activate workers that work and evict those that are gone, each by what it sees itself."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import cast

import pytest

from sentinel_market.chain.eip712 import digest
from sentinel_market.chain.signing import recover
from sentinel_market.check.policy import check_policy
from sentinel_market.domain.job_spec import parse_job
from sentinel_market.domain.messages import SlotEviction
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.ports import SlotState
from sentinel_market.wire import relay_pb2 as pb
from tests.support.mesh import JOB_ID, FixedRoster, MemorySlots, job_toml
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient
from verifier.links.worker_server import WorkerServer
from verifier.slot_upkeep import ALONE_SECONDS, GONE_SECONDS, READ_SECONDS, TURN_SECONDS, SlotUpkeep


class Market(MemorySlots):
    """Three seats over a chain in memory, each with sessions of its own. Two stages of two replicas."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.seconds = 1000.0
        monkeypatch.setattr("verifier.slot_upkeep.time.monotonic", lambda: self.seconds)
        spec = parse_job(job_toml(stages=2, layers=2, replicas=2))
        self.roster = FixedRoster(spec)
        self.slots = {slot.slot: slot for slot in self.roster.slots(JOB_ID)}
        self.away: set[int] = set()
        self.silent: set[str] = set()
        self.contexts = [
            SeatContext(
                job_id=JOB_ID,
                spec=spec,
                key=self.roster.seat_keys[index],
                deployment=self.roster.deployment(),
                seats=self.roster.seats(JOB_ID),
                slots=dict(self.slots),
                quorum=2,
                me=index,
                policy=check_policy(spec),
            )
            for index in range(3)
        ]
        self.sessions = [{slot: self.session(slot) for slot in self.slots} for _ in self.contexts]
        self.slot_upkeep = [
            SlotUpkeep(
                context,
                cast(PeerClient, self),
                cast(WorkerServer, SimpleNamespace(sessions=sessions)),
                self,
                lambda context=context: self.refresh(context),  # type: ignore[misc]
            )
            for context, sessions in zip(self.contexts, self.sessions, strict=True)
        ]

    def session(self, slot: int) -> SimpleNamespace:
        return SimpleNamespace(slot=self.slots[slot], stage=slot // 2, closed=False, ready=(0, b""), silent_seconds=0.0)

    async def refresh(self, context: SeatContext) -> None:
        context.slots.update(self.slots)

    async def ask(self, account: str, message: pb.SeatMessage) -> pb.SeatMessage:
        """Seats reach each other at once."""
        index = next(seat.index for seat in self.roster.seats(JOB_ID) if seat.account == account)
        if index in self.away:
            raise PeerGone(f"seat {account} is away")
        return pb.SeatMessage(eviction_signature=await self.slot_upkeep[index].cosign("", message.eviction_query))

    def activate(self, job_id: int, seat: int, slots: Sequence[int]) -> str:
        self.slots |= {slot: replace(self.slots[slot], state=SlotState.ACTIVE) for slot in slots}
        return super().activate(job_id, seat, slots)

    def evict(self, eviction: SlotEviction, signatures: Sequence[tuple[int, bytes]]) -> str:
        for seat, signature in signatures:
            assert recover(digest(self.contexts[0].domain, eviction), signature) == self.roster.seat_keys[seat].address
        slot = self.slots[eviction.slot]
        self.slots[slot.slot] = replace(
            slot, nonce=slot.nonce + 1, account="0x" + "00" * 20, hot_key="0x" + "00" * 20, state=SlotState.VACANT
        )
        return super().evict(eviction, signatures)

    def look(self, *seats: int) -> None:
        for seat in seats or range(3):
            asyncio.run(self.slot_upkeep[seat]._look())

    def leaves(self, slot: int, *seats: int) -> None:
        for seat in seats or range(3):
            del self.sessions[seat][slot]

    def wait(self, seconds: float) -> None:
        """Every seat looks once a second or so; here: before and after."""
        self.look()
        self.seconds += seconds


@pytest.fixture
def market(monkeypatch: pytest.MonkeyPatch) -> Market:
    return Market(monkeypatch)


def test_the_first_seat_activates_who_is_ready(market: Market) -> None:
    market.sessions[0][3].ready = None
    market.look()
    assert market.activated == [(0, (0, 1, 2))]
    market.sessions[0][3].ready = (0, b"")
    market.look()
    assert market.activated[1:] == [(0, (3,))]


def test_another_seat_activates_where_the_first_does_not(market: Market) -> None:
    market.look(1, 2)
    assert not market.activated
    market.seconds += TURN_SECONDS
    market.look(1, 2)
    assert market.activated == [(1, (0, 1, 2, 3))], "and the third sees that it is done"


def test_a_worker_that_is_gone_is_evicted_by_a_quorum(market: Market) -> None:
    market.wait(1.0)
    market.leaves(1)
    market.wait(GONE_SECONDS - 1.0)
    market.look()
    assert not market.evicted
    market.seconds += 2.0
    market.away.add(1)
    market.look()
    [(eviction, seats)] = market.evicted
    assert (eviction.slot, eviction.nonce, seats) == (1, 1, (0, 2))
    market.look()
    assert len(market.evicted) == 1, "the slot is vacant now"


def test_the_next_seat_evicts_when_the_first_is_silent(market: Market) -> None:
    market.leaves(1)
    market.wait(GONE_SECONDS + 1.0)
    market.away.add(0)
    market.look(1, 2)
    assert not market.evicted
    market.silent.add(market.contexts[0].account)
    market.look(1, 2)
    assert [seats for _, seats in market.evicted] == [(1, 2)]


def test_the_last_worker_of_a_stage_has_less_time(market: Market) -> None:
    market.wait(1.0)
    market.leaves(0)
    market.leaves(1)
    market.wait(ALONE_SECONDS + 1.0)
    market.look()
    assert {eviction.slot for eviction, _ in market.evicted} == {0, 1}


def test_a_holder_that_never_came_has_its_time_too(market: Market) -> None:
    market.leaves(0)
    market.leaves(1)
    market.wait(GONE_SECONDS - 1.0)
    market.look()
    assert not market.evicted
    market.seconds += 2.0
    market.look()
    assert {eviction.slot for eviction, _ in market.evicted} == {0, 1}


def test_a_worker_that_answers_nothing_is_gone(market: Market) -> None:
    market.wait(1.0)
    for sessions in market.sessions:
        sessions[2].silent_seconds = GONE_SECONDS + 1.0
    market.wait(GONE_SECONDS + 1.0)
    market.look()
    assert [eviction.slot for eviction, _ in market.evicted] == [2]


def test_nobody_is_evicted_whom_the_others_see(market: Market) -> None:
    market.wait(1.0)
    market.leaves(1, 0)
    market.wait(GONE_SECONDS + 1.0)
    market.look()
    assert not market.evicted


def test_a_seat_signs_no_eviction_that_is_good_for_long_or_of_another_holder(market: Market) -> None:
    market.wait(1.0)
    market.leaves(1)
    market.wait(GONE_SECONDS + 1.0)

    def asks(**changes: int) -> None:
        values = {"slot": 1, "nonce": 1, "deadline": market.now() + 60}
        asyncio.run(market.slot_upkeep[1].cosign("", pb.EvictionQuery(**{**values, **changes})))

    asks()
    for changes in ({"slot": 0}, {"slot": 9}, {"nonce": 0}, {"nonce": 2}, {"deadline": market.now() + 3600}):
        with pytest.raises(ProtocolError):
            asks(**changes)


def test_the_chain_is_read_now_and_then(market: Market) -> None:
    market.look()
    market.slots[0] = replace(market.slots[0], nonce=2)
    market.look()
    assert market.contexts[0].slots[0].nonce == 1
    market.seconds += READ_SECONDS + 1.0
    market.look()
    assert market.contexts[0].slots[0].nonce == 2
