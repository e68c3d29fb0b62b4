"""When a seat posts a record, and whom it lets a record pay."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from sentinel_market.chain.signing import HotKey, sign
from sentinel_market.domain import step_record
from sentinel_market.domain.cheque import Cheque
from sentinel_market.domain.messages import StageGradient, StepRecord
from sentinel_market.domain.step_record import NONE
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import to_wire
from tests.support.mesh import JOB_ID, MARKET, key
from tests.verifier.rig import small_mesh
from verifier.cheques import TURN_SECONDS


def cheque(step: int) -> Cheque:
    """Seat 0 has the first turn to post it."""
    return Cheque(StepRecord(JOB_ID, step, 0, NONE, 0, False, NONE), {}, {})


def test_the_next_seat_posts_the_end_of_an_epoch_when_the_first_does_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh, clock = small_mesh(tmp_path, steps=9, epoch_steps=2), [1.0]
    monkeypatch.setattr("verifier.cheques.time", SimpleNamespace(monotonic=lambda: clock[0]))
    second, third = mesh.seat(1).cheques, mesh.seat(2).cheques
    for seat in (second, third):
        for step in range(3):
            seat.store(cheque(step))
        assert not asyncio.run(seat.look())
    clock[0] += TURN_SECONDS
    assert [asyncio.run(seat.look()) for seat in (third, second, third)] == [False, True, True]
    assert mesh.escrow.posted == [cheque(1)]


@pytest.mark.parametrize("change", ["closes_at", "closed"])
def test_the_newest_record_is_posted_when_the_job_is_about_to_end(tmp_path: Path, change: str) -> None:
    mesh = small_mesh(tmp_path)
    seat = mesh.seat(0).cheques
    seat.store(cheque(0))
    assert asyncio.run(seat.look()) and not mesh.escrow.posted
    setattr(mesh.escrow, change, 1)
    assert asyncio.run(seat.look()) and mesh.escrow.posted == [cheque(0)]


def test_a_seat_that_starts_again_posts_the_cheque_on_its_disk(tmp_path: Path) -> None:
    mesh = small_mesh(tmp_path)
    mesh.seat(0).cheques.store(cheque(0))
    asyncio.run(mesh.seat(0).cheques.post_newest())
    assert mesh.escrow.posted == [cheque(0)]


def stage_sum(signer: HotKey, **changes: int) -> pb.StageSum:
    accepted = step_record.accepted_set_digest([NONE])
    message = StageGradient(JOB_ID, 0, 1, key("seat-cold-0").address, 9, 1, 0, accepted, 1, NONE, NONE)
    return pb.StageSum(signed=to_wire(sign(signer, MARKET, replace(message, **changes))), microbatches=[0])  # type: ignore[arg-type]


def test_a_holder_that_came_and_left_unseen_is_paid_and_a_stranger_is_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("verifier.slot_holders.NODE_LAG_SECONDS", 0.0)
    mesh = small_mesh(tmp_path)
    holders = mesh.seat(1).holders
    mesh.hand_over(0)
    account, worker = mesh.holders[0].account, mesh.roster.worker_keys[0]
    mesh.hand_over(0)
    asyncio.run(holders.refresh())
    assert asyncio.run(holders.account_of(0, stage_sum(worker, nonce=2))) == account
    for false in (
        stage_sum(key("a stranger"), nonce=2),
        stage_sum(key("a stranger"), nonce=9),
        stage_sum(worker, nonce=2, step=1),
        stage_sum(worker, nonce=2, job_id=2),
    ):
        with pytest.raises(ProtocolError, match="no holder of slot 0"):
            asyncio.run(holders.account_of(0, false))
