"""A worker limits its unpaid work, and leaves a job that stalls or does not pay."""

import logging
from dataclasses import replace

import pytest

from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.protocol.market import GAP, LeaseId
from sentinel_market.protocol.rounds import max_stall_seconds
from sentinel_market.utils.amounts import show_amount
from testbed.in_memory import JOB, MIN_HOLD_SECONDS
from testbed.scripted_job import FIRST, PRICE, ROUNDS, StartJob
from tests.unit.worker.holder import Holder, append_record
from worker.pay_tracker import JobNotWorthwhileError
from worker.round import train_lease

pytestmark = pytest.mark.usefixtures("toy_model")


def add_update(holder: Holder, num_steps: int = 1, step_seconds: float = 1.0) -> None:
    run = holder.job.snapshot.plan.replicas[0].run
    holder.pay.add_update(run, num_steps=num_steps, seconds=num_steps * step_seconds)


def leaves(holder: Holder, seconds: float = 0, *, is_training: bool = True) -> bool:
    holder.job.clock.advance(seconds)
    holder.session.sync()
    try:
        holder.pay.update(holder.session.snapshot, is_training=is_training)
    except JobNotWorthwhileError:
        return True
    return False


@pytest.mark.parametrize("roster", [(FIRST,), (GAP,)])
def test_an_update_counts_once_and_is_unpaid_only_when_its_round_has_ended(
    start_job: StartJob, roster: tuple[LeaseId]
) -> None:
    holder = Holder(job := start_job())
    for _ in range(2):  # A round that restarts after an error finds its update again.
        add_update(holder, 17)
    assert holder.pay.num_steps == 17
    assert not leaves(holder)

    append_record(job, 0, roster=roster)
    assert leaves(holder)


@pytest.mark.parametrize(
    ("paid", "step_seconds", "tolerated"),
    [(0, 1, 16), (9, 1, 20), (50, 1, 32 + 2), (200, 1, 32 + 10), (0, 1000, 3), (50, 1000, 6 + 2)],
)
def test_a_worker_leaves_when_records_pass_too_many_steps_without_pay(
    start_job: StartJob, paid: int, step_seconds: int, tolerated: int
) -> None:
    holder = Holder(job := start_job(steps=1000))
    add_update(holder, paid + tolerated, step_seconds)
    append_record(job, paid, paid=paid)
    assert not leaves(holder)

    add_update(holder, 1, step_seconds)
    append_record(job, paid)
    assert leaves(holder)


@pytest.mark.parametrize("progress", ["step", "payment", "excuse", "catching up"])
def test_a_worker_leaves_a_job_that_stands_still(start_job: StartJob, progress: str) -> None:
    holder = Holder(job := start_job(rounds=replace(ROUNDS, audit_seconds=10)))
    limit = max_stall_seconds(job.spec)
    assert not leaves(holder, limit)
    {
        "step": lambda: add_update(holder),
        "payment": lambda: append_record(job, 1, paid=1),
        "excuse": holder.pay.excuse_wait,
        "catching up": holder.pay.excuse_catching_up,
    }[progress]()
    assert not leaves(holder)
    assert not leaves(holder, limit)
    assert holder.pay.seconds_since_step == (2 if progress == "payment" else 1) * limit

    append_record(job, 1)  # A record that pays nothing is no progress.
    assert leaves(holder, 1)


def test_only_time_on_the_roster_counts_against_the_minimum_pay(start_job: StartJob) -> None:
    holder = Holder(job := start_job(), min_hourly_pay=360 * PRICE)
    add_update(holder, 2)
    append_record(job, 2, paid=2)
    assert not leaves(holder, 1000, is_training=False)
    job.clock.advance(1000)
    holder.pay.excuse_catching_up()

    assert not leaves(holder, 600)
    assert not leaves(holder, 10 * (2 + job.spec.training.local_steps))
    assert leaves(holder, 1)


def test_a_worker_that_is_too_slow_for_its_price_leaves_without_a_fine(start_job: StartJob) -> None:
    holder = Holder(job := start_job(rounds=replace(ROUNDS, step_seconds=1000)), min_hourly_pay=3600 * PRICE)
    holder.update(720)
    reason = f"it pays this machine {show_amount(20 * PRICE)} an hour, and --min-pay needs {show_amount(3600 * PRICE)}"
    assert str(holder.lease_manager.reason) == reason
    assert not holder.holds_slot

    holder.train(job.settle)
    job.wait_for_record()

    lease = job.chain.get_lease(JOB, FIRST)
    assert lease.earned
    assert not (lease.dropped or lease.burnt)


def test_progress_is_logged_after_the_first_step_and_then_once_a_minute(
    start_job: StartJob, caplog: pytest.LogCaptureFixture
) -> None:
    holder = Holder(start_job())
    caplog.set_level(logging.INFO, "worker.pay_tracker")
    caplog.clear()  # An earlier test may have turned on the verifier's log.
    for cursor in range(1, 4):
        add_update(holder)
        leaves(holder, 30)
        append_record(holder.job, cursor, paid=1)

    assert [message.split(",")[0] for message in caplog.messages[::2]] == ["Job 1: step 1/100", "Job 1: step 3/100"]


def test_an_unchanged_step_is_logged_again_only_after_ten_minutes(
    start_job: StartJob, caplog: pytest.LogCaptureFixture
) -> None:
    holder = Holder(start_job())
    caplog.set_level(logging.INFO, "worker.pay_tracker")
    add_update(holder)
    for _ in range(11):
        leaves(holder, 60)

    assert caplog.text.count("step 1/100") == 2


def test_a_replica_that_is_ahead_counts_the_steps_of_the_whole_job(
    start_job: StartJob, caplog: pytest.LogCaptureFixture
) -> None:
    holder = Holder(job := start_job(replicas=2))
    caplog.set_level(logging.INFO, "worker.pay_tracker")
    job.chain.append(replace(job.chain.records[-1], parent=job.chain.get_job().newest_record, cursors=(40, 10)))
    add_update(holder)
    leaves(holder)

    assert "step 51/100" in caplog.text


def test_the_hourly_pay_counts_every_wait_and_no_unpaid_step(
    start_job: StartJob, caplog: pytest.LogCaptureFixture
) -> None:
    holder = Holder(job := start_job())
    caplog.set_level(logging.INFO, "worker.pay_tracker")
    add_update(holder, 5)
    leaves(holder, 1)
    assert "an hour" not in caplog.text  # No rate is measured before a record.
    job.clock.advance(job.chain.get_lease(job.id, FIRST).claimed_at + 240 - job.chain.get_job().time)
    append_record(job, 2, paid=2)
    add_update(holder)
    leaves(holder, 120, is_training=False)
    leaves(holder)

    assert f"{show_amount(2 * PRICE)} recorded and {show_amount(PRICE)} pending" in caplog.text
    assert f"Held and released pay comes to {show_amount(30 * PRICE)} an hour." in caplog.text
    assert "3 steps went unpaid, because its replica missed" in caplog.text
    assert caplog.text.count("unpaid") == 1


@pytest.mark.parametrize("reason", ["this worker was dropped", "another stage", "this worker has left", "the job"])
def test_unpaid_steps_are_logged_with_their_reason(
    start_job: StartJob, caplog: pytest.LogCaptureFixture, reason: str
) -> None:
    holder = Holder(job := start_job(stages=2))
    caplog.set_level(logging.INFO, "worker.pay_tracker")
    add_update(holder, 2)
    holder.update(MIN_HOLD_SECONDS)

    if reason == "this worker has left":
        holder.lease_manager.try_to_leave()
    dropped = {"this worker was dropped": (FIRST,), "another stage": (LeaseId(1, 1),)}.get(reason, ())
    record = replace(job.records[-1], parent=job.chain.get_job().newest_record, roster=(GAP, GAP))
    job.chain.append(replace(record, dropped=dropped, last=reason == "the job"))
    leaves(holder)

    assert f"2 steps went unpaid, because {reason}" in caplog.text


def test_a_job_that_ends_without_a_record_leaves_nothing_pending(
    start_job: StartJob, caplog: pytest.LogCaptureFixture
) -> None:
    holder = Holder(job := start_job(steps=10))
    caplog.set_level(logging.INFO, "worker.pay_tracker")
    job.storage.blobs[job.spec.data.digest] = job.corpus.to_bytes()

    def end_job() -> float:
        job.chain.close_job(JOB)
        job.clock.advance(86_400)
        return 0.0

    holder.session.on_wait = end_job
    train_lease(holder.session, holder.lease_manager, holder.stage, policy=JobPolicy())

    assert "4 steps went unpaid, because the job" in caplog.messages[-2]
    assert f"{show_amount(0)} pending" in caplog.messages[-1]
