"""The jobs that a worker takes, the reasons that it gives for skipping one, and its reaction to a drop."""

import threading
from contextlib import nullcontext
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.node.job.presence import send_status
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.causes import SENTENCES, Cause, Trigger
from sentinel_market.protocol.costs.rates import hourly_price
from sentinel_market.protocol.market import GAP, LeaseId, Work
from sentinel_market.protocol.messages import Finding, RoundMessage
from sentinel_market.utils.errors import (
    ChainUnavailableError,
    ConfigError,
    JobLossError,
    JobUnavailableError,
    ProcessFailedError,
    TransactionRejectedError,
)
from sentinel_market.verification.evidence import encode_evidence
from sentinel_market.verification.qualifying import compute_qualifying_claim
from sentinel_market.verification.strikes import Outlier, StrikeCheck
from testbed.in_memory import CONTACT_SECONDS, JOB, MIN_HOLD_SECONDS, ManualClock, MemoryChain
from testbed.machines import MACHINES
from testbed.models import chats, cpu_class, make_job_spec
from testbed.scripted_job import (
    FIRST,
    PRICE,
    ROUNDS,
    SMALL_LIE,
    LocalStage,
    ScriptedJob,
    StartJob,
    SteppedSession,
)
from tests.unit.verifier import test_pipelines
from tests.unit.worker.holder import append_record, make_availability
from tests.unit.worker.test_round import finish_round, run_before
from worker.job_selection import MAX_LOSSES
from worker.lease import LeaseManager
from worker.pay_tracker import JobNotWorthwhileError
from worker.round import JobMember, RoundEndedError
from worker.service import Worker, WorkerOptions
from worker.trainer import StageTrainer, require_paying_step

CPU = MACHINES["cpu"].model_copy(update={"classes": (cpu_class(),)})


def make_worker(participant: Participant, **policy: Any) -> Worker:
    parts = {"heartbeat": Mock(), "availability": make_availability(participant), "open_jobs": Mock()}
    options = WorkerOptions(policy=JobPolicy(**{"machine": CPU} | policy))
    return Worker(participant, options, StageTrainer, **parts, abandoning=threading.Event())


def offer(job: ScriptedJob, **terms: Any) -> None:
    job.chain.terms = replace(job.chain.terms, **{"deposit": 1} | terms)
    if not job.records:
        job.accept()
    send_status(job.party, JOB, "verifier", "accepted")


def read_reason(job: ScriptedJob, participant: Participant) -> str | None:
    entry = job.storage.statuses.get(participant.key.address)
    return entry and entry[0].reason


@pytest.mark.parametrize(
    ("terms", "policy", "reason"),
    [
        ({}, {"max_stake": 100 * PRICE - 1}, "above --max-stake"),
        ({}, {"machine": CPU.model_copy(update={"uplink": 10})}, "too slow to upload an update"),
        ({}, {"machine": CPU.model_copy(update={"classes": (replace(cpu_class(), id=JOB),)})}, "compute class"),
        ({"deposit": 100 * PRICE}, {}, "deposit"),
        ({"stake": 100 * PRICE + 1}, {}, "this worker lacks"),
        ({"allowed_workers": ("0x" + "9" * 40,)}, {}, None),
    ],
)
def test_a_worker_tells_the_submitter_why_it_skips_a_job(
    post_job: StartJob, terms: Any, policy: Any, reason: Any
) -> None:
    job = post_job()
    participant = job.add_participant()
    offer(job, **terms)

    assert make_worker(participant, **policy)._search.find_candidates([JOB]) == []
    assert reason in read_reason(job, participant) if reason else read_reason(job, participant) is None


def test_a_banned_worker_gives_its_ban_as_the_reason(post_job: StartJob) -> None:
    job = post_job()
    participant = job.add_participant()
    offer(job)
    job.chain.books.banned_at[participant.account] = job.chain.head_time()

    assert make_worker(participant)._search.find_candidates([JOB]) == []
    assert "is banned" in read_reason(job, participant)


def test_a_worker_takes_only_an_accepted_open_job_whose_verifier_is_in_contact(post_job: StartJob) -> None:
    job = post_job()
    participant = job.add_participant()
    worker = make_worker(participant, max_stake=job.chain.terms.stake)
    assert not worker._search.find_candidates([JOB])

    offer(job, allowed_workers=(participant.account,))
    job.clock.advance(CONTACT_SECONDS)
    (candidate,) = worker._search.find_candidates([JOB])
    assert candidate.opening.hourly_pay == hourly_price(job.spec.usual_update_steps * PRICE, ROUNDS.seconds)
    job.clock.advance(1)
    assert not worker._search.find_candidates([JOB])
    assert "verifier is out of contact" in read_reason(job, participant)

    job.clock.advance(CONTACT_SECONDS)
    offer(job)
    job.chain.close_job(JOB)
    assert not worker._search.find_candidates([JOB])


@pytest.mark.slow
@pytest.mark.parametrize("is_qualifying", [True, False])
def test_a_worker_never_returns_after_a_refused_step(
    post_job: StartJob, caplog: pytest.LogCaptureFixture, is_qualifying: bool
) -> None:
    job = post_job(audit="all")
    job.accept()
    job.qualify(job.claim(qualifies=False), SMALL_LIE[0] if is_qualifying else None)
    job.restart_verifier()
    job.settle()
    if not is_qualifying:
        job.train(lies=SMALL_LIE)

    reason = SENTENCES[Cause.QUALIFYING_STEP] if is_qualifying else "its update failed the audit"
    with pytest.raises(ConfigError, match=f"dropped, because {reason}"):
        make_worker(job.workers[FIRST])._history.explain_end(
            job.snapshot.job, job.chain.get_lease(JOB, FIRST), "Run doctor."
        )
    assert ("Run doctor." in caplog.messages) == is_qualifying


@pytest.mark.slow
@pytest.mark.parametrize("is_undone", [False, True])
def test_a_drop_that_cannot_be_read_is_explained_later_unless_the_chain_has_undone_the_claim(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_undone: bool
) -> None:
    job = start_job()
    worker = make_worker(job.workers[FIRST])
    worker._search.open_jobs.job_ids.return_value = []

    def lose_slot(*_: object) -> str:
        job.wait_for_record()
        outage.setattr(job.chain, "get_lease", Mock(side_effect=ChainUnavailableError("the node is down")))
        return ""

    monkeypatch.setattr(worker, "_work_and_leave", lose_slot)
    with monkeypatch.context() as outage:
        worker.resume_slots()
        with pytest.raises(ChainUnavailableError):  # It claims no other slot before it has read the drop.
            worker.serve_best_job()
    if is_undone:
        monkeypatch.setattr(job.chain, "list_held_leases", Mock(return_value=[]))
        monkeypatch.setattr(job.chain, "get_lease", Mock(side_effect=TransactionRejectedError("UnknownLease", "")))
        with pytest.raises(TransactionRejectedError):
            worker.resume_slots()

    assert not worker.resume_slots()
    assert not worker.resume_slots()
    assert caplog.text.count("this worker was dropped") == (not is_undone)


@pytest.mark.slow
def test_a_worker_returns_after_a_drop_until_it_has_lost_too_many_deposits(
    start_job: StartJob, caplog: pytest.LogCaptureFixture
) -> None:
    job = start_job(rounds=replace(ROUNDS, seconds=CONTACT_SECONDS))
    job.chain.terms = replace(job.chain.terms, deposit=2 * PRICE)
    participant, lease = job.workers[FIRST], FIRST
    worker = make_worker(participant)
    worker._history.explain_end(job.snapshot.job, job.chain.get_lease(JOB, lease), "")  # It was not dropped.
    finding = Finding(accused=FIRST, replica=0, cursor=0, trigger=Trigger.RULE, details="", reason="")
    forged = RoundMessage(job=JOB, record=replace(job.records[0], cursors=(99,)), findings=(finding,))
    job.post(job.add_participant(), forged)  # A stranger's finding counts for nothing.

    def drop_and_explain(steps: int) -> None:
        nonlocal lease
        if steps:
            job.train(steps)
        job.worker_states.clear()
        while lease not in job.dropped:
            assert job.wait_for_record()
        worker._history.explain_end(job.snapshot.job, job.chain.get_lease(JOB, lease), "")
        lease = job.claim(0, participant)
        while not job.snapshot.plan.replicas:
            assert job.wait_for_record()

    for _ in range(MAX_LOSSES):
        drop_and_explain(1)
    assert SENTENCES[Cause.LOST_CONTACT] in caplog.text
    assert "keeps its deposit" in caplog.text
    assert "burnt" not in caplog.text
    for _ in range(MAX_LOSSES - 1):
        drop_and_explain(0)
    with pytest.raises(JobLossError, match=f"{MAX_LOSSES} times"):
        drop_and_explain(0)

    lease = job.claim(0, participant)
    job.wait_for_record()
    drop_and_explain(1)  # A paid lease is not held against the job, whatever came before.


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1, -100])
def test_a_struck_worker_returns_only_after_its_replay_has_passed(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, factor: int
) -> None:
    job = start_job(**test_pipelines.JOB)
    worker = make_worker(job.workers[FIRST], machine=None)
    with monkeypatch.context() as patch:
        patch.setattr(StrikeCheck, "observe", lambda *_: Outlier(0, "an outlier", None))
        patch.setattr("verifier.audits.auditor.Auditor._choose_audit", lambda *_: None)
        pipeline = test_pipelines.begin(job, lies={0: ("activation", lambda tensor: factor * tensor)})
        pipeline.step()
        job.settle()
        pipeline.deliver()
        job.settle()
        worker._history.explain_end(job.snapshot.job, job.chain.get_lease(JOB, FIRST), "")
        offer(job)
        assert not worker._search.find_candidates([JOB])
        assert "no replay has cleared it" in read_reason(job, job.workers[FIRST])

    job.clock.advance(CONTACT_SECONDS)
    job.settle()
    offer(job)
    assert bool(worker._search.find_candidates([JOB])) == (factor == 1)


@pytest.mark.parametrize("unfit", [{"roster": ()}, {"roster": (LeaseId(0, 9),)}, {"cursor": 2**32 - 1}])
def test_a_restarted_worker_leaves_a_job_whose_record_is_unfit_and_does_not_return(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, unfit: Any
) -> None:
    job = start_job()
    participant = job.workers[FIRST]
    worker = make_worker(participant)
    monkeypatch.setattr(worker, "_prepare_trainer", Mock())
    append_record(job, **{"cursor": 0} | unfit)
    job.clock.advance(MIN_HOLD_SECONDS)
    worker.resume_slots()

    offer(job)
    assert not job.chain.get_job().holders
    assert not worker._search.find_candidates([JOB])
    assert "record" in read_reason(job, participant)


@pytest.mark.parametrize(("paid", "returns"), [(1, False), (8, True)])
def test_a_worker_stays_away_from_a_job_that_pays_few_of_its_steps_and_drops_it(
    post_job: StartJob, monkeypatch: pytest.MonkeyPatch, paid: int, returns: bool
) -> None:
    job = post_job()
    participant = job.add_participant()
    worker = make_worker(participant, private_submitters=("*",))
    worker._search.open_jobs.job_ids.return_value = [JOB]
    offer(job)

    def train(member: JobMember, _snapshot: object) -> None:
        context = member._context
        lease, cursor = context.lease_manager.lease.id, job.chain.get_job().recorded_steps
        context.pay_tracker.add_update(JOB, num_steps=16, seconds=16.0)
        work = (Work(**vars(lease), steps=paid, newest_update=JOB),)
        record = replace(job.records[-1], parent=job.chain.get_job().newest_record, cursors=(cursor + paid,))
        job.chain.append(replace(record, work=work, roster=(GAP,), dropped=(lease,)))
        context.session.sync()
        raise RoundEndedError

    def claim_slot(*args: Any) -> LeaseId:
        lease = MemoryChain.claim_slot(job.chain, *args)
        append_record(job, job.chain.get_job().recorded_steps, roster=(lease,))
        job.storage.blobs[job.spec.data.digest] = job.corpus.to_bytes()
        return lease

    job.chain.claim_slot = claim_slot
    monkeypatch.setattr(worker, "_prepare_trainer", Mock(return_value=Mock(stage=0)))
    monkeypatch.setattr("worker.service.require_paying_step", Mock())
    monkeypatch.setattr("worker.round.JobMember.train_round", train)
    monkeypatch.setattr(SteppedSession, "__enter__", lambda session: session)
    monkeypatch.setattr("worker.service.JobSession", SteppedSession)

    assert [worker.serve_best_job() for _ in range(MAX_LOSSES + 1)] == [True] * MAX_LOSSES + [returns]
    assert returns or "unpaid" in read_reason(job, participant)


class ReturningWorker:
    """A worker whose stage is in this process, and whose leases end as soon as they begin.

    Attributes:
        step_seconds: The time that its next steps take.
        reason: Its reason for leaving a slot, if it has one.
    """

    def __init__(self, job: ScriptedJob, participant: Participant, **policy: Any) -> None:
        self.step_seconds = 0.0
        self.reason: Exception | None = None
        self.worker = worker = make_worker(participant, **policy)
        self._job = job
        stage = job.build_stages()[0]
        run_before(stage, "step_locally", lambda: job.clock.advance(self.step_seconds))
        worker._search.open_jobs.job_ids.return_value = [JOB]
        worker._prepare_trainer = Mock(return_value=stage)
        worker._work_and_leave = self._leave
        job.chain.deployment.min_hold_period = 0
        job.chain.terms = replace(job.chain.terms, deposit=1)

    def _leave(self, lease_manager: LeaseManager, _presence: object) -> str:
        lease_manager.reason = self.reason
        lease_manager.try_to_leave()
        return ""

    def claims_after(self, seconds: int) -> bool:
        self._job.clock.advance(seconds)
        offer(self._job)
        return self.worker.serve_best_job()


def drop_as_laggard(job: ScriptedJob) -> ReturningWorker:
    """Let the first worker miss rounds until it is dropped, and then find that out."""
    returning = ReturningWorker(job, job.workers[FIRST])
    lease = job.chain.get_lease(JOB, FIRST)
    job.train_round()
    while FIRST not in job.dropped:
        finish_round(job)
    returning.worker._work_and_leave, leave = Mock(return_value=""), returning.worker._work_and_leave
    with returning.worker._search.skipping_on_error(job.snapshot.job):
        returning.worker._hold_slot(job.snapshot.job, lease)
    returning.worker._work_and_leave = leave
    return returning


def test_a_worker_that_has_slept_through_some_rounds_claims_again_after_a_minute(start_job: StartJob) -> None:
    returning = drop_as_laggard(start_job(replicas=2, rounds=replace(ROUNDS, seconds=1)))

    assert not returning.claims_after(59)
    assert returning.claims_after(1)


def test_a_worker_that_is_still_slow_times_a_step_and_waits_longer(start_job: StartJob) -> None:
    job = start_job(replicas=2, rounds=replace(ROUNDS, seconds=1))
    returning = drop_as_laggard(job)
    returning.step_seconds = 3
    assert not returning.claims_after(60)
    assert "a step takes this machine 3.00 s" in read_reason(job, job.workers[FIRST])

    returning.step_seconds = 1
    assert not returning.claims_after(119)
    assert returning.claims_after(1)


def test_a_worker_returns_to_a_job_that_has_stalled_but_soon_stays_away_for_hours(post_job: StartJob) -> None:
    job = post_job()
    returning = ReturningWorker(job, job.add_participant())
    returning.reason = JobNotWorthwhileError("it has stood still")

    assert all(returning.claims_after(seconds) for seconds in (0, 60, 120))
    assert not returning.claims_after(3599)
    assert returning.claims_after(1)


def test_a_worker_tries_a_job_again_whose_process_has_failed(
    post_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = post_job()
    returning = ReturningWorker(job, job.add_participant())
    monkeypatch.setattr("worker.service.require_working_devices", Mock())
    returning.worker._prepare_trainer.side_effect = ProcessFailedError("its process has run out of memory")
    assert not returning.claims_after(0)

    returning.worker._prepare_trainer.side_effect = None
    assert not returning.claims_after(299)
    assert returning.claims_after(1)


@pytest.mark.parametrize(("round_seconds", "limit"), [(900, 100), (100, 20)], ids=["timeout", "laggard"])
def test_a_step_is_timed_against_the_limits_of_its_job(post_job: StartJob, round_seconds: int, limit: int) -> None:
    job = post_job(rounds=replace(ROUNDS, steps=50, seconds=round_seconds), batch_size=4, local_steps=100, steps=1000)
    (stage,) = job.build_stages()
    run_before(stage, "run_microbatches", lambda: job.clock.advance(seconds / 2))  # A step has two microbatches.

    seconds = limit
    require_paying_step(stage, job.spec, JobPolicy(), job.clock, price=PRICE)
    seconds = limit + 1
    with pytest.raises(JobUnavailableError, match="the job allows"):
        require_paying_step(stage, job.spec, JobPolicy(), job.clock, price=PRICE)


@pytest.mark.parametrize("microbatch_size", [3, 64])
def test_a_step_is_timed_for_its_own_rows(post_job: StartJob, microbatch_size: int) -> None:
    job = post_job(batch_size=4, microbatch_size=microbatch_size)
    (stage,) = job.build_stages()

    def take_time(microbatches: Any, *_: Any) -> list[Any]:
        job.clock.advance(len(microbatches[0].tokens) * job.spec.rounds.step_seconds / 5)
        return []

    stage.run_microbatches, stage.step_locally = take_time, Mock()
    require_paying_step(stage, job.spec, JobPolicy(), job.clock, price=PRICE)


@pytest.mark.parametrize(("microbatch_seconds", "num_timed"), [(1, 1), (60, 1 + 2)])
def test_a_large_step_is_timed_only_until_the_answer_is_clear_and_without_its_warm_up(
    post_job: StartJob, microbatch_seconds: int, num_timed: int
) -> None:
    job = post_job(batch_size=32, microbatch_size=1)
    (stage,) = job.build_stages()
    durations = iter([1000] + num_timed * [microbatch_seconds])
    run_before(stage, "run_microbatches", lambda: job.clock.advance(next(durations)))

    with pytest.raises(JobUnavailableError, match="1,920") if microbatch_seconds > 1 else nullcontext():
        require_paying_step(stage, job.spec, JobPolicy(), job.clock, price=PRICE)
    assert not list(durations)


def test_each_kind_of_stage_can_time_a_step_which_changes_no_later_step(lora: ModelSection) -> None:
    spec = make_job_spec(lora, batch_size=16, microbatch_size=8, stages=2, local_steps=2)
    corpus = chats()
    for index in range(spec.parallelism.stages):
        timed, fresh = LocalStage(spec, index), LocalStage(spec, index)
        require_paying_step(timed, spec, JobPolicy(), ManualClock(), price=PRICE)
        claims = [compute_qualifying_claim(stage, spec, corpus) for stage in (timed, fresh)]
        assert encode_evidence(claims[0]) == encode_evidence(claims[1])
