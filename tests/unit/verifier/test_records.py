"""A round's message and its record, and the settlement that follows."""

from collections.abc import Callable
from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.protocol.market import NO_CHECKPOINT
from sentinel_market.protocol.messages import RoundMessage
from sentinel_market.protocol.settlement import StepTotals
from sentinel_market.utils.errors import (
    ChainUnavailableError,
    FatalError,
    TransactionRejectedError,
)
from testbed.in_memory import JOB
from testbed.scripted_job import FIRST, PRICE, ROUNDS, ScriptedJob, StartJob
from verifier.audits.settlements import RETRY_SECONDS
from verifier.rounds.records import send_empty_record
from verifier.service import wait_for_admission

pytestmark = pytest.mark.usefixtures("toy_model")
PAUSE_SECONDS = int(RETRY_SECONDS) + 2
"""The pause before a record is sent again, with a poll of the chain."""


class Killed(BaseException):
    """It stands in for SIGKILL, because no code handles it."""


def reject_records(job: ScriptedJob, error: str = "InsufficientGas") -> None:
    job.chain.close_round = Mock(side_effect=TransactionRejectedError(error, "at https://node/secret"))


def kill_before(job: ScriptedJob, transaction: str, action: Callable[[], object]) -> None:
    """Run an action in which the verifier dies when it is about to send this transaction."""
    setattr(job.chain, transaction, Mock(side_effect=Killed))
    with pytest.raises(Killed):
        action()
    delattr(job.chain, transaction)


def read_pay(job: ScriptedJob) -> list[int]:
    """Return what each worker, and then the verifier, can withdraw."""
    return [job.chain.get_account(party.account).balance for party in (*job.workers.values(), job.party)]


@pytest.mark.parametrize("replicas", [1, 2])
def test_each_record_after_the_acceptance_has_one_message(start_job: StartJob, replicas: int) -> None:
    job = start_job(replicas=replicas, rounds=replace(ROUNDS, steps=1))
    for _ in range(3):
        job.train_round()

    assert len(job.records) == 5
    assert [message.record for message in job.messages(RoundMessage)] == job.records[1:]


def test_a_record_is_sent_only_once_its_message_is_in_the_feed(start_job: StartJob) -> None:
    job = start_job()
    job.train(settle=False)
    job.storage.max_blob_bytes = 1  # The message needs the checkpoint's manifest.
    job.wait(2 * PAUSE_SECONDS)
    assert job.paid_steps() == 0

    job.storage.max_blob_bytes = None
    job.settle()
    assert job.paid_steps() == ROUNDS.steps


def test_a_decided_round_takes_no_more_steps_until_the_job_closes(start_job: StartJob) -> None:
    job = start_job(replicas=2, rounds=replace(ROUNDS, seconds=5))
    reject_records(job)
    job.train(replica=0)
    job.wait(12)
    job.train(replica=1)
    assert [message.record.cursors for message in job.messages(RoundMessage)[1:]] == [(4, 0)]

    job.chain.close_job(JOB)
    job.settle()
    del job.chain.close_round
    job.wait(PAUSE_SECONDS)

    assert [(record.cursors, record.last) for record in job.records[2:]] == [((4, 4), True)]


@pytest.mark.parametrize("error", ["WrongParent", "JobHasEnded", "OutOfGas"])
def test_the_verifier_pauses_after_a_rejected_record(start_job: StartJob, error: str) -> None:
    job = start_job()
    reject_records(job, error)
    job.train()
    job.wait(2 * PAUSE_SECONDS - 1)

    assert job.chain.close_round.call_count == 2
    status, _ = job.storage.statuses[job.party.key.address]
    assert bool(status.reason) == (error == "OutOfGas")


@pytest.mark.parametrize("error", ["InsufficientGas", "GasPriceTooHigh"])
def test_a_verifier_without_gas_says_so_in_its_status_until_the_record_is_sent(start_job: StartJob, error: str) -> None:
    job = start_job()
    reject_records(job, error)

    def read_status() -> tuple[str, str]:
        job.wait(2 * PAUSE_SECONDS)
        status, _ = job.storage.statuses[job.party.key.address]
        return status.state, status.reason

    job.train()
    state, reason = read_status()
    assert state == "working"
    assert "gas" in reason
    assert "secret" not in reason

    del job.chain.close_round
    assert read_status() == ("working", "")


def test_a_job_is_accepted_once_and_an_idle_one_ends_when_it_is_closed(post_job: StartJob) -> None:
    job = post_job()
    for _ in range(2):
        send_empty_record(job.party, JOB, job.spec)
    assert [record.last for record in job.records] == [False]

    job.claim()  # Closing a job that nobody has claimed would end it at once.
    job.chain.close_job(JOB)
    for _ in range(2):
        send_empty_record(job.party, JOB, job.spec)
    assert [(record.last, record.checkpoint) for record in job.records[1:]] == [(True, NO_CHECKPOINT)]


def test_the_last_record_of_an_idle_job_keeps_its_checkpoint(start_job: StartJob) -> None:
    job = start_job()
    job.train()
    job.chain.close_job(JOB)
    send_empty_record(job.party, JOB, job.spec)

    assert job.records[-1].last
    assert job.records[-1].checkpoint == job.records[-2].checkpoint != job.records[1].checkpoint


@pytest.mark.parametrize("transaction", ["close_round", "settle"])
def test_a_verifier_that_dies_before_a_transaction_pays_each_step_once(start_job: StartJob, transaction: str) -> None:
    job = start_job(num_audits=100)
    job.train()
    kill_before(job, transaction, job.train)
    assert read_pay(job)[0] == 4 * PRICE
    job.restart_verifier()
    job.settle()

    assert job.snapshot.job.payroll.steps == StepTotals(released=8)
    assert read_pay(job) == [8 * PRICE] * 2


def test_a_settlement_whose_answer_is_lost_releases_nothing_twice(start_job: StartJob) -> None:
    job = start_job(num_audits=100)
    settle = job.chain.settle

    def settle_and_hang_up(*args: object) -> None:
        settle(*args)
        raise ChainUnavailableError("the node has hung up")

    job.chain.settle = settle_and_hang_up
    job.train()
    job.train()
    job.wait(PAUSE_SECONDS)

    assert read_pay(job) == [8 * PRICE] * 2
    assert job.snapshot.job.payroll.highest_settlement == 2


def test_a_removed_verifier_records_nothing_and_stops(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("verifier.service.collect_money", Mock())
    job = start_job()
    job.train(settle=False)
    job.chain.remove(job.party.account)
    job.settle()

    assert job.paid_steps(FIRST) == 0
    assert not job.verifier.is_active
    with pytest.raises(FatalError, match="removed"):
        wait_for_admission(job.party)
