"""A worker follows its held pay, and knows which of its stake a job keeps reserved."""

import logging
from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.protocol.held_pay import MAX_HELD_SECONDS, OVERDUE_SECONDS
from sentinel_market.protocol.market import Work
from sentinel_market.protocol.settlement import Outcome, Settlement
from sentinel_market.utils.amounts import brief_amount
from testbed.in_memory import JOB
from testbed.scripted_job import FIRST, PRICE, ScriptedJob, StartJob
from tests.unit.worker.holder import Holder
from tests.unit.worker.test_service import make_worker, offer, read_reason
from worker.service import _run_maintenance

pytestmark = pytest.mark.usefixtures("toy_model")


def record_steps(job: ScriptedJob, steps: int, *, last: bool = False) -> None:
    """Record steps of the first worker without the verifier."""
    state = job.chain.get_job()
    work = (Work(slot=0, lease=1, steps=steps, newest_update=JOB),)
    cursors = (state.recorded_steps + steps, 0)[: job.terms.replicas]
    job.chain.append(replace(job.records[-1], parent=state.newest_record, work=work, cursors=cursors, last=last))


def release(job: ScriptedJob, steps: int) -> None:
    number, worker = job.chain.get_job().payroll.highest_settlement + 1, job.workers[FIRST].account
    job.chain.settle(JOB, [Settlement(number=number, worker=worker, steps=steps, outcome=Outcome.PASSED)])


def would_claim(job: ScriptedJob) -> bool:
    offer(job)
    return bool(make_worker(job.workers[FIRST], machine=None)._search.find_candidates([JOB]))


def test_a_return_needs_no_second_stake_but_a_second_slot_and_a_burnt_deposit_do(start_job: StartJob) -> None:
    job = start_job(replicas=2)
    job.train_round()
    job.leave(replace(FIRST, slot=1))
    assert not would_claim(job)

    job.leave()
    account = job.workers[FIRST].account
    assert job.chain.get_account(account).free_stake == 0
    assert would_claim(job)
    job.chain.stakes[account] -= 1
    assert not would_claim(job)


def test_a_worker_stays_out_of_a_job_until_its_verifier_settles(start_job: StartJob) -> None:
    holder = Holder(job := start_job())
    record_steps(job, 1)
    for seconds in (MAX_HELD_SECONDS, holder.participant.maintenance_seconds):
        assert holder.holds_slot
        record_steps(job, 1)
        holder.update(seconds)
    assert not holder.holds_slot
    assert not would_claim(job)
    assert "settled none" in read_reason(job, holder.participant)

    release(job, 3)
    assert would_claim(job)


def test_pay_that_is_released_after_the_job_is_logged_and_withdrawn(
    start_job: StartJob, caplog: pytest.LogCaptureFixture
) -> None:
    job = start_job(replicas=2)
    participant = job.workers[FIRST]
    worker = make_worker(participant)
    job.chain.reader = Mock(block_time=lambda _: job.chain.get_job().time)
    caplog.set_level(logging.INFO, "worker.held_pay")

    def read_log() -> str:
        caplog.clear()
        _run_maintenance(worker, participant, Mock())
        return caplog.text

    record_steps(job, 3, last=True)
    assert f"{brief_amount(3 * PRICE)} held" in read_log()
    assert read_log() == ""
    job.clock.advance(OVERDUE_SECONDS + 1)
    assert "is late" in read_log()
    participant.coordinator.get_late_pay = lambda _: {1: "The verifier is away."}
    assert "The verifier is away." in read_log()

    wallet = job.chain.books.wallets[participant.account]
    release(job, 3)
    assert f"{brief_amount(3 * PRICE)} released" in read_log()
    assert job.chain.books.wallets[participant.account] == wallet + 3 * PRICE
    assert read_log() == ""
