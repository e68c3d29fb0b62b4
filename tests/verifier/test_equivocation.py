"""Seats that sign two things under one number: found out, reported, and nobody else is."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from sentinel_market.domain.cross_audit import FaultKind
from sentinel_market.domain.messages import RoundMessage, StepRecord
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import to_wire
from tests.support.mesh import JOB_ID
from tests.verifier.first_step import ALL, WORD, FirstStep
from tests.verifier.table import Table
from verifier.agreement.entry_pool import Equivocation


@pytest.mark.parametrize("kind", ["prevote", "done", "record"])
def test_what_one_seat_finds_convinces_all_and_is_reported_once(table: Table, step: FirstStep, kind: str) -> None:
    def entry(word: bytes) -> pb.Entry:
        record = to_wire(step.context.sign(StepRecord(JOB_ID, 0, 0, WORD, 0, False, word)))
        done = pb.Done(team=ALL, secret_hash=word, last_secret=WORD)
        bodies: dict[str, Any] = {"prevote": word, "done": done, "record": record}
        return step.entry(3, **{kind: bodies[kind]}).wire

    async def story() -> None:
        for word in (WORD, WORD, b"a" * 32, b"b" * 32):
            table.seats[0].consensus.receive(entry(word))
        for seat in table.seats:
            await seat.audits.ended()

    asyncio.run(story())
    assert table.mesh.court.of_seats == [(ViolationKind.VERIFIER_EQUIVOCATION, 3)]
    assert {case.state for case in table.mesh.court.cases.values()} == {"executed"}
    for seat in table.seats[:3]:
        (fault,) = seat.audits.faults.certified([])
        assert (fault.kind, fault.seat, seat.unfit) == (FaultKind.EQUIVOCATION, table.accounts[3], {3})


def test_a_forged_second_vote_accuses_nobody(table: Table, step: FirstStep) -> None:
    seat, forged = table.seats[0], step.entry(2, prevote=b"").wire
    seat.consensus.receive(step.entry(1, prevote=WORD).wire)
    forged.seat = 1
    with pytest.raises(ProtocolError, match="signature"):
        seat.consensus.receive(forged)
    assert not seat.unfit


def test_a_proof_needs_two_messages_of_the_accused_under_one_number(step: FirstStep) -> None:
    def signed(content: bytes = bytes(32), seat: int = 3, **changes: int) -> bytes:
        number = {"job_id": JOB_ID, "step": 0, "round": 0, "kind": 2, "index": 0} | changes
        return to_wire(step.seats[seat].context.sign(RoundMessage(**number, content=content)))

    c, one = step.context, signed(WORD)
    Equivocation.of(c, c.account, pb.Equivocation(first=one, second=signed()))
    others = (one, b"\xff", signed(seat=2), signed(step=1), signed(round=1), signed(kind=3), signed(index=1))
    for first, second in (
        *((one, other) for other in others),
        (signed(WORD, seat=2), signed(seat=2)),
        (signed(WORD, job_id=2), signed(job_id=2)),
        (signed(WORD, kind=0), signed(kind=0)),
    ):
        with pytest.raises(ProtocolError):
            Equivocation.of(c, c.account, pb.Equivocation(first=first, second=second))
