"""A worker limits its unpaid work, and leaves a job that stalls or does not pay."""

from __future__ import annotations

import logging
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.node.policy import JobPolicy
from sentinel_market.protocol.market import GAP, LeaseId
from sentinel_market.protocol.rounds import max_stall_seconds, max_unrecorded_seconds, max_unrecorded_steps
from sentinel_market.utils.amounts import show_amount
from testbed.in_memory import JOB, MIN_HOLD_SECONDS
from testbed.scripted_job import FIRST, PRICE, ROUNDS, StartJob
from tests.unit.worker.holder import Holder, append_record
from worker.loop import train_lease
from worker.pay_tracker import JobNotWorthwhileError, StepId, is_underpaid

pytestmark = pytest.mark.usefixtures("toy_model")


def add_steps(holder: Holder, cursors: range, seconds: float = 1.0) -> None:
    for cursor in cursors:
        holder.pay.add_step(StepId(holder.job.snapshot.plan.replicas[0].run, cursor), seconds)


def leaves(holder: Holder, seconds: float = 0, *, is_training: bool = True) -> bool:
    holder.job.clock.advance(seconds)
    holder.session.sync()
    try:
        holder.pay.update(holder.session.snapshot, is_training=is_training)
    except JobNotWorthwhileError:
        return True
    return False


def test_a_worker_waits_at_the_limit_of_unrecorded_steps_until_a_record_passes_one(start_job: StartJob) -> None:
    holder = Holder(job := start_job())
    limit, run = max_unrecorded_steps(job.spec), job.snapshot.plan.replicas[0].run
    add_steps(holder, range(limit - 1))
    assert holder.pay.may_start_step()
    add_steps(holder, range(limit - 1, limit))
    assert not (leaves(holder) or holder.pay.may_start_step())

    append_record(job, 1, paid=1)

    assert not leaves(holder)
    assert holder.pay.may_start_step()
    assert [holder.pay.is_unrecorded(StepId(run, cursor)) for cursor in (0, 1)] == [False, True]


def test_a_worker_waits_at_the_limit_of_unrecorded_time(start_job: StartJob) -> None:
    holder = Holder(job := start_job())
    add_steps(holder, range(1), max_unrecorded_seconds(job.spec) - 1)
    assert holder.pay.may_start_step()
    add_steps(holder, range(1, 2))
    assert not holder.pay.may_start_step()


def test_the_steps_of_a_run_that_has_ended_are_decided(start_job: StartJob) -> None:
    holder = Holder(job := start_job())
    own, other = StepId(job.snapshot.plan.replicas[0].run, 5), StepId("another run", 5)
    for step in (own, other):
        holder.pay.add_step(step, 1.0)
    leaves(holder)
    assert holder.pay.is_unrecorded(own)
    assert not holder.pay.is_unrecorded(other)

    append_record(job, 0, roster=(GAP,))
    leaves(holder)
    assert not holder.pay.is_unrecorded(own)


@pytest.mark.parametrize(
    ("paid", "step_seconds", "tolerated"), [(0, 1, 16), (9, 1, 20), (50, 1, 32), (0, 1000, 3), (50, 1000, 6)]
)
def test_a_worker_leaves_when_records_pass_too_many_steps_without_pay(
    start_job: StartJob, paid: int, step_seconds: int, tolerated: int
) -> None:
    holder = Holder(job := start_job())
    add_steps(holder, range(paid + tolerated + 1), step_seconds)
    append_record(job, paid + tolerated, paid=paid)
    assert not leaves(holder)

    append_record(job, paid + tolerated + 1)
    assert leaves(holder)


@pytest.mark.parametrize(("unpaid", "has_left"), [(32 + 10, False), (32 + 11, True)])
def test_a_worker_of_a_swarm_also_tolerates_a_share_of_unpaid_steps(
    start_job: StartJob, unpaid: int, has_left: bool
) -> None:
    holder = Holder(job := start_job(replicas=2, steps=1000))
    for cursor in range(200 + unpaid):
        holder.pay.add_step(StepId("an earlier round", cursor), 1.0)

    with pytest.raises(JobNotWorthwhileError) if has_left else nullcontext():
        holder.pay.update(replace(job.snapshot, paid_steps={FIRST: 200}), is_training=True)


@pytest.mark.parametrize("progress", ["step", "payment", "excuse", "catching up"])
def test_a_worker_leaves_a_job_that_stands_still(start_job: StartJob, progress: str) -> None:
    holder = Holder(job := start_job(rounds=replace(ROUNDS, audit_seconds=10)))
    limit = max_stall_seconds(job.spec)
    assert not leaves(holder, limit)
    {
        "step": lambda: add_steps(holder, range(1)),
        "payment": lambda: append_record(job, 1, paid=1),
        "excuse": holder.pay.excuse_wait,
        "catching up": holder.pay.excuse_catching_up,
    }[progress]()
    assert not leaves(holder)
    assert not leaves(holder, limit)
    assert holder.pay.seconds_since_step == (2 if progress == "payment" else 1) * limit

    append_record(job, 1)  # A record that pays nothing is no progress.
    assert leaves(holder, 1)


def test_only_time_on_the_roster_counts_against_the_promised_pay(start_job: StartJob) -> None:
    holder = Holder(job := start_job(), promised_seconds=10, min_hourly_pay=360 * PRICE)
    add_steps(holder, range(2))
    append_record(job, 1, paid=1)
    assert not leaves(holder, 1000, is_training=False)
    job.clock.advance(1000)
    holder.pay.excuse_catching_up()

    assert not leaves(holder, 600)
    assert not leaves(holder, 4 * 10 * 3)
    assert leaves(holder, 1)


@pytest.mark.parametrize(
    ("steps", "seconds", "min_hourly_pay", "expected"),
    [
        (360, 3600, 360, False),
        (120, 3600, 360, False),
        (36, 3600, 37, True),
        (36, 3600, 36, False),
        (0, 640, 360, False),
        (0, 641, 360, True),
    ],
)
def test_a_job_is_left_when_it_is_far_slower_than_promised_and_below_the_minimum(
    steps: int, seconds: int, min_hourly_pay: int, expected: bool
) -> None:
    found = is_underpaid(price=1, steps=steps, seconds=seconds, promised_seconds=10, min_hourly_pay=min_hourly_pay)
    assert found is expected


def test_progress_is_logged_after_the_first_step_and_then_once_a_minute(
    start_job: StartJob, caplog: pytest.LogCaptureFixture
) -> None:
    holder = Holder(start_job())
    caplog.set_level(logging.INFO, "worker.pay_tracker")
    caplog.clear()  # An earlier test may have turned on the verifier's log.
    for cursor in range(3):
        add_steps(holder, range(cursor, cursor + 1))
        leaves(holder, 30)

    assert [message.split(",")[0] for message in caplog.messages[::2]] == ["Job 1: step 1/100", "Job 1: step 3/100"]


def test_a_replica_that_is_ahead_counts_the_steps_of_the_whole_job(
    start_job: StartJob, caplog: pytest.LogCaptureFixture
) -> None:
    holder = Holder(job := start_job(replicas=2))
    caplog.set_level(logging.INFO, "worker.pay_tracker")
    job.chain.append(replace(job.chain.records[-1], parent=job.chain.get_job().newest_record, cursors=(40, 10)))
    add_steps(holder, range(40, 41))
    leaves(holder)

    assert "step 51/100" in caplog.text


def test_the_hourly_pay_counts_every_wait_and_no_unpaid_step(
    start_job: StartJob, caplog: pytest.LogCaptureFixture
) -> None:
    holder = Holder(job := start_job(), promised_seconds=10)
    caplog.set_level(logging.INFO, "worker.pay_tracker")
    add_steps(holder, range(6))
    append_record(job, 5, paid=2)
    leaves(holder, 360, is_training=False)
    leaves(holder)

    assert f"{show_amount(2 * PRICE)} earned and {show_amount(PRICE)} pending" in caplog.text
    assert f"{show_amount(30 * PRICE)} an hour (expected: {show_amount(360 * PRICE)})" in caplog.text
    assert "3 steps went unpaid, because the verifier's record" in caplog.text
    assert caplog.text.count("unpaid") == 1


@pytest.mark.parametrize("reason", ["this worker was dropped", "another stage", "this worker has left", "the job"])
def test_unpaid_steps_are_logged_with_their_reason(
    start_job: StartJob, caplog: pytest.LogCaptureFixture, reason: str
) -> None:
    holder = Holder(job := start_job(stages=2))
    caplog.set_level(logging.INFO, "worker.pay_tracker")
    add_steps(holder, range(2))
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
    train_lease(holder.session, holder.lease_manager, holder.stage, policy=JobPolicy(), speed=Mock())

    assert "2 steps went unpaid, because the job" in caplog.messages[-2]
    assert f"{show_amount(0)} pending" in caplog.messages[-1]
