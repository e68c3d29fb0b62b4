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
from tests.unit.verification.test_periods import make_update
from tests.unit.verifier.pay import (
    EACH_ROUND,
    LOCAL,
    NUDGE,
    SECOND,
    TWO_ROUNDS,
    delete_workers_blobs,
    finish_one_replay,
    finish_replays,
    hold_replays,
    read_pay,
    replace_workers,
    train_rounds,
)
from verifier.audits.flags import FlagQueue
from verifier.audits.period_store import PeriodStore
from verifier.audits.replays import Audit

pytestmark = pytest.mark.usefixtures("toy_model")


@pytest.fixture
def flag_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    observe = UpdateCheck.observe
    monkeypatch.setattr(UpdateCheck, "observe", lambda *a: replace(observe(*a), outlier=Outlier(0, "unusual", None)))


@pytest.fixture
def flag_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """Flags all updates of `FIRST`, and no others."""
    observe = UpdateCheck.observe

    def flag(check, stage, worker, *args):
        outlier = Outlier(0, "unusual", None) if worker == FIRST else None
        return replace(observe(check, stage, worker, *args), outlier=outlier)

    monkeypatch.setattr(UpdateCheck, "observe", flag)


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
    start_job: StartJob, request: pytest.FixtureRequest, false_round: int
) -> None:
    job = start_job(**LOCAL)
    job.train_round(lies={FIRST: NUDGE} if false_round == 0 else {})
    request.getfixturevalue("flag_first")
    job.train_round(lies={FIRST: NUDGE} if false_round == 1 else {})

    assert read_pay(job) == (StepTotals(frozen=4) if false_round else StepTotals(held=4))
    assert list_replayed(job) == ([] if false_round else [(2, FIRST)])


@pytest.mark.usefixtures("keeps_first")
def test_a_failed_flag_is_not_forgotten_when_the_chain_does_not_answer(
    start_job: StartJob, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**LOCAL)
    job.train_round()
    request.getfixturevalue("flag_first")
    with monkeypatch.context() as outage:
        outage.setattr(PeriodStore, "fail", Mock(side_effect=ChainUnavailableError("no answer")))
        job.train_round(lies={FIRST: NUDGE})
    assert read_pay(job) == StepTotals(held=4)

    num_replays = job.verifier.replays.num_submitted
    job.clock.advance(job.chain.network.contact_seconds)
    finish_replays(job)
    assert job.verifier.replays.num_submitted == num_replays
    assert read_pay(job) == StepTotals(frozen=4)


def test_all_left_out_updates_are_replayed_and_the_most_harmful_first(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**LOCAL)
    monkeypatch.setattr(
        "verifier.rounds.merge.merge_round", lambda *a, **k: replace(merge_round(*a, **k), left_out=(1, 0))
    )
    job.train_round(lies={FIRST: NUDGE, SECOND: NUDGE})

    assert [(finding.accused, finding.trigger) for finding in job.findings] == [
        (SECOND, Trigger.LEFT_OUT),
        (FIRST, Trigger.LEFT_OUT),
    ]


@pytest.mark.usefixtures("flag_everything")
@pytest.mark.parametrize("restarts", [False, True])
def test_flags_outlive_records_and_restarts(start_job: StartJob, restarts: bool) -> None:
    job = start_job(**LOCAL)
    hold_replays(job)
    for _ in range(3):
        job.train_round()
    assert job.paid_steps() == 6

    delete_workers_blobs(job)
    if restarts:
        job.restart_verifier()
    finish_replays(job)

    assert [number for number, _ in list_replayed(job)] == [1, 1, 2, 2, 3, 3]


@pytest.mark.usefixtures("keeps_first")
def test_no_flagged_update_of_a_round_is_paid_without_its_replay(start_job, request) -> None:
    job = start_job(**TWO_ROUNDS)
    job.train_round()
    request.getfixturevalue("flag_everything")
    job.train_round(lies={FIRST: NUDGE, SECOND: NUDGE})

    assert set(job.reported) == {FIRST, SECOND}
    assert read_pay(job, FIRST) == read_pay(job, SECOND) == StepTotals(frozen=4)


@pytest.mark.usefixtures("keeps_first", "flags_come_last")
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("is_false", [False, True])
def test_only_the_passes_of_a_flags_accounts_wait_for_it(start_job, request, is_false, restarts) -> None:
    job = start_job(**TWO_ROUNDS)
    job.train_round()
    request.getfixturevalue("flag_first")
    hold_replays(job)
    job.train_round(lies={FIRST: NUDGE} if is_false else {})
    for _ in range(2):
        finish_one_replay(job)
    assert (read_pay(job, FIRST), read_pay(job, SECOND)) == (StepTotals(held=4), StepTotals(released=4))
    assert len(job.verifier.loop._state.auditor.list_kept_updates()) == 1  # The pass needs its inputs no more.

    if restarts:
        job.restart_verifier()
    finish_replays(job)
    assert read_pay(job) == (StepTotals(frozen=4) if is_false else StepTotals(released=4))


@pytest.mark.usefixtures("keeps_first", "flags_come_last")
def test_a_pass_waits_for_no_flag_that_follows_it(start_job, request) -> None:
    job = start_job(**TWO_ROUNDS)
    job.train_round()
    request.getfixturevalue("flag_first")
    hold_replays(job)
    job.train_round()
    for _ in range(2):
        finish_one_replay(job)
    job.train_round()
    finish_one_replay(job)

    assert job.verifier.replays.waiting
    assert read_pay(job) == StepTotals(released=4, held=2)


@pytest.mark.usefixtures("flag_first")
def test_a_flagged_account_is_not_turned_away(start_job) -> None:
    job = start_job(**LOCAL)
    hold_replays(job)
    job.train_round()
    (lease,) = replace_workers(job, [0], job.workers[FIRST])
    job.train_round()

    assert job.snapshot.plan.find_replica(lease)


@pytest.mark.usefixtures("keeps_first")
def test_in_a_full_queue_the_account_with_the_most_flags_loses_its_oldest(start_job, request, monkeypatch) -> None:
    monkeypatch.setattr("verifier.audits.period_store.SPARE_FLAGS", 1)
    job = start_job(**LOCAL | {"steps": 20})
    request.getfixturevalue("flag_first")
    hold_replays(job)
    job.train_round()  # This flag's replay has begun, so it takes no room.
    with monkeypatch.context() as patch:
        patch.setattr("verifier.rounds.merge.merge_round", lambda *a, **k: replace(merge_round(*a, **k), left_out=(1,)))
        job.train_round()
    train_rounds(job, 3)
    assert job.records[-1].last
    assert [message.lost_flags for message in job.messages(RoundMessage) if message.record.work] == [0, 0, 0, 1, 2]

    finish_replays(job)
    # The draw has kept the first account's second update, so only its third is never replayed.
    assert set(list_replayed(job)) == {(1, FIRST), (1, SECOND), (2, FIRST), (2, SECOND), (4, FIRST), (5, FIRST)}


def test_a_round_that_is_checked_again_loses_no_flag_twice() -> None:
    flags = [Audit(make_update("a", record=3).model_copy(update={"digest": name}), Trigger.EMA_CHECK) for name in "xyz"]
    queue = FlagQueue().add(flags, limit=2, running=[])

    assert queue.num_lost == 1
    assert queue.add(flags, limit=2, running=[]) == queue
    assert queue.add_records({"z": flags[2].update}, earlier_rounds=2).waiting == (flags[2],)


@pytest.mark.usefixtures("flag_first")
def test_a_caught_cheats_other_flags_take_no_time(start_job) -> None:
    job = start_job(**LOCAL)
    hold_replays(job)
    for _ in range(3):
        job.train_round(lies={FIRST: NUDGE})
    finish_one_replay(job)

    assert job.reported == [FIRST]
    assert not job.verifier.replays.waiting


@pytest.mark.usefixtures("flag_everything", "keeps_first")
def test_a_record_without_work_lets_no_flag_lapse(start_job: StartJob) -> None:
    job = start_job(**LOCAL)
    hold_replays(job)
    job.train_round()
    job.train_round(lies={FIRST: NUDGE})
    job.chain.close_job(job.id)
    job.wait_for_record()
    assert job.records[-1].last
    assert not job.records[-1].work

    finish_replays(job)
    assert job.reported == [FIRST]


@pytest.mark.usefixtures("keeps_first", "flags_come_last")
@pytest.mark.parametrize("is_false", [False, True])
def test_the_last_passes_wait_for_the_flags(
    start_job: StartJob, request: pytest.FixtureRequest, is_false: bool
) -> None:
    job = start_job(**LOCAL | {"steps": 8})
    hold_replays(job)
    job.train_round()
    request.getfixturevalue("flag_first")
    job.train_round(lies={FIRST: NUDGE} if is_false else {})
    for _ in range(2):  # The two open periods.
        finish_one_replay(job)
    assert len(list_replayed(job)) == 2
    assert not job.snapshot.job.is_settled

    finish_replays(job)
    assert job.snapshot.job.is_settled
    assert job.snapshot.job.payroll.false_updates == is_false


@pytest.mark.usefixtures("flag_everything", "keeps_first", "flags_come_last")
def test_a_failure_waits_for_no_flag_because_a_slash_could_settle_the_job_first(start_job: StartJob) -> None:
    job = start_job(**LOCAL | {"steps": 8})
    leases = replace_workers(job, [0, 1], job.add_participant())
    job.train_round()
    hold_replays(job)
    job.train_round(lies=dict.fromkeys(leases, NUDGE))
    finish_one_replay(job)

    assert job.verifier.replays.waiting
    assert job.snapshot.job.payroll.false_updates == 1
