"""The coordinator is away for a moment: no run ends, and nobody loses a bond for evidence that came too late."""

from __future__ import annotations

import asyncio
import math
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock, sentinel

import pytest

from sentinel_market.config import load_settings
from sentinel_market.errors import ChainUnavailable, PeerGone, PeerSlow, ProtocolError, Rejected
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.http_client import Refused
from tests.support.mesh import MemoryBlobs
from tests.verifier.rig import small_mesh
from tests.verifier.table import Table
from verifier import checkpoints
from verifier.agent import VerifierOptions
from verifier.agent import _Agent as VerifierAgent
from verifier.agreement import gossip
from verifier.cases import case_progress
from verifier.cases.prosecution import Prosecution
from verifier.links import peer_client
from worker.agent import WorkerOptions
from worker.agent import _Agent as WorkerAgent

AWAY = PeerGone("the coordinator does not answer")


class Flaky(MemoryBlobs):
    """Answers after so many calls."""

    def __init__(self, errors: list[Exception]) -> None:
        super().__init__()
        self.errors = errors

    def put(self, data: bytes) -> str:
        if self.errors:
            raise self.errors.pop()
        return super().put(data)


def test_a_checkpoint_waits_for_the_coordinator(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoints, "RETRY_SECONDS", 0.0)
    mesh = small_mesh(tmp_path, seats=1)
    mesh.blobs = Flaky([AWAY, Refused(507, "full", "no room"), AWAY])
    seat = mesh.seat(0)
    state = replace(seat.consensus.state, step=1, last_team=(0,))

    async def story() -> None:
        seat.checkpoints.publish(state, pb.SignedRecord())
        await seat.checkpoints.pending.ended()

    asyncio.run(story())
    assert all(one.hex() in mesh.blobs.blobs for one in (*state.weights, *state.moments))
    assert sum("checkpoint" in one for one in mesh.events[0].steps) == 1


def test_any_newer_checkpoint_ends_the_wait_for_an_old_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also one that was made without this seat. The old one's other keepers have given up, so it never gets whole."""
    monkeypatch.setattr(checkpoints, "PATIENCE_SECONDS", -math.inf)
    seat = small_mesh(tmp_path, seats=4).seat(1)

    async def story() -> None:
        for step, team in ((1, (0, 1, 2, 3)), (2, (0, 2, 3))):
            seat.checkpoints.publish(replace(seat.consensus.state, step=step, last_team=team), pb.SignedRecord())
        await seat.checkpoints.pending.ended(60)
        assert not seat.checkpoints.pending

    asyncio.run(story())


def test_evidence_is_served_again_until_it_is_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Arbitrators hold a case whose evidence nobody can read against its reporters."""
    monkeypatch.setattr(case_progress, "POLL_SECONDS", 0.0)
    states = ["arbitrating"] * 7 + ["executed"]
    case = SimpleNamespace(outcome="upheld", deadline=9, voted=(0,))

    def look(_: bytes) -> Any:
        case.state = states.pop(0)
        return case

    async def told(event: str, _: str) -> None:
        assert event == "bond settled"

    court = SimpleNamespace(case_id=lambda *_: bytes(32), case=look, now=lambda: 0, settle_bond=lambda *_: "0x")
    seat = small_mesh(tmp_path, seats=1).seat(0)
    prosecution = Prosecution(seat.context, seat.peers, cast(Any, court), tmp_path, MemoryBlobs())
    left, served = [AWAY, OSError(5, "Input/output error")], list[bytes]()

    def publish(evidence: bytes) -> None:
        if left:
            raise left.pop()
        served.append(evidence)

    monkeypatch.setattr(prosecution, "_publish", publish)
    certificate = pb.Quarantine(evidence_hash=b"e" * 32, keep="0")
    certificate.signatures.add(verifier=seat.context.account)
    assert asyncio.run(prosecution.prosecute(certificate, told)).outcome == "upheld"
    assert served == [b"e" * 32], "and no more than once"


def test_a_slow_seat_does_not_hide_that_another_is_gone(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossip, "FIRST_SECONDS", -1.0)
    table.hears[1] = lambda *_: asyncio.Future()
    table.away.add(2)
    seat = table.seats[0]

    async def story() -> None:
        talking = asyncio.create_task(seat.gossip.run())
        while not seat.unfit:
            await asyncio.sleep(0)
        talking.cancel()

    asyncio.run(story())
    assert seat.unfit == {2}


def test_a_seat_that_ends_does_not_wait_for_ever_to_send(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossip, "FLUSH_SECONDS", 0.0)
    seat = table.seats[0]
    seat.consensus.say(0, pb.EntryBody(prevote=b""))
    asyncio.run(asyncio.wait_for(seat.gossip.flush(), 60))


def test_silence_begins_with_the_first_failure_and_is_shorter_where_nobody_listens(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = [1000.0]
    monkeypatch.setattr("verifier.links.timeouts.now", lambda: clock[0])

    def lasts(errors: list[Exception], each: float, patience: float | None = None) -> float | None:
        """Seconds from the first failure until it has lasted too long."""
        clock[0] += 10_000.0  # this process stood still: that alone says nothing about anybody
        silence, began = peer_client.Silence(patience), clock[0]
        for error in errors:
            if silence.is_over(error):
                return clock[0] - began
            clock[0] += each
        return None

    slow = PeerSlow("in time")
    assert lasts([AWAY] * 100, 1.0) == 4.0
    assert lasts([slow] * 100, 4.0) == 16.0
    assert lasts([ProtocolError("seat", "who?")] * 100, 4.0) == 16.0, "it answers: somebody is there"
    assert lasts([AWAY, AWAY, AWAY, AWAY, slow] * 3, 0.75) is None, "one that is there now and then is slow"
    assert lasts([AWAY] * 100, 1.0, patience=20.0) == lasts([slow] * 100, 1.0, patience=20.0) == 21.0


def test_a_seat_alone_waits_for_nobody(tmp_path: Path) -> None:
    mesh = small_mesh(tmp_path, seats=1, replicas=1, steps=1)
    asyncio.run(mesh.train())
    assert len(mesh.events[0].losses) == 1 and mesh.escrow.closed


def test_who_waits_for_a_place_waits_for_the_node_too(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Such a wait can last for days. A claim that came to no end, and is mined since, is not made twice."""
    monkeypatch.setattr("verifier.agent.JOB_SECONDS", 0.0)
    monkeypatch.setattr("worker.agent.WAIT_SECONDS", 0.0)
    away, full = ChainUnavailable("no RPC endpoint answers"), Rejected("NoSeatLeft", "no seat is left")
    settings, said = load_settings({"SENTINEL_HOME": str(tmp_path)}), list[str]()
    whatever: Any = SimpleNamespace()

    jobs, places = Mock(side_effect=[1, away, None, 2, 2]), AsyncMock(side_effect=[full, AWAY, sentinel.seat])
    monkeypatch.setattr("verifier.agent._newest_job", jobs)
    verifier = VerifierAgent(settings, whatever, whatever, VerifierOptions(name="v"), said.append, whatever)
    monkeypatch.setattr(verifier, "_take_place", places)
    assert asyncio.run(verifier._find_place(whatever, whatever, whatever)) == sentinel.seat

    roster: Any = SimpleNamespace(
        held_slots=Mock(side_effect=[(), (), (sentinel.slot,)]),
        claim_slot=Mock(side_effect=[Rejected("NoVacantSlot", "no slot is vacant"), away]),
    )
    options = WorkerOptions(name="w", wait=True)
    worker = WorkerAgent(settings, whatever, whatever, options, said.append, whatever, whatever)
    assert worker._claim(roster, 1) == sentinel.slot
