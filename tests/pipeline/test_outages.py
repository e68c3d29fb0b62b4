"""Any seat may vanish or lie, and the run ends as if it had not."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from lab.liars.seats import SwappingSeat
from sentinel_market.agreement.state import MISSES_TO_LEAVE, STEPS_TO_RETURN
from sentinel_market.check import gradient
from sentinel_market.domain.cross_audit import FaultKind
from sentinel_market.domain.quote import most_pay
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import PeerGone
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.tensors import all_finite, decode
from tests.support.outages import STEPS, Outages
from tests.verifier.test_gradients import suspect_all
from verifier.agreement import gossip
from verifier.agreement.entry_pool import sign_entry
from verifier.audits.cross_audits import CrossAudits
from verifier.links import peer_client
from verifier.round import Round
from verifier.seat import Seat, stop_reason
from verifier.work.updates import Inputs, Updater

NO_AUDITS: dict[str, Any] = {"policy": "screen+confirm"}
"""Cross-audits are drawn, and paid. Without them the seats' pay is the same in every run."""
MOMENTS = ("done", "update", "proposal", "prevote", "precommit", "record", "review")


def moments(*always: str) -> list[Any]:
    """The others run in `make soak`."""
    return [pytest.param(one, marks=() if one in always else pytest.mark.soak) for one in MOMENTS]


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_client, "GONE_SECONDS", 0.2)
    monkeypatch.setattr(peer_client, "SLOW_SECONDS", 0.5)
    monkeypatch.setattr(gossip, "PULL_SECONDS", 0.3)
    monkeypatch.setattr(gossip, "RETRY_SECONDS", 0.1)
    monkeypatch.setattr(gossip, "FIRST_SECONDS", 3600.0)
    monkeypatch.setattr("verifier.cheques.LOOK_SECONDS", 0.05)


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Outages:
    mesh = Outages(tmp_path_factory.mktemp("undisturbed"), **NO_AUDITS)
    mesh.play()
    mesh.require_sound()
    return mesh


def same_training(mesh: Outages, undisturbed: Outages, liar: int | None = None) -> None:
    mesh.require_sound(liar)
    assert mesh.losses == pytest.approx(undisturbed.losses, abs=1e-3)
    assert all(one.hex() in mesh.blobs.blobs for one in (*mesh.state.weights, *mesh.state.moments))


def seat_pay(mesh: Outages, *seats: int) -> list[int]:
    return [mesh.state.pay[mesh.state.accounts[seat]] for seat in seats]


@pytest.mark.parametrize("moment", moments("done", "proposal"))
def test_the_run_ends_without_a_seat_that_is_killed(tmp_path: Path, undisturbed: Outages, moment: str) -> None:
    mesh, victim = Outages(tmp_path), MOMENTS.index(moment) % 4

    async def story() -> None:
        await mesh.cut_at(victim, moment, 1, PeerGone)
        await mesh.kill(victim)

    mesh.play(story)
    same_training(mesh, undisturbed)
    assert mesh.state.away == {victim}
    assert max(one.head.round for one in mesh.said) <= 2


@pytest.mark.parametrize("moment", moments("precommit"))
def test_a_seat_that_starts_again_at_once_signs_nothing_twice(
    tmp_path: Path, undisturbed: Outages, moment: str
) -> None:
    mesh, victim = Outages(tmp_path), (MOMENTS.index(moment) + 1) % 4

    async def story() -> None:
        await mesh.cut_at(victim, moment, 1, PeerGone)
        await mesh.kill(victim, (victim + 1) % 4)  # without a second one, nothing goes on until the first is back
        await mesh.start(victim)
        await mesh.start((victim + 1) % 4)

    mesh.play(story)
    same_training(mesh, undisturbed)
    assert mesh.seats[victim].consensus.state.record == mesh.state.record


def test_a_record_that_a_seat_signed_before_its_crash_is_not_its_return(tmp_path: Path) -> None:
    mesh = Outages(tmp_path, **NO_AUDITS)
    mesh.escrow.allowance = most_pay(mesh.spec, 3)

    async def story() -> None:
        await mesh.cut_at(1, "record", 1, PeerGone)
        await mesh.kill(1)
        await mesh.until(lambda: mesh.state.step == 3)
        await mesh.start(1)
        await mesh.until(lambda: mesh.seats[1].step == 3)
        mesh.escrow.allowance = 2**95

    mesh.play(story)
    assert 1 not in [one["step"] for one in mesh.events[1].seats if one["kind"] == "rejoined"]


def test_a_seat_that_was_cut_off_catches_up_and_gets_work_again(tmp_path: Path) -> None:
    mesh = Outages(tmp_path, steps=22, **NO_AUDITS)
    mesh.escrow.allowance = most_pay(mesh.spec, 6)

    async def story() -> None:
        await mesh.cut_at(2, "done", 1)
        await mesh.until(lambda: mesh.state.step == 6)
        assert mesh.state.away == {2}
        mesh.cut.clear()
        await mesh.until(lambda: mesh.seats[2].step == 6)
        mesh.escrow.allowance = 2**95

    mesh.play(story)
    mesh.require_sound()
    without = [one["away"] for one in mesh.events[0].steps if one.get("team") == [0, 1, 3]]
    assert without[0] == [{"seat": 2, "since": 1}] and len(without) >= 5 + STEPS_TO_RETURN
    assert mesh.state.last_team == (0, 1, 2, 3)
    price = mesh.spec.market.relay_price
    assert seat_pay(mesh, 0, 2) == [22 * price, (22 - len(without) + MISSES_TO_LEAVE) * price]


def test_a_seat_that_lost_its_log_is_silent_in_every_step_that_it_can_have_signed_in(tmp_path: Path) -> None:
    mesh, signed_before = Outages(tmp_path, steps=10), list[int]()
    mesh.escrow.allowance = most_pay(mesh.spec, 3)

    async def story() -> None:
        await mesh.cut_at(1, "done", 2, PeerGone)
        await mesh.kill(1)
        shutil.rmtree(tmp_path / "seat-1")
        signed_before.append(len(mesh.said))
        seat = await mesh.start(1)
        await mesh.until(lambda: seat.consensus.votes_from)
        mesh.escrow.allowance = 2**95

    mesh.play(story)
    mesh.require_sound()
    assert min(one.head.step for one in mesh.said[signed_before[0] :] if one.seat == 1) >= 4


@pytest.mark.parametrize("moment", [pytest.param("update", marks=pytest.mark.soak), "precommit"])
def test_the_run_goes_on_after_all_were_killed_at_once(tmp_path: Path, undisturbed: Outages, moment: str) -> None:
    mesh = Outages(tmp_path)

    async def story() -> None:
        await mesh.cut_at(0, moment, 3, PeerGone)
        await mesh.kill(0, 1, 2, 3)
        for worker in mesh.workers.values():
            worker.stop("killed")
        await asyncio.gather(*(asyncio.to_thread(thread.join) for thread in mesh._threads))
        await mesh.start_all()
        assert mesh.state.step >= 3

    mesh.play(story)
    same_training(mesh, undisturbed)


def test_a_cheat_is_reported_once_though_its_accuser_is_killed(tmp_path: Path) -> None:
    mesh = Outages(tmp_path, audit_ppm=1_000_000, warmup_audit_ppm=1_000_000)
    mesh.attacks[0] = ("sign_flip", 1)

    async def story() -> None:
        await mesh.until(lambda: any(one.kind == "quarantine" for one in mesh.said))
        await mesh.kill(accuser := next(one.seat for one in mesh.said if one.kind == "quarantine"))
        await mesh.until(lambda: mesh.state.convictions)
        await mesh.start(accuser)

    mesh.play(story)
    mesh.require_sound()
    assert [slot for slot, _ in mesh.court.reports] == [0]


def test_the_last_record_is_posted_though_a_seat_is_killed_before_it(tmp_path: Path, undisturbed: Outages) -> None:
    mesh = Outages(tmp_path)

    async def story() -> None:
        await mesh.cut_at(3, "done", mesh.state.final_step, PeerGone)
        await mesh.kill(3)

    mesh.play(story)
    same_training(mesh, undisturbed)
    assert [one.record for one in mesh.escrow.posted if one.record.last] == [mesh.state.record]


def test_training_goes_on_while_the_coordinator_is_away(tmp_path: Path, undisturbed: Outages) -> None:
    mesh = Outages(tmp_path, epoch_steps=2)

    def away(_data: bytes) -> str:
        raise PeerGone("the coordinator is away")

    async def story() -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(mesh.blobs, "put", away)
            await mesh.until(lambda: mesh.state.step == mesh.state.final_step)

    mesh.play(story)
    same_training(mesh, undisturbed)


# ---- liars


class TwoFacedSeat(Seat):
    """As a proposer it sends each seat another block: the same entries in another order."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.consensus.propose = self._propose  # type: ignore[method-assign]

    def _propose(self, round_: int, block: bytes, valid_round: int = -1) -> None:
        for unsent in self.gossip._unsent.values():
            other = pb.Block.FromString(block)
            other.entries.append(other.entries.pop(0))
            block = other.SerializeToString()
            body = pb.EntryBody(proposal=pb.Proposal(block=block, valid_round=valid_round))
            unsent.append(sign_entry(self.context, self.step, round_, 0, body).wire)


@pytest.mark.parametrize(
    ("liar", "kind", "violation", "fault"),
    [
        (0, SwappingSeat, ViolationKind.BAD_AGGREGATE, FaultKind.WRONG_UPDATE),  # a primary
        (3, SwappingSeat, ViolationKind.BAD_AGGREGATE, FaultKind.WRONG_UPDATE),  # a second keeper
        (2, TwoFacedSeat, ViolationKind.VERIFIER_EQUIVOCATION, FaultKind.EQUIVOCATION),
    ],
)
def test_a_signed_lie_changes_nothing_and_goes_to_court(
    tmp_path: Path, undisturbed: Outages, liar: int, kind: type[Seat], violation: ViolationKind, fault: FaultKind
) -> None:
    mesh, honest = Outages(tmp_path, **NO_AUDITS), set(range(4)) - {liar}
    mesh.seat_types[liar] = kind
    mesh.play()
    same_training(mesh, undisturbed, liar)
    assert seat_pay(mesh, *honest) == seat_pay(undisturbed, *honest)
    assert set(mesh.court.of_seats) == {(violation, liar)}
    assert {(one.kind, one.seat) for one in mesh.state.audits.faults} == {(fault, mesh.state.accounts[liar])}
    assert "lost its place" in mesh.errors[liar]


@pytest.mark.parametrize("shunned", [pytest.param(1, marks=pytest.mark.soak), 2])  # seat 2 needs the liar's sums
def test_silence_to_one_seat_changes_nothing(tmp_path: Path, undisturbed: Outages, shunned: int) -> None:
    mesh = Outages(tmp_path, **NO_AUDITS)
    mesh.cut_off(0, [shunned])
    mesh.play()
    same_training(mesh, undisturbed)
    assert seat_pay(mesh, 1, 2, 3) == seat_pay(undisturbed, 1, 2, 3)


@pytest.mark.soak
def test_two_seats_that_take_each_other_for_dead_do_not_stop_the_run(tmp_path: Path, undisturbed: Outages) -> None:
    mesh = Outages(tmp_path)
    mesh.escrow.allowance = most_pay(mesh.spec, STEPS - 2)

    async def story() -> None:
        await mesh.until(lambda: mesh.state.step == STEPS - 2)
        mesh.cut_off(0, [1])
        await mesh.until(lambda: mesh.seats[0].unfit and mesh.seats[1].unfit)
        mesh.escrow.allowance = 2**95

    mesh.play(story)
    same_training(mesh, undisturbed)


class StoppingRound(Round):
    """Says that the training has diverged, and works no more."""

    async def _work(self) -> None:
        await self.seat.ready_for_step()
        self.say(pb.EntryBody(stop=pb.Stop(reason=pb.Stop.DIVERGED)))


def test_a_seat_that_answers_but_does_not_work_is_left_out(
    tmp_path: Path, undisturbed: Outages, monkeypatch: pytest.MonkeyPatch
) -> None:
    def round_seconds(seat: Seat) -> float:
        """Over as soon as only the liar is missing."""
        state = seat.round and seat.round.state
        return 0.0 if state and set(state.team) - state.dones.keys() == {1} else 600.0

    monkeypatch.setattr(Seat, "round_seconds", round_seconds)
    mesh = Outages(tmp_path)
    mesh.seat_types[1] = type("StoppingSeat", (Seat,), {"round_type": StoppingRound})
    mesh.play()
    same_training(mesh, undisturbed)
    assert mesh.state.away == {1}


class InventingRound(Round):
    """Lists work of a session that does not exist, so that the primary of stage 1 cannot finish."""

    def _say_done(self, done: pb.Done) -> None:
        for one in done.sets:
            if self.context.stage_of(one.slot) == 1 and 1 in self.state.team:
                one.session = 2
        super()._say_done(done)


def test_a_liar_cannot_make_an_honest_primary_lose_its_pay(
    tmp_path: Path, undisturbed: Outages, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Seat, "round_seconds", lambda seat: 0.0 if seat.round and seat.round.state.excluded else 600.0)
    mesh = Outages(tmp_path, **NO_AUDITS)
    mesh.seat_types[0] = type("InventingSeat", (Seat,), {"round_type": InventingRound})
    mesh.play()
    same_training(mesh, undisturbed)
    assert seat_pay(mesh, 1, 2, 3) == seat_pay(undisturbed, 1, 2, 3)


def test_a_keeper_blames_the_driver_that_hides_its_inputs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Seat 2, the second keeper, gets the inputs of seat 3 neither from there nor from its reviewer."""
    mesh = Outages(tmp_path, steps=1, **NO_AUDITS)
    monkeypatch.setattr(gradient, "screen_gradients", suspect_all)

    async def story() -> None:
        keeper, liar = mesh.seats[2].peers, mesh.seats[3].driver
        ask = keeper.ask

        async def unserved(account: str, message: pb.SeatMessage, time_limit: float = 10.0) -> pb.SeatMessage:
            if message.held_query.commitment in liar.leaves:
                raise PeerGone("not served")
            return await ask(account, message, time_limit)

        keeper.ask = unserved  # type: ignore[method-assign]

    mesh.play(story)
    mesh.require_sound()
    assert {one.body.give_up for one in mesh.said if (one.seat, one.kind) == (2, "give_up")} == {3}


def test_a_huge_gradient_of_a_liar_does_not_count_as_divergence(
    tmp_path: Path, undisturbed: Outages, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh, inputs = Outages(tmp_path), Updater.inputs

    async def poisoned(updater: Updater, step: int, *more: Any) -> Inputs:
        """As if a driver had given a worker a huge gradient in one round."""
        found = await inputs(updater, step, *more)
        first = step == 2 and not any(one.head.round for one in mesh.said if one.head.step == 2)
        return replace(found, sums=tuple(1e28 * one for one in found.sums)) if first else found

    monkeypatch.setattr(Updater, "inputs", poisoned)
    mesh.play()
    same_training(mesh, undisturbed)
    assert any(one.kind == "give_up" for one in mesh.said)


def test_endless_claims_do_not_hold_up_the_last_records(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CrossAudits, "settled", lambda _audits: asyncio.Event().wait())
    monkeypatch.setattr("verifier.seat.AUDIT_SECONDS", 0.0)
    mesh = Outages(tmp_path, steps=1)
    mesh.play()
    mesh.require_sound()


# ---- the end of a run that cannot go on


def test_training_that_diverges_ends_with_finite_weights_and_says_why(tmp_path: Path) -> None:
    mesh = Outages(tmp_path)
    mesh.spec = replace(mesh.spec, training=replace(mesh.spec.training, learning_rate="1000000000000000"))
    mesh.play()
    mesh.require_sound()
    assert 0 < mesh.state.trained < STEPS and "diverged" in stop_reason(mesh.state)
    assert all(all_finite(decode(mesh.blobs.get(one.hex()))) for one in mesh.state.weights)
    assert mesh.escrow.closed and not mesh.court.reports


def test_without_a_quorum_the_seats_wait_until_the_job_is_closed(tmp_path: Path) -> None:
    mesh = Outages(tmp_path)

    async def story() -> None:
        await mesh.cut_at(0, "done", 2, PeerGone)
        await mesh.kill(0, 1)
        await mesh.until(lambda: mesh.seats[2].unfit == mesh.seats[3].unfit == {0, 1})
        assert not any(run.done() for run in mesh.runs.values())
        mesh.escrow.closed = True

    mesh.play(story)
    assert not mesh.errors and mesh.state.step == 2
    assert mesh.escrow.posted[-1].record == mesh.state.record
