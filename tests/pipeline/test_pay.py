"""Cheques in the mesh: who holds them, what they pay, and what one seat or the submitter can do to them."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.cashing import load_cheque
from sentinel_market.domain.cheque import Cheque
from sentinel_market.domain.pay import Payroll, last_step
from sentinel_market.domain.quote import most_audits, most_pay
from sentinel_market.errors import PeerGone
from tests.pipeline.test_faults import small
from tests.support.mesh import Mesh, key
from tests.support.outages import Outages
from verifier.seat import Seat


@pytest.fixture(autouse=True)
def prompt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("verifier.cheques.LOOK_SECONDS", 0.05)


def plain(home: Path, **options: object) -> Mesh:
    return small(home, **{"steps": 3, "replicas": 1, "policy": "none", **options})


def paid_in_full(mesh: Mesh, steps: int) -> Cheque:
    """The newest posted cheque. It pays so many steps to the base unit, and everybody has it on disk."""
    cheque, market = max(mesh.escrow.posted, key=lambda one: one.record.step), mesh.spec.market
    workers = [worker.context for worker in mesh.workers.values()]
    assert sum(cheque.amounts.get(one.account, 0) for one in workers) == steps * 6 * market.price_per_microbatch
    for seat in mesh.seats:
        c = seat.context
        audits = min(seat.audits.record.audited.get(c.account, 0), most_audits(mesh.spec, steps))  # they are drawn
        assert cheque.amounts[c.account] == steps * 2 * market.relay_price + audits * market.audit_price
    for holder in (*workers, *(seat.outside for seat in mesh.seats)):
        assert load_cheque(holder.cheque_path) == cheque
    assert mesh.worker_errors == {}
    return cheque


def test_replayed_work_pays_once_and_the_last_record_completes_the_pay(tmp_path: Path) -> None:
    mesh = small(tmp_path, steps=2, audit_ppm=10**6, warmup_audit_ppm=10**6)
    asyncio.run(mesh.train())
    assert sum(len(one.microbatches) for one in mesh.records()[0].work) > 2 * 6, "nothing was replayed"
    assert mesh.seats[0].audits.record.audited == mesh.seats[0].audits.record.due != {}
    record = paid_in_full(mesh, 2).record
    assert record.last and record.step == last_step(mesh.spec)


def test_each_seat_publishes_each_checkpoint_and_they_take_turns_to_validate(tmp_path: Path) -> None:
    mesh = plain(tmp_path, epoch_steps=1)
    asyncio.run(mesh.train())
    for events in mesh.events:
        assert {one["step"] for one in events.steps if one.get("record") in mesh.blobs.blobs} == {0, 1, 2}
    turns = [{one["step"] for one in events.steps if "validation_loss" in one} for events in mesh.events]
    assert turns == [{0, 2}, {1}, {2}], "the last checkpoint is measured twice"


def test_the_last_record_waits_until_the_result_can_be_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mesh, steps = plain(tmp_path, steps=2), list[int]()
    get, last, attempts = mesh.blobs.get, last_step(mesh.spec), 9

    def unreadable(digest: str) -> bytes:
        if sum(step >= last for step in steps) >= attempts:
            return get(digest)
        steps.append(max(seat.step for seat in mesh.seats))
        raise PeerGone("no such blob")

    monkeypatch.setattr(mesh.blobs, "get", unreadable)
    asyncio.run(mesh.train())
    assert max(steps) == last
    paid_in_full(mesh, 2)


def test_no_step_begins_beyond_the_pace_cap_and_a_close_there_takes_no_pay(tmp_path: Path) -> None:
    mesh = plain(tmp_path, steps=40)
    mesh.escrow.allowance = most_pay(mesh.spec, 3) - 1

    async def close() -> None:
        while any(seat.step < 2 for seat in mesh.seats):
            await asyncio.sleep(0.01)
        mesh.escrow.closed = True

    asyncio.run(mesh.train(close()))
    paid_in_full(mesh, 2)


@pytest.mark.parametrize("begun", [2, 3])
def test_a_step_counts_if_all_seats_began_it_before_they_saw_the_close(tmp_path: Path, begun: int) -> None:
    began = set[int]()

    class Late(Seat):
        async def ready_for_step(self) -> None:
            await super().ready_for_step()
            while self.step == 1 and not self.cheques.job_closed:
                began.add(self.context.me)
                mesh.escrow.closed = len(began) == 3
                await asyncio.sleep(0.01)
            if self.context.me >= begun:
                await super().ready_for_step()

    mesh = plain(tmp_path, steps=40)
    mesh.seat_types = dict.fromkeys(range(3), Late)
    asyncio.run(mesh.train())
    paid_in_full(mesh, 2 if begun == 3 else 1)


class Greedy(Seat):
    """It adds a friend to the pay of step 1."""

    class payroll_type(Payroll):
        def take(self, *entries: Any) -> dict[str, int]:
            return super().take(*entries) | ({key("friend").address: 1} if self._step == 1 else {})


class Withholding(Seat):
    """It takes the others' signatures of records and gives none."""

    async def run(self) -> None:
        say = self.consensus.say
        self.consensus.say = lambda round_, body: None if body.HasField("record") else say(round_, body)  # type: ignore[method-assign]
        await super().run()


@pytest.mark.parametrize("liar", [Greedy, Withholding])
def test_one_seat_neither_changes_nor_withholds_the_cheque(tmp_path: Path, liar: type[Seat]) -> None:
    mesh = Outages(tmp_path, steps=3, replicas=1, policy="none")
    mesh.seat_types[3] = liar

    async def story() -> None:
        await mesh.until(lambda: all(seat.step > 1 for seat in mesh.seats[:3]))
        await mesh.kill(3)

    mesh.play(story)
    mesh.require_sound(liar=3)
    cheque = mesh.seats[0].consensus.cheque_of(mesh.records()[1])
    assert set(cheque.signatures) == {0, 1, 2}
    assert cheque.record.total == 2 * 4 * mesh.spec.market.price_per_microbatch
    assert load_cheque(mesh.workers[0].context.cheque_path).record.last
