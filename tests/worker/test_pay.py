"""A worker works on only while the signed records pay it. No single seat can make it leave."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from sentinel_market.cashing import load_cheque
from sentinel_market.domain.quote import stage_prices
from sentinel_market.wire import relay_pb2 as pb
from tests.worker.rig import ACCOUNT, Rig, small_spec
from tests.worker.test_session import MakeRig, eventually, refused, served
from worker import pay
from worker.pay import STEPS_TO_FORGIVE, UNPAID_STEPS

PRICE = stage_prices(small_spec())[1]


def step_on(rig: Rig, step: int, leaf: int, *listed: int) -> None:
    rig.seats[1].say(pb.ToWorker(weights=rig.weights(step, leaf=leaf, listed=listed)))
    eventually(lambda: rig.worker.runner.step == step or not rig.alive)


def stored(rig: Rig) -> tuple[int, int] | None:
    cheque = load_cheque(rig.cheque_path)
    return cheque and (cheque.record.step, cheque.amounts[ACCOUNT])


def test_repeats_idle_steps_and_missed_records_stop_nothing(rig: Rig) -> None:
    step_on(rig, 1, 2 * PRICE, 0, 1, 1)
    assert stored(rig) == (0, 2 * PRICE)
    step_on(rig, 2, 2 * PRICE)
    step_on(rig, 5, 4 * PRICE, 0)
    assert stored(rig) == (4, 4 * PRICE)
    served(rig.seats[0], rig.loss(rig.seats[0], step=5))


@pytest.mark.parametrize(("leaf", "listed"), [(PRICE - 1, ()), (PRICE, (0,)), (2 * PRICE - 1, (0,))])
def test_a_quorum_that_withholds_pay_stops_the_worker(rig: Rig, leaf: int, listed: tuple[int, ...]) -> None:
    step_on(rig, 1, PRICE, 0)
    step_on(rig, 2, leaf, *listed)
    assert "withhold pay: their record of step 1" in str(rig.fatal)
    assert rig.worker.runner.step == 1
    assert stored(rig) == ((0, PRICE) if leaf < PRICE else (1, leaf)), "the better cheque stays"


def test_a_restarted_worker_remembers_its_pay(rig_of: MakeRig) -> None:
    first = rig_of().ready()
    step_on(first, 1, PRICE, 0)
    first.close()
    second = rig_of().ready()
    step_on(second, 4, PRICE - 1)
    assert "withhold pay" in str(second.fatal)


def test_a_record_from_the_future_does_not_end_the_checks(rig: Rig) -> None:
    rig.seats[1].say(pb.ToWorker(record=rig.weights(1000, leaf=PRICE).record))
    step_on(rig, 1, PRICE, 0)
    assert rig.alive
    step_on(rig, 2, PRICE, 0)
    assert "withhold pay" in str(rig.fatal)


@pytest.mark.parametrize(
    "change",
    [lambda r: r.leaves.pop(), lambda r: r.work[0].microbatches.append(1), lambda r: r.signed.pop()],
    ids=["less pay", "more work", "no quorum"],
)
def test_one_seat_cannot_make_pay_look_withheld(rig: Rig, change: Callable[[pb.SignedRecord], object]) -> None:
    weights = rig.weights(1, leaf=PRICE, listed=(0,))
    change(weights.record)
    for message in (pb.ToWorker(weights=weights), pb.ToWorker(record=weights.record)):
        rig.seats[0].say(message)
        assert rig.seats[0].hear("refusal").refusal.code == "record"
    assert stored(rig) is None
    step_on(rig, 1, PRICE, 0)
    assert rig.alive


def test_an_old_record_does_not_replace_a_newer_one(rig: Rig) -> None:
    seat, old = rig.seats[0], rig.weights(1, leaf=PRICE)
    step_on(rig, 2, 2 * PRICE)
    seat.say(pb.ToWorker(record=old.record))
    seat.say(pb.ToWorker(weights=old))
    served(seat, rig.loss(seat, step=2))
    assert stored(rig) == (1, 2 * PRICE)


def test_work_waits_for_the_pace_cap(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pay, "CAP_POLL_SECONDS", 0.01)
    rig.allowance = PRICE - 1
    rig.seats[0].say(pb.ToWorker(weights=rig.weights(1, leaf=PRICE)))
    eventually(lambda: "the work waits" in caplog.text or rig.worker.runner.step == 1)
    assert (rig.worker.runner.step, stored(rig)) == (0, None)
    rig.allowance = PRICE
    eventually(lambda: rig.worker.runner.step == 1)


def test_no_step_begins_before_its_cheque_is_on_disk(rig: Rig) -> None:
    rig.cheque_path.mkdir()
    rig.seats[0].say(pb.ToWorker(weights=rig.weights(1, leaf=PRICE)))
    assert "trouble on the machine of this worker" in rig.seats[0].hear("refusal").refusal.message
    assert rig.worker.runner.step == 0
    rig.cheque_path.rmdir()
    step_on(rig, 1, PRICE)
    assert stored(rig) == (0, PRICE)


def test_a_seat_whose_work_is_never_listed_is_served_less_and_the_others_as_before(rig: Rig) -> None:
    unlisted, honest = rig.seats
    for step in range(UNPAID_STEPS + STEPS_TO_FORGIVE + 2):
        task = rig.loss(unlisted, step=step, microbatch=0)
        if UNPAID_STEPS < step <= UNPAID_STEPS + STEPS_TO_FORGIVE:
            assert refused(unlisted, task) == "unpaid"
        else:
            served(unlisted, task)
        served(honest, rig.loss(honest, step=step, microbatch=1))
        step_on(rig, step + 1, (step + 1) * PRICE, 1)


def test_a_refusal_ends_in_a_step_that_does_not_end(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """A liar can spoil rounds until the workers refuse the honest seats. The run must not stand still for that."""
    unlisted, step = rig.seats[0], UNPAID_STEPS + 1
    for earlier in range(step):
        served(unlisted, rig.loss(unlisted, step=earlier, microbatch=0))
        step_on(rig, earlier + 1, (earlier + 1) * PRICE, 1)
    assert refused(unlisted, rig.loss(unlisted, step=step, microbatch=0)) == "unpaid"
    monkeypatch.setattr(pay, "REFUSAL_SECONDS", 0.0)
    served(unlisted, rig.loss(unlisted, step=step, microbatch=0))
