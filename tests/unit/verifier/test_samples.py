"""One verifier releases a swarm's held pay only after a sample has passed, whatever fails meanwhile."""

from __future__ import annotations

import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from unittest.mock import DEFAULT, Mock

import pytest

from sentinel_market.engine.steps.merge import merge_round
from sentinel_market.node.policy import JobPolicy
from sentinel_market.node.session import find_samples_file
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import SettlementMessage, VoteMessage
from sentinel_market.protocol.settlement import MAX_SAMPLE_SECONDS, Outcome, StepTotals
from sentinel_market.utils.errors import ProcessFailedError
from testbed.in_memory import JOB
from testbed.scripted_job import FIRST, ROUNDS, StartJob, scale
from tests.unit.verifier.samples import (
    EACH_ROUND,
    LOCAL,
    NUDGE,
    PIPELINES,
    SECOND,
    THIRD,
    TWO_ROUNDS,
    delete_workers_blobs,
    finish_replays,
    hold_replays,
    passed,
    read_pay,
)
from tests.unit.worker.holder import make_availability
from verifier.audits import auditor
from verifier.jobs.table import JobTable
from verifier.steps.inbox import find_spool

pytestmark = pytest.mark.usefixtures("toy_model", "keeps_newest")

KINDS = pytest.mark.parametrize("kind", [TWO_ROUNDS, PIPELINES], ids=["local steps", "pipelines"])


@KINDS
def test_pay_is_held_until_one_update_of_its_closed_sample_has_passed(
    start_job: StartJob, kind: dict[str, int]
) -> None:
    job = start_job(**kind)
    steps = job.spec.training.local_steps
    job.train_round()
    assert read_pay(job) == StepTotals(held=steps)
    assert passed(job) == []  # An early proof would show which update is kept.

    hold_replays(job)
    job.train_round()
    assert read_pay(job) == StepTotals(held=2 * steps)

    finish_replays(job)
    assert [read_pay(job, lease) for lease in job.workers] == [StepTotals(released=2 * steps)] * len(job.workers)
    assert len(passed(job)) == len(job.workers)


@KINDS
def test_a_false_sample_freezes_all_its_pay_and_drops_its_worker(start_job: StartJob, kind: dict[str, int]) -> None:
    job = start_job(**kind)
    job.train_round(lies={FIRST: NUDGE})
    job.train_round()
    job.train_round()

    assert read_pay(job) == StepTotals(frozen=2 * job.spec.training.local_steps)
    assert job.reported == [FIRST]
    assert job.records[-1].faulty == (FIRST,)


def test_a_submitter_that_spoils_its_own_pipeline_gets_none_of_its_neighbours_pay(start_job: StartJob) -> None:
    job = start_job(**PIPELINES)
    job.train_round(lies={FIRST: ("activation", scale(1.1))})
    job.train_round()
    job.train_round()

    assert read_pay(job, SECOND) == StepTotals(burnt=2)
    assert read_pay(job, THIRD).released == 2
    assert job.dropped == {FIRST}


def test_only_the_first_false_stage_is_blamed(start_job: StartJob) -> None:
    job = start_job(**PIPELINES)
    job.train_round(lies={FIRST: NUDGE, SECOND: ("input_gradient", scale(1.1))})
    job.train_round()

    assert job.reported == [SECOND]


def test_a_wrong_audit_key_freezes_only_its_own_stages_pay(start_job: StartJob) -> None:
    job = start_job(**PIPELINES)
    wrong = {"audit_key": job.parties[0].account}
    job.train(
        change=lambda sent: sent.model_copy(update=wrong) if (sent.kind, sent.worker) == ("update", FIRST) else sent
    )
    job.train(replica=1)
    job.train_round()

    assert read_pay(job) == StepTotals(frozen=2)
    assert read_pay(job, SECOND) == StepTotals(released=2)


def test_a_vote_waits_for_the_samples_of_four_records_ago_and_nobody_is_blamed(start_job: StartJob) -> None:
    job = start_job(**EACH_ROUND, rounds=replace(ROUNDS, step_seconds=1))
    hold_replays(job)
    for _ in range(5):
        job.train_round()
    job.wait(130)
    assert job.paid_steps() == 8

    finish_replays(job)
    assert job.paid_steps() == 10
    assert job.dropped == set()


def test_new_accounts_hold_up_the_vote_before_their_samples_fill_the_disk(start_job: StartJob) -> None:
    job = start_job(**LOCAL)
    hold_replays(job)
    for _ in range(5):
        for lease in job.snapshot.job.holders:
            job.leave(lease)
            job.claim(lease.slot)
        job.train_round()
    assert job.snapshot.job.payroll.num_samples == 8

    finish_replays(job)
    assert job.snapshot.job.payroll.steps == StepTotals(held=12, released=8)


@pytest.mark.slow
def test_all_are_paid_in_full_when_a_twentieth_of_the_slots_change_their_account_in_each_round(
    start_job: StartJob,
) -> None:
    job = start_job(replicas=20, steps=400)
    for slot in range(20):
        job.leave(LeaseId(slot, 1))
        job.claim(slot)
        job.train_round()

    assert job.snapshot.job.payroll.steps == StepTotals(released=400)
    for lease in job.workers:
        assert read_pay(job, lease) == StepTotals(released=job.paid_steps(lease))


def test_a_closed_jobs_last_record_waits_for_no_sample(start_job: StartJob) -> None:
    job = start_job(**EACH_ROUND)
    hold_replays(job)
    for _ in range(4):
        job.train_round()
    job.chain.close_job(JOB)
    job.train_round()
    assert job.records[-1].last

    finish_replays(job)
    assert read_pay(job) == StepTotals(released=10)


@KINDS
def test_a_killed_verifier_reports_a_cheat_that_has_long_left(start_job: StartJob, kind: dict[str, int]) -> None:
    job = start_job(**kind)
    hold_replays(job)
    job.leave(FIRST)
    job.claim(0)
    job.train_round(lies={FIRST: NUDGE})
    job.train_round()
    job.train_round()
    delete_workers_blobs(job)

    job.restart_verifier()
    job.settle()
    job.train_round()
    job.train_round()

    assert [ruling.outcome for ruling in job.judge_reports()] == ["upheld"]
    assert [record.faulty for record in job.records[-2:]] == [(FIRST,), ()]


def test_a_verifier_that_is_killed_before_the_last_record_settles_from_its_own_disk(start_job: StartJob) -> None:
    job = start_job(**LOCAL | {"steps": 4})
    job.train_round(lies={FIRST: NUDGE}, settle=False)
    job.verifiers[0].poll(0)
    job.chain.append(job.messages(VoteMessage)[-1].record)
    job.verifiers[0].session.sync()
    job.verifiers[0].session.__exit__()
    job.storage.lose()

    verifier = job.restart_verifier()
    job.settle()

    assert job.snapshot.job.payroll.steps == StepTotals(released=2, frozen=2)
    assert not verifier.is_active
    assert not find_samples_file(job.parties[0], JOB).exists()


@pytest.mark.parametrize("lost", ["*.weights", "*.json", "?" * 64, "kept"])
def test_a_sample_whose_inputs_are_gone_holds_up_nothing_and_releases_nothing(start_job: StartJob, lost: str) -> None:
    job = start_job(**EACH_ROUND)
    hold_replays(job)
    job.train_round()
    for path in find_spool(job.verifiers[0].session).glob("*" if lost == "kept" else lost):
        path.write_text("{")
    if lost == "kept":
        find_samples_file(job.parties[0], JOB).write_text("{")
    job.restart_verifier()
    for _ in range(5):
        job.train_round()

    assert read_pay(job) == StepTotals(held=2, released=10)
    assert job.findings == []
    assert job.messages(SettlementMessage)[0].settlement.outcome is Outcome.PENDING


def test_weights_with_a_damaged_header_are_reported_in_a_sentence(start_job: StartJob) -> None:
    job = start_job(**TWO_ROUNDS)
    job.train_round()
    [path] = find_spool(job.verifiers[0].session).glob("*.weights")
    path.write_bytes(path.read_bytes().replace(b'"0"', b'"1"', 1))
    job.train_round()

    assert job.messages(SettlementMessage)[0].reason == "the file with its weights is damaged"


def test_a_later_update_does_not_vouch_for_the_updates_of_a_lost_disk(start_job: StartJob) -> None:
    job = start_job(**TWO_ROUNDS)
    job.train_round(lies={FIRST: NUDGE})
    shutil.rmtree(job.parties[0].directory / JOB)
    job.restart_verifier()
    job.train_round()

    assert read_pay(job) == StepTotals(held=4)


def test_the_disk_keeps_only_the_drawn_updates_until_they_are_settled(start_job: StartJob) -> None:
    job = start_job(replicas=2, steps=80, samples_per_record=2)
    spool = find_spool(job.verifiers[0].session)
    for _ in range(6):
        job.train_round()

    assert len(list(spool.glob("*.weights"))) == 1
    assert len(list(spool.glob("*.json"))) == 2


@pytest.mark.parametrize("function", ["read_stored_step", "find_false_claim"])
def test_a_sample_that_causes_an_unexpected_error_does_not_hold_up_the_next(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, function: str
) -> None:
    job = start_job(**EACH_ROUND)
    fails_once = Mock(wraps=getattr(auditor, function), side_effect=[KeyError("poison"), DEFAULT])
    monkeypatch.setattr(auditor, function, fails_once)
    job.train_round()

    assert read_pay(job) == StepTotals(held=2)
    assert read_pay(job, SECOND) == StepTotals(released=2)


def test_a_sample_that_keeps_crashing_the_process_ends_no_job(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**EACH_ROUND)
    replay = auditor.find_false_claim
    crash = Mock(side_effect=ProcessFailedError("it has crashed"))
    monkeypatch.setattr(
        auditor, "find_false_claim", lambda *a, **k: (crash if k["worker"] == FIRST else replay)(*a, **k)
    )
    monkeypatch.setattr("verifier.jobs.loop.require_working_devices", Mock())
    job.train_round()
    job.wait(3)

    assert job.snapshot.job.payroll.steps == StepTotals(held=2, released=2)
    assert not job.records[-1].last


def test_samples_that_keep_crashing_the_process_do_not_cost_the_later_ones_their_pay(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(replicas=3, steps=3)
    replay = auditor.find_false_claim
    crash = Mock(side_effect=ProcessFailedError("it has crashed"))
    monkeypatch.setattr(
        auditor, "find_false_claim", lambda *a, **k: (replay if k["worker"] == THIRD else crash)(*a, **k)
    )
    monkeypatch.setattr("verifier.jobs.loop.require_working_devices", Mock())
    job.train_round()
    job.wait(6)

    assert job.snapshot.job.payroll.steps == StepTotals(held=2, released=1)
    assert not job.verifiers[0].is_active


def test_a_swarm_that_is_refused_after_an_error_is_loaded_again_to_settle(start_job: StartJob) -> None:
    job = start_job(**LOCAL)
    job.train_round()
    with closing(JobTable(job.parties[0], JobPolicy(), make_availability(job.parties[0]))) as table:
        table.refresh(job.chain.confirmed_block())
        entry = table._entries[JOB]
        job.chain.close_job(JOB)
        for _ in range(2):
            table._start_task(entry, "verify", Mock(side_effect=KeyError("poison")))
            table._end_task(entry, entry.outcome)
            table.refresh(job.chain.confirmed_block())
            assert not entry.is_ready(job.clock.now())

            job.clock.advance(30 * 86_400)
            table.refresh(job.chain.confirmed_block())
            assert entry.is_ready(job.clock.now())
            assert entry.needs_model
            assert table.job_ids == {JOB}


def test_a_record_is_due_for_samples_that_are_three_days_old(start_job: StartJob) -> None:
    job = start_job(**PIPELINES)
    for slot in (1, 3):  # No pipeline is complete after this round.
        job.leave(LeaseId(slot, 1))
    job.train_round()
    job.wait(40)
    assert not job.verifiers[0].is_active

    job.clock.advance(MAX_SAMPLE_SECONDS)
    job.restart_verifier()
    job.settle()

    assert job.snapshot.job.payroll.steps == StepTotals(released=4)
    assert not job.records[-1].last


def test_a_job_without_workers_is_not_left_with_a_closed_sample(start_job: StartJob) -> None:
    job = start_job(**EACH_ROUND)
    hold_replays(job)
    job.leave(FIRST)
    job.leave(SECOND)
    job.train_round(lies={FIRST: NUDGE})
    job.wait(100)
    finish_replays(job)

    assert read_pay(job, SECOND) == StepTotals(released=2)
    assert job.chain.get_lease(JOB, FIRST).burnt


@pytest.mark.slow
def test_a_replay_in_its_thread_is_set_aside_for_a_merge_and_still_passes(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**EACH_ROUND)
    hold_replays(job)
    job.train_round()
    job.train_round(settle=False)
    verifier, has_begun = job.verifiers[0], threading.Event()
    stage, device = verifier.stages[0], verifier.context.checker.device
    pause = stage.pause_local_steps

    def pause_when_the_loop_waits() -> None:
        if not has_begun.is_set():
            has_begun.set()
            while not device._next_turn.locked() and job.paid_steps() == 2:
                time.sleep(0.01)
        pause()

    monkeypatch.setattr(stage, "pause_local_steps", pause_when_the_loop_waits)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(verifier.replays.run)
        assert has_begun.wait(60)
        job.settle()
    finish_replays(job)

    assert job.paid_steps() == 4
    assert len(passed(job)) == 4


def test_a_replay_starts_over_when_the_process_crashes_in_a_merge(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**EACH_ROUND)
    hold_replays(job)
    job.train_round()
    interrupted = job.verifiers[0].loop._state.auditor._replay
    monkeypatch.setattr("verifier.jobs.loop.require_working_devices", Mock())
    crashes_once = Mock(wraps=merge_round, side_effect=[ProcessFailedError("it has crashed"), DEFAULT])
    monkeypatch.setattr("verifier.rounds.swarm.merge_round", crashes_once)

    job.train_round()
    finish_replays(job)

    assert interrupted.cancelled.is_set()
    assert len(passed(job)) == 4


@pytest.mark.slow
def test_a_slashed_worker_is_dropped_without_a_finding_in_the_feed(start_job: StartJob) -> None:
    job = start_job(**LOCAL)
    job.chain.jobs[JOB].leases[FIRST] = replace(job.chain.get_lease(JOB, FIRST), slashed=True)
    job.train_round()
    job.train_round()

    assert [record.faulty for record in job.records[-2:]] == [(FIRST,), ()]
    assert job.paid_steps() == 0
