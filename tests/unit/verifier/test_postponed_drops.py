"""The drops for which a record has no room. Here each record has room for one."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.market import LeaseId
from sentinel_market.utils.errors import TransactionRejectedError
from testbed.in_memory import JOB
from testbed.scripted_job import FIRST, ROUNDS, SMALL_LIE, ScriptedJob, StartJob
from verifier.rounds import decision

pytestmark = pytest.mark.usefixtures("toy_model")
SECOND, THIRD = LeaseId(1, 1), LeaseId(2, 1)
LIE = SMALL_LIE[0]


@pytest.fixture
def job(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> ScriptedJob:
    """Four workers that have pay, so that only a faulty drop burns a deposit."""
    monkeypatch.setattr(decision, "_SLOTS_PER_TRANSACTION", 0)
    started = start_job(replicas=4, audit="all", rounds=replace(ROUNDS, steps=1))
    started.train_round()
    return started


def list_burnt(job: ScriptedJob) -> list[LeaseId]:
    return [worker for worker in job.workers if job.chain.get_lease(JOB, worker).burnt]


def test_later_records_drop_each_faulty_worker_once(job: ScriptedJob) -> None:
    job.train_round(lies={FIRST: LIE, SECOND: LIE, THIRD: LIE})
    for _ in range(3):
        job.train_round()

    assert [record.faulty for record in job.records[-4:]] == [(FIRST,), (SECOND,), (THIRD,), ()]
    assert list_burnt(job) == [FIRST, SECOND, THIRD]
    assert [job.paid_steps(worker) for worker in job.workers] == [1, 1, 1, 5]
    assert [finding.accused for finding in job.findings] == [FIRST, SECOND, THIRD]
    assert not job.reported  # A first false update is not reported, however late its drop comes.


def test_leaving_does_not_save_the_deposit_of_a_faulty_worker_or_of_its_successor(job: ScriptedJob) -> None:
    job.train_round(lies={FIRST: LIE, SECOND: LIE})
    job.leave(SECOND)
    successor = job.claim(SECOND.slot, qualifies=False)
    job.qualify(successor, LIE)
    job.settle()
    job.train_round()
    job.leave(successor)
    job.train_round()

    assert list_burnt(job) == [FIRST, SECOND, successor]
    assert [drop.cause for drop in job.last_round.drops] == [Cause.QUALIFYING_STEP]


def test_a_worker_that_was_only_silent_keeps_its_slot_if_it_returns(job: ScriptedJob) -> None:
    del job.worker_states[SECOND]
    job.train_round(lies={FIRST: LIE}, skip=[SECOND])
    assert job.wait_for_record()
    assert SECOND not in job.records[-1].roster

    job.worker_states[SECOND] = "working"
    for _ in range(2):
        job.train_round()

    assert job.dropped == {FIRST}
    assert job.paid_steps(SECOND) == 2


def test_a_record_that_never_reaches_the_chain_postpones_nothing(job: ScriptedJob) -> None:
    job.chain.close_round = Mock(side_effect=TransactionRejectedError("InsufficientGas", "it lacks gas"))
    job.train_round(lies={FIRST: LIE, SECOND: LIE})
    job.storage.lose()
    del job.chain.close_round
    job.settle()
    job.train_round()
    job.wait(10)
    job.train_round()

    assert job.paid_steps(SECOND) == 3
    assert not job.dropped
