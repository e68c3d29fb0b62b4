"""What follows from the court's word while the mesh trains on: an acquittal, and a proof that needs no quorum."""

from __future__ import annotations

import asyncio
from pathlib import Path

from lab.liars.framing_seat import Grudge, HostileSeat
from sentinel_market.check import VerdictKind
from sentinel_market.evidence import fetch, replay_bundle
from tests.pipeline.test_catch import quarantined
from tests.pipeline.test_faults import each_step, multisets, small
from worker.worker import Worker

VICTIM = 3


def test_a_worker_that_a_quorum_framed_is_taken_back_when_it_is_acquitted(tmp_path: Path) -> None:
    mesh = small(tmp_path, steps=10, seats=4)
    mesh.grudges = {
        0: Grudge(attack="frame", slot=VICTIM, onset=1),
        1: Grudge(attack="vouch", slot=VICTIM),
        2: Grudge(attack="vouch", slot=VICTIM),
    }
    mesh.court.outcome = "overturned"
    again: list[Worker] = []
    back: list[int] = []
    """The step before which everybody waits for the worker. Seats are at most one step apart."""

    async def before(seat: int, step: int) -> None:
        framer = mesh.seats[0]
        if seat == 0 and not back and isinstance(framer, HostileSeat) and framer.accused:
            back.append(step + 3)
        if back != [step]:
            return
        async with asyncio.timeout(60):
            while not all(one.accusations.acquitted for one in mesh.seats):
                await asyncio.sleep(0.05)
            while not again and VICTIM not in mesh.worker_errors:
                await asyncio.sleep(0.01)
            if not again:
                assert "quarantined" in mesh.worker_errors.pop(VICTIM)
                again.append(mesh.start_worker(VICTIM))
            while (session := mesh.seats[seat].worker_server.sessions.get(VICTIM)) is None or session.ready is None:
                await asyncio.sleep(0.01)

    each_step(mesh, before)
    asyncio.run(mesh.train())
    recorded = multisets(mesh)
    assert any(VICTIM not in step[1] for step in recorded[: back[0]]), "it was never sent away"
    assert any(VICTIM in step[1] for step in recorded[back[0] :]), "it got no work"
    assert quarantined(mesh) == {}
    assert VICTIM not in mesh.worker_errors
    assert mesh.escrow.closed, "the seats agree on its pay again"
    (told,) = [v for v in mesh.events[0].verdicts if v["kind"] == "quarantined"]
    fetch(bytes.fromhex(str(told["evidence"])), mesh.blobs, tmp_path / "served")
    assert replay_bundle(tmp_path / "served").verdict.kind is VerdictKind.ACCEPT, "whoever looks sees that it was right"


def test_two_statements_under_one_number_convict_without_a_vote(tmp_path: Path) -> None:
    mesh = small(tmp_path, steps=5)
    mesh.attacks = {VICTIM: ("equivocate", 1)}
    asyncio.run(mesh.train())
    assert [seat.accusations.is_expelled(VICTIM, 1) for seat in mesh.seats] == [True] * 3
    assert mesh.court.reports == [(VICTIM, 1)], "one report, by one seat"
    (case,) = mesh.court.cases.values()
    assert (case.state, case.slot) == ("executed", VICTIM)
    assert quarantined(mesh) == {}
    assert "two different results under the same message number" in mesh.worker_errors[VICTIM]
    assert all(VICTIM not in step[1] for step in multisets(mesh)[3:])
    assert mesh.escrow.closed


def test_what_no_other_seat_signs_goes_to_the_arbitrators(tmp_path: Path) -> None:
    mesh = small(tmp_path, steps=6)
    mesh.grudges = {0: Grudge(attack="frame", slot=VICTIM, onset=1)}
    asyncio.run(mesh.train())
    assert mesh.court.reports == []
    (case,) = mesh.court.cases.values()
    assert (len(mesh.court.complaints), case.slot, case.state) == (1, VICTIM, "executed")
    assert quarantined(mesh) == {}
    (bundle,) = (tmp_path / "seat-0" / "evidence").glob("*/manifest.json")
    assert bundle.read_bytes() in mesh.blobs.blobs.values(), "the arbitrators find its evidence"
