"""Seats that sign two things under one number: found out, reported, and nobody else is."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from sentinel_market.domain.cross_audit import FaultKind
from sentinel_market.domain.messages import DriverRoot, StepRecord
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import to_wire
from tests.support.mesh import JOB_ID, Mesh
from tests.support.signed import signed_anew
from tests.verifier.test_audits import HOSTILE, faults, mesh, train
from verifier.agreement.seat_equivocation import Equivocation, SignedNumbers
from verifier.agreement.round_state import record_of
from verifier.seat import Seat

CONVICTED = [(ViolationKind.VERIFIER_EQUIVOCATION, HOSTILE)]


def two_faced(seat: Seat, change: Callable[[Seat, pb.SeatMessage], None]) -> None:
    """Says one thing to seat 0 and another, signed as well, to seat 1."""
    honest = seat.peers.insist

    async def insist(account: str, message: pb.SeatMessage, patience: float = 6.0) -> pb.SeatMessage:
        if account == seat.context.seats[1].account:
            other = pb.SeatMessage()
            other.CopyFrom(message)
            change(seat, other)
            message = other
        return await honest(account, message, patience)

    seat.peers.insist = insist  # type: ignore[method-assign]


def another_root(seat: Seat, message: pb.SeatMessage) -> None:
    if message.WhichOneof("kind") == "done" and message.done.step == 2:
        c, root = seat.context, message.done.root
        message.done.root = signed_anew(c.key, c.domain, root, DriverRoot, next_secret_hash=b"x" * 32)


def another_record(seat: Seat, message: pb.SeatMessage) -> None:
    if message.WhichOneof("kind") == "record_signature" and record_of(message.record_signature).step == 2:
        c, told = seat.context, message.record_signature
        told.record = signed_anew(c.key, c.domain, told.record, StepRecord, rest=b"x" * 32)


def test_a_seat_that_tells_two_records_is_slashed_and_stops_the_run(tmp_path: Path) -> None:
    m = mesh(tmp_path)
    ends = train(m, lambda seat: two_faced(seat, another_record))
    assert m.court.of_seats == CONVICTED
    assert {case.state for case in m.court.cases.values()} == {"executed"}
    assert faults(m) == {FaultKind.EQUIVOCATION}
    assert "EQUIVOCATION in step 2" in str(ends[0])


def test_a_seat_that_tells_two_roots_is_slashed(tmp_path: Path) -> None:
    """The records of the others differ, so one of them stops at once; it stays until the court is done."""
    m = mesh(tmp_path)

    async def story() -> None:
        await m.start_seats()
        two_faced(m.seats[HOSTILE], another_root)
        for slot in range(m.spec.parallelism.num_slots):
            m.start_worker(slot)
        runs = [asyncio.ensure_future(seat.run()) for seat in m.seats]
        until = time.monotonic() + 120
        while not any(case.state == "executed" for case in m.court.cases.values()) and time.monotonic() < until:
            await asyncio.sleep(0.1)
        for run in runs:
            run.cancel()
        await asyncio.gather(*runs, return_exceptions=True)
        await m.close()

    asyncio.run(story())
    assert m.court.of_seats == CONVICTED


# ---- one witness


def bench(tmp_path: Path) -> tuple[Mesh, SignedNumbers, list[Equivocation]]:
    m, found = mesh(tmp_path), []
    return m, SignedNumbers(m.seat(0).context, found.append), found


def root(seat: Seat, secret: int = 1, round_: int = 0, step: int = 5) -> bytes:
    c = seat.context
    message = DriverRoot(JOB_ID, step, round_, c.account, b"r" * 32, 7, bytes([secret]) * 32)
    return to_wire(c.sign(message))


def test_two_statements_are_found_once_whoever_tells_them(tmp_path: Path) -> None:
    m, signed_numbers, found = bench(tmp_path)
    seat = m.seat(1)
    signed_numbers.hear([root(seat), root(seat), root(seat, 2, round_=1), root(seat, 2, step=4)], 5)
    assert not found, "rounds and steps have numbers of their own"
    signed_numbers.hear([root(seat, 2), root(seat, 3)], 5)
    assert [(to_wire(one.first), to_wire(one.second)) for one in found] == [(root(seat), root(seat, 2))]
    record = StepRecord(JOB_ID, 5, 0, bytes(32), 0, False, b"a" * 32)
    other = StepRecord(JOB_ID, 5, 0, bytes(32), 0, False, b"b" * 32)
    signed_numbers.hear([to_wire(seat.context.sign(one)) for one in (record, other)], 5)
    assert len(found) == 2


def test_what_a_seat_did_not_sign_says_nothing(tmp_path: Path) -> None:
    m, signed_numbers, found = bench(tmp_path)
    seat, liar, me = m.seat(1), m.seat(2), m.seat(0)
    forged = signed_anew(liar.context.key, seat.context.domain, root(seat, 2), DriverRoot)
    wild = b"wild"
    signed_numbers.hear([forged, wild, root(seat), forged, wild], 5)
    signed_numbers.hear([root(me), root(me, 2)], 5)
    signed_numbers.hear([root(seat, 1, step=40), root(seat, 2, step=40)], 5)
    assert not found


def test_the_evidence_convinces_others_and_only_of_the_accused(tmp_path: Path) -> None:
    m, signed_numbers, found = bench(tmp_path)
    seat, other = m.seat(1), m.seat(2)
    signed_numbers.hear([root(seat), root(seat, 2)], 5)
    third = SignedNumbers(other.context, found.append)
    assert third.proves(found[0].packed(), seat.context.account) == (5, found[0].subject)
    same = pb.Equivocation(first=root(seat), second=root(seat))
    rounds = pb.Equivocation(first=root(seat), second=root(seat, 2, round_=1))
    mixed = pb.Equivocation(first=root(seat), second=root(other, 2))
    for evidence, accused in (
        (found[0].packed(), other.context.account),
        (same.SerializeToString(), seat.context.account),
        (rounds.SerializeToString(), seat.context.account),
        (mixed.SerializeToString(), seat.context.account),
        (b"\xff", seat.context.account),
    ):
        with pytest.raises(ProtocolError):
            third.proves(evidence, accused)
