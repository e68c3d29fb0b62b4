"""A driver that lies about frames changes neither weights nor pay, also with a friend among the workers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from sentinel_market.check import audit
from sentinel_market.check.policy import PPM
from sentinel_market.domain.cross_audit import CROSS_AUDIT_DIVISOR
from sentinel_market.errors import ChainUnavailable, ProtocolError
from sentinel_market.ports import SlotInfo
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.tensors import decode, encode
from tests.pipeline.test_outages import NO_AUDITS, same_training, seat_pay
from tests.support.outages import Outages
from tests.verifier.rig import prefers
from verifier.round import Round
from verifier.seat import Seat
from verifier.work.answers import Answer, Held
from verifier.work.driver import Driver
from verifier.work.reviewer import ReviewedWork

LIAR, REVIEWER, FRIEND = 1, 2, 0
HONEST = (0, 2, 3)
JOB: dict[str, Any] = {"steps": 2, **NO_AUDITS}


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Outages:
    mesh = Outages(tmp_path_factory.mktemp("undisturbed"), **JOB)
    mesh.play()
    return mesh


def play(mesh: Outages, corrupt: Callable[[Seat], None]) -> None:
    async def story() -> None:
        corrupt(mesh.seats[LIAR])

    mesh.play(story)


def gave_up(mesh: Outages) -> set[tuple[int, int]]:
    """(who, whom it blames)."""
    return {(one.seat, one.body.give_up) for one in mesh.said if one.kind == "give_up"}


def covers_for_friend(mesh: Outages, factor: float) -> Callable[[Seat], None]:
    """The friend scales its activations, but only for the liar. So no honest driver ever sees a false frame."""

    def corrupt(seat: Seat) -> None:
        runner, driver = mesh.workers[FRIEND].runner, seat.driver
        forward = runner.forward

        def false(key: tuple[str, int], microbatch: int, x: torch.Tensor) -> torch.Tensor:
            return forward(key, microbatch, x) * (factor if key[0] == seat.context.account else 1.0)

        async def accept(held: Held, answer: Answer, **_: object) -> Answer:
            driver._accept(answer, held)
            return answer

        prefers(seat, FRIEND)
        runner.forward, driver._judge = false, accept  # type: ignore[method-assign]

    return corrupt


def test_a_false_frame_that_its_driver_accepts_is_not_trained_on_and_not_paid(
    tmp_path: Path, undisturbed: Outages
) -> None:
    mesh = Outages(tmp_path, **JOB)
    play(mesh, covers_for_friend(mesh, 0.0))
    same_training(mesh, undisturbed)
    assert [slot for slot, _ in mesh.court.reports] == [FRIEND]
    assert mesh.holders[FRIEND].account not in mesh.state.pay
    assert seat_pay(mesh, *HONEST) == seat_pay(undisturbed, *HONEST)


@pytest.mark.parametrize("drawn", [False, True])
def test_a_lie_that_no_screen_sees_is_found_by_the_reviewers_audit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, drawn: bool
) -> None:
    mesh = Outages(tmp_path, **JOB | {"steps": 1})
    monkeypatch.setattr(audit, "is_audited", lambda secret, *_: drawn and secret == mesh.seats[REVIEWER].driver.secret)
    play(mesh, covers_for_friend(mesh, 1.03))
    assert [slot for slot, _ in mesh.court.reports] == [FRIEND] * drawn


def test_each_frame_of_a_worker_without_stake_is_recomputed(tmp_path: Path) -> None:
    mesh = Outages(tmp_path, **JOB | {"steps": 1})

    def corrupt(seat: Seat) -> None:
        covers_for_friend(mesh, 1.03)(seat)
        mesh.seats[REVIEWER].accusations.recorded.add((FRIEND, 1))

    play(mesh, corrupt)
    assert (REVIEWER, LIAR) in gave_up(mesh)


def test_a_reviewer_audits_as_in_warmup_while_its_fences_are_wide(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A driver can widen them: it shows unusual but true frames of three friends."""
    mesh = Outages(tmp_path, **JOB | {"steps": 1})
    monkeypatch.setattr(Driver, "in_warmup", False)
    monkeypatch.setattr(audit, "audit_share_ppm", lambda _, in_warmup: CROSS_AUDIT_DIVISOR * PPM * in_warmup)

    def corrupt(seat: Seat) -> None:
        covers_for_friend(mesh, 1.03)(seat)
        monkeypatch.setattr(mesh.seats[REVIEWER].reviewer.engine, "has_moved", lambda _: True)

    play(mesh, corrupt)
    assert [slot for slot, _ in mesh.court.reports] == [FRIEND]


@pytest.mark.parametrize("node", ["down", "behind"])
def test_a_reviewer_waits_until_its_node_knows_a_new_worker(tmp_path: Path, node: str) -> None:
    mesh = Outages(tmp_path, **JOB | {"steps": 1})

    def prepare(driver: Seat) -> None:
        prefers(driver, FRIEND)
        seat = mesh.seats[REVIEWER]
        read, review, slots = seat.holders.read_slots, seat.reviewer.review, seat.context.slots

        def not_yet() -> dict[int, SlotInfo]:
            seat.holders.read_slots = read
            if node == "down":
                raise ChainUnavailable("the node is away")
            return dict(slots)

        async def unaware(work: ReviewedWork, done: pb.Done) -> None:
            await seat.round.state.signal.until(lambda: REVIEWER in seat.round.state.dones)  # type: ignore[union-attr]
            slots[FRIEND] = replace(slots[FRIEND], hot_key="0x" + "00" * 20)
            seat.holders.read_slots, seat.reviewer.review = not_yet, review  # type: ignore[method-assign]
            seat.holders._refreshed = 0.0
            await review(work, done)

        seat.reviewer.review = unaware  # type: ignore[method-assign]

    play(mesh, prepare)
    assert not gave_up(mesh) and mesh.state.last_team == (0, 1, 2, 3)


def gives_other_data(seat: Seat) -> None:
    batch = seat.batches.batch
    ask = seat.driver.ask

    async def other(session: Any, stage: int, held: Held, operation: int, forward: int) -> Answer:
        held.inputs[0] = encode(batch(seat.step + 1, held.microbatch)[0])
        return await ask(session, stage, held, operation, forward)

    seat.driver.ask = other  # type: ignore[assignment]


def shows(change: Callable[[pb.ReviewAnswer], object]) -> Callable[[Seat], None]:
    def corrupt(seat: Seat) -> None:
        show = seat.reviewer.show

        def changed(sender: str, query: pb.ReviewQuery) -> pb.ReviewAnswer:
            change(answer := show(sender, query))
            return answer

        seat.reviewer.show = changed  # type: ignore[method-assign]

    return corrupt


def lists_a_false_sketch(seat: Seat) -> None:
    """That would hide a friend's false sum from the keepers' comparison of sketches."""
    say = seat.consensus.say

    def changed(round_: int, body: pb.EntryBody) -> None:
        for one in body.done.sets:
            one.sketch = encode(decode(one.sketch) + 1.0)
        say(round_, body)

    seat.consensus.say = changed  # type: ignore[method-assign]


LIES: dict[str, Callable[[Seat], None]] = {
    "other data": gives_other_data,
    "false sketch": lists_a_false_sketch,
    "nothing shown": shows(lambda answer: answer.Clear()),
    "a frame left out": shows(lambda answer: answer.accepted.pop(0)),
    "a frame twice": shows(lambda answer: answer.accepted.append(answer.accepted[0])),
    "no commitment": shows(lambda answer: answer.accepted[0].result.ClearField("commitments")),
}


@pytest.mark.parametrize("lie", LIES)
def test_a_driver_whose_frames_do_not_hold_together_is_left_out(tmp_path: Path, undisturbed: Outages, lie: str) -> None:
    mesh = Outages(tmp_path, **JOB)
    play(mesh, LIES[lie])
    same_training(mesh, undisturbed)
    assert (REVIEWER, LIAR) in gave_up(mesh) and LIAR not in mesh.state.last_team
    assert not mesh.court.reports


def test_a_reviewer_that_never_answers_is_left_out(
    tmp_path: Path, undisturbed: Outages, monkeypatch: pytest.MonkeyPatch
) -> None:
    def round_seconds(seat: Seat) -> float:
        """Over as soon as only the liar's review is missing."""
        state = seat.round and seat.round.state
        return 0.0 if state and LIAR in state.team and (len(state.updates), len(state.reviews)) == (4, 3) else 600.0

    monkeypatch.setattr(Seat, "round_seconds", round_seconds)
    mesh = Outages(tmp_path, **JOB)
    silent = type("SilentRound", (Round,), {"_review": lambda *_: asyncio.Event().wait()})
    mesh.seat_types[LIAR] = type("SilentSeat", (Seat,), {"round_type": silent})
    mesh.play()
    same_training(mesh, undisturbed)
    assert mesh.state.last_team == HONEST and max(one.head.round for one in mesh.said) == 1


def test_frames_come_in_several_messages_and_only_to_the_reviewer(tmp_path: Path, undisturbed: Outages) -> None:
    mesh, refused = Outages(tmp_path, **JOB), list[str]()

    def corrupt(seat: Seat) -> None:
        show = seat.reviewer.show

        def first_only(sender: str, query: pb.ReviewQuery) -> pb.ReviewAnswer:
            with pytest.raises(ProtocolError, match="no reviewer") as error:
                show(mesh.state.accounts[3], query)
            refused.append(error.value.code)
            return pb.ReviewAnswer(accepted=show(sender, query).accepted[:1])

        seat.reviewer.show = first_only  # type: ignore[method-assign]

    play(mesh, corrupt)
    same_training(mesh, undisturbed)
    assert refused == ["held"] * 6 and not gave_up(mesh)


def test_a_driver_cannot_shield_a_false_sum_by_hiding_its_inputs(tmp_path: Path, undisturbed: Outages) -> None:
    mesh = Outages(tmp_path, **JOB)
    mesh.attacks[FRIEND] = ("grad_sign_flip:consistent=0", 0)

    def corrupt(seat: Seat) -> None:
        prefers(seat, FRIEND)
        seat.stage_gradients.serve = Mock(side_effect=ProtocolError("held", "no"))  # type: ignore[method-assign]

    play(mesh, corrupt)
    same_training(mesh, undisturbed)
    assert [slot for slot, _ in mesh.court.reports] == [FRIEND]
