"""Flags: which updates are replayed early, and what that means for the pay periods."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.engine.steps.merge import merge_round
from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import AuditMessage, RoundMessage
from sentinel_market.protocol.settlement import StepTotals
from sentinel_market.utils.errors import ChainUnavailableError
from sentinel_market.verification.periods import Queue, TimeShares
from sentinel_market.verification.proofs import open_proof
from sentinel_market.verification.strikes import Outlier
from sentinel_market.verification.update_check import UpdateCheck
from testbed.scripted_job import FIRST, ScriptedJob, StartJob
from tests.unit.verifier.pay import (
    EACH_ROUND,
    LOCAL,
    NUDGE,
    SECOND,
    delete_workers_blobs,
    finish_one_replay,
    finish_replays,
    hold_replays,
    read_pay,
    replace_workers,
)
from verifier.audits.flags import choose_flags
from verifier.audits.period_store import PeriodStore

pytestmark = pytest.mark.usefixtures("toy_model")


@pytest.fixture
def flag_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    observe = UpdateCheck.observe
    monkeypatch.setattr(UpdateCheck, "observe", lambda *a: replace(observe(*a), outlier=Outlier(0, "unusual", None)))


@pytest.fixture
def flags_come_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TimeShares, "choose", lambda _, waiting: max(waiting, key=lambda queue: queue.value))


def list_replayed(job: ScriptedJob) -> list[tuple[int, LeaseId]]:
    """Return the training round and the worker of each update that has passed its replay, in the order of the feed."""
    updates = [open_proof(proof).message for proof in job.messages(AuditMessage) if proof.signature]
    return [(update.cursor // 2 + 1, update.worker) for update in updates]


@pytest.mark.slow
@pytest.mark.usefixtures("flag_everything")
def test_a_flag_is_published_and_audited_after_the_record(start_job: StartJob) -> None:
    job = start_job(replicas=2, local_steps=2)
    job.train_round(lies={FIRST: NUDGE, SECOND: NUDGE})

    assert job.paid_steps() == 2
    assert (0, 1) in [message.flagged for message in job.messages(RoundMessage)]
    assert {finding.trigger for finding in job.findings} == {Trigger.EMA_CHECK}


@pytest.mark.usefixtures("flag_everything")
def test_flags_get_a_quarter_of_the_time_while_periods_are_due(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**EACH_ROUND | {"replicas": 4, "steps": 80})
    charge = Mock(wraps=TimeShares.charge)
    monkeypatch.setattr(TimeShares, "charge", lambda *args: charge(*args))
    hold_replays(job)
    job.train_round()
    for _ in range(8):  # Each replay takes a round of one second.
        job.clock.advance(1)
        job.train_round()
        finish_one_replay(job)

    queues = [call.args[1] for call in charge.call_args_list if call.args[2]]
    assert [queue is Queue.FLAG for queue in queues] == [True, False, False, False] * 2


@pytest.mark.usefixtures("keeps_first")
@pytest.mark.parametrize("false_round", [0, 1], ids=["the kept update", "the flag"])
def test_a_flag_can_fail_a_period_that_keeps_another_update_but_not_pass_it(
    start_job: StartJob, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, false_round: int
) -> None:
    job = start_job(**LOCAL)
    monkeypatch.setattr("verifier.audits.flags.secrets.choice", lambda flags: flags[0])
    job.train_round(lies={FIRST: NUDGE} if false_round == 0 else {})
    request.getfixturevalue("flag_everything")
    job.train_round(lies={FIRST: NUDGE} if false_round == 1 else {})

    assert read_pay(job) == (StepTotals(frozen=4) if false_round else StepTotals(held=4))
    assert list_replayed(job) == ([] if false_round else [(2, FIRST)])


@pytest.mark.usefixtures("keeps_first")
def test_a_failed_flag_is_not_forgotten_when_the_chain_does_not_answer(
    start_job: StartJob, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**LOCAL)
    monkeypatch.setattr("verifier.audits.flags.secrets.choice", lambda flags: flags[0])
    job.train_round()
    request.getfixturevalue("flag_everything")
    with monkeypatch.context() as outage:
        outage.setattr(PeriodStore, "fail", Mock(side_effect=ChainUnavailableError("no answer")))
        job.train_round(lies={FIRST: NUDGE})
    assert read_pay(job) == StepTotals(held=4)

    job.clock.advance(job.chain.network.contact_seconds)
    finish_replays(job)
    assert read_pay(job) == StepTotals(frozen=4)


def test_the_update_that_raised_the_loss_most_is_replayed_at_once(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**LOCAL)
    monkeypatch.setattr(
        "verifier.rounds.merge.merge_round", lambda *a, **k: replace(merge_round(*a, **k), left_out=(1, 0))
    )
    job.train_round(lies={FIRST: NUDGE, SECOND: NUDGE})

    assert [(finding.accused, finding.trigger) for finding in job.findings] == [(SECOND, Trigger.LEFT_OUT)]


@pytest.mark.usefixtures("flag_everything")
def test_a_running_flag_outlives_records_and_a_waiting_flag_lapses(start_job: StartJob) -> None:
    job = start_job(**LOCAL)
    hold_replays(job)
    for _ in range(3):
        job.train_round()
    assert job.paid_steps() == 6

    delete_workers_blobs(job)
    finish_replays(job)

    assert [number for number, _ in list_replayed(job)] == [1, 3]


def test_a_caught_cheat_does_not_shield_another_cheat() -> None:
    caught, other = updates = [Mock(workers=(worker,), digest=str(worker)) for worker in (FIRST, SECOND)]
    ema_results = {update.digest: Mock() for update in updates}

    flags = choose_flags(Mock(updates=updates, left_out=[caught]), ema_results, [FIRST])

    assert [(flag.update, flag.trigger) for flag in flags] == [(other, Trigger.EMA_CHECK)]


@pytest.mark.usefixtures("flag_everything", "keeps_first")
def test_a_record_without_work_lets_no_flag_lapse(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job = start_job(**LOCAL)
    choices = iter([1, 0])  # Only the second round's flag can find the lie.
    monkeypatch.setattr("verifier.audits.flags.secrets.choice", lambda flags: flags[next(choices)])
    hold_replays(job)
    job.train_round()
    job.train_round(lies={FIRST: NUDGE})
    job.chain.close_job(job.id)
    job.wait_for_record()
    assert job.records[-1].last
    assert not job.records[-1].work

    finish_replays(job)
    assert job.reported == [FIRST]


@pytest.mark.usefixtures("flag_everything", "keeps_first", "flags_come_last")
@pytest.mark.parametrize("is_false", [False, True])
def test_the_last_passes_wait_for_the_flags(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, is_false: bool
) -> None:
    job = start_job(**LOCAL | {"steps": 8})
    choices = iter([1, 0])
    monkeypatch.setattr("verifier.audits.flags.secrets.choice", lambda flags: flags[next(choices)])
    hold_replays(job)
    job.train_round()
    job.train_round(lies={FIRST: NUDGE} if is_false else {})
    for _ in range(3):  # The first round's flag, and the two open periods.
        finish_one_replay(job)
    assert len(list_replayed(job)) == 3
    assert not job.snapshot.job.is_settled

    finish_replays(job)
    assert job.snapshot.job.is_settled
    assert job.snapshot.job.payroll.false_updates == is_false


@pytest.mark.usefixtures("flag_everything", "keeps_first", "flags_come_last")
def test_a_failure_waits_for_no_flag_because_a_slash_could_settle_the_job_first(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**LOCAL | {"steps": 8})
    monkeypatch.setattr("verifier.audits.flags.secrets.choice", lambda flags: flags[-1])
    leases = replace_workers(job, [0, 1], job.add_participant())
    job.train_round()
    hold_replays(job)
    job.train_round(lies=dict.fromkeys(leases, NUDGE))
    finish_one_replay(job)

    assert job.verifier.replays.waiting
    assert job.snapshot.job.payroll.false_updates == 1
