"""A job whose workers take two classes: the class of a lease, lies about it, and claims that would slow a replay."""

from dataclasses import replace
from typing import Any

import pytest

from sentinel_market.engine.compute.classes import portable_class
from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.process.job_process import max_pass_seconds
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.listing import ANY_SUBMITTER
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import (
    DivergedMessage,
    EvidenceIndex,
    QualifyingStepMessage,
    ReportMessage,
    StepEvidence,
)
from sentinel_market.utils.errors import ConfigError, SpecError
from testbed.honest import train_on_records
from testbed.in_memory import JOB
from testbed.machines import MACHINES
from testbed.models import cpu_class
from testbed.scripted_job import FIRST, ROUNDS, ScriptedJob, StartJob, overflow, scale
from tests.unit.verifier.test_judging import Bench, outcomes, post_report
from tests.unit.worker.test_service import make_worker
from verifier.court.judging import Judge

pytestmark = pytest.mark.usefixtures("toy_model", "replay_in_this_process")

NATIVE, PORTABLE = FIRST, LeaseId(1, 1)
NUDGE = ("gradient", scale(1.01))
MIXED = {
    "replicas": 2,
    "local_steps": 4,
    "portable_steps": 2,
    "portable_slots": [1],
    "rounds": replace(ROUNDS, seconds=5),
}
ALL_REPLAYED = MIXED | {"steps": 40, "num_audits": 100}
EACH_CLASS = pytest.mark.parametrize("lease", [NATIVE, PORTABLE], ids=["native", "portable"])


def finish_round(job: ScriptedJob, **options: Any) -> None:
    """Let both workers publish their updates, and wait for the record."""
    num_records = len(job.records)
    job.train_round(**options)
    assert len(job.records) > num_records or job.wait_for_record(30)


def switch_class(job: ScriptedJob, lease: LeaseId) -> None:
    job.portable_slots ^= {lease.slot}


def count_runs(job: ScriptedJob, compute_class: ComputeClass) -> int:
    return job.verifier.stages_by_class[compute_class.id][0].num_runs


def make_judge(job: ScriptedJob, *classes: ComputeClass) -> Bench:
    bench, machine = Bench(job), MACHINES["cpu"].model_copy(update={"classes": classes})
    bench.judge = Judge(bench.participant, JobPolicy(machine=machine, private_submitters=(ANY_SUBMITTER,)))
    return bench


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"local_steps": 1}, "local_steps is 1"),
        ({"local_steps": 3}, "local_steps is 3"),
        ({"local_steps": 41}, "local_steps is 41"),
        ({"compute_class": replace(portable_class(), kind="cpu")}, "the classes are"),
        ({"compute_class": replace(portable_class(), id=cpu_class().id)}, "the classes are"),
    ],
)
def test_a_job_file_names_the_portable_class_with_a_tenth_to_all_of_the_local_steps(
    post_job: StartJob, changes: Any, word: str
) -> None:
    spec = post_job(**MIXED | {"local_steps": 40, "portable_steps": 4}).spec
    with pytest.raises(SpecError, match=word):
        replace(spec, portable=replace(spec.portable, **changes)).checked()


def test_the_portable_class_has_its_own_precision_steps_and_time_for_a_step(post_job: StartJob) -> None:
    spec = post_job(**MIXED, precision="bf16").spec
    native, portable = spec.by_class

    assert (native.training.precision, native.training.local_steps, native.rounds.step_seconds) == ("bf16", 4, 100)
    assert (portable.training.precision, portable.training.local_steps) == ("fp32", 2)
    assert portable.rounds.step_seconds == 200
    assert max_pass_seconds(spec) == max_pass_seconds(portable) > max_pass_seconds(native)
    assert portable.checked().classes == [portable_class()]


@pytest.mark.parametrize("audit", ["sample", "all"])
def test_each_update_is_audited_in_its_own_class(start_job: StartJob, audit: str) -> None:
    job = start_job(**ALL_REPLAYED, audit=audit)
    finish_round(job)

    assert (job.paid_steps(NATIVE), job.paid_steps(PORTABLE)) == (4, 2)
    assert job.list_proven(NATIVE) == job.list_proven(PORTABLE) == [0]
    assert job.findings == []


@pytest.mark.slow
@pytest.mark.parametrize("portable_slots", [[], [0, 1]], ids=["native", "portable"])
def test_a_job_whose_workers_all_took_one_class_has_the_bits_of_that_class(
    start_job: StartJob, portable_slots: list[int]
) -> None:
    job = start_job(**MIXED | {"portable_slots": portable_slots})
    finish_round(job)
    finish_round(job)

    spec = job.find_spec(FIRST)
    [honest] = train_on_records(spec, job.corpus, job.records, job.build_stages_by_class()[spec.compute_class.id])
    assert job.rebuild()[0].digest() == honest.digest()


@EACH_CLASS
def test_a_cheat_in_each_class_is_slashed(start_job: StartJob, lease: LeaseId) -> None:
    job = start_job(**ALL_REPLAYED)
    finish_round(job, lies={lease: NUDGE})
    Bench(job).advance()

    assert [slash.report.accused for slash in job.chain.slashes] == job.reported == [lease]


def test_a_worker_that_computes_in_another_class_than_it_signs_is_slashed(start_job: StartJob) -> None:
    job = start_job(**ALL_REPLAYED)
    job._stages_by_class[portable_class().id] = job.build_stages()
    finish_round(job)

    assert job.reported == [PORTABLE]
    assert [ruling.outcome for ruling in job.judge_reports()] == ["upheld"]


@EACH_CLASS
@pytest.mark.parametrize("restarts", [False, True])
def test_only_the_first_qualifying_step_fixes_the_class(start_job: StartJob, lease: LeaseId, restarts: bool) -> None:
    def find_qualifying_step() -> object:
        return job.verifier.context.session.feed.find_worker_message(QualifyingStepMessage, job.snapshot.leases[lease])

    job = start_job(**MIXED)
    first = find_qualifying_step()
    switch_class(job, lease)
    job.qualify(lease)
    if restarts:
        job.restart_verifier()
    job.settle()
    assert find_qualifying_step() == first
    runs = count_runs(job, portable_class())

    job.train(replica=0, local_steps=2)
    job.train(replica=1, local_steps=2)
    job.wait_for_record(30)

    assert job.records[2].faulty == (lease,)
    assert "class" in job.findings[0].reason
    assert job.paid_steps(lease) == 0
    assert count_runs(job, portable_class()) == runs
    assert job.list_proven(lease) == []


def test_a_qualifying_step_of_a_class_that_the_job_does_not_name_is_refused(start_job: StartJob) -> None:
    job = start_job(**MIXED)
    job.leave(PORTABLE)
    newcomer, copied = job.claim(1, qualifies=False), job.messages(QualifyingStepMessage)[0].claim
    message = QualifyingStepMessage(job=JOB, worker=newcomer, claim=replace(copied, compute_class=JOB))
    job.post(job.workers[newcomer], message)
    finish_round(job)

    assert newcomer in job.dropped
    assert job.last_round.drops[-1].cause is Cause.QUALIFYING_STEP


def test_an_update_with_more_steps_than_its_class_allows_is_refused_without_a_replay(start_job: StartJob) -> None:
    job = start_job(**MIXED, audit="all")
    runs = count_runs(job, portable_class())
    job.train(replica=1, change=lambda message: message.model_copy(update={"steps": 3}))
    job.train(replica=0)

    assert "states 3 steps, and may have 1 to 2" in job.findings[0].reason
    assert count_runs(job, portable_class()) == runs


def test_a_flood_does_not_evict_the_first_qualifying_step(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job = start_job(**MIXED)
    monkeypatch.setattr("sentinel_market.node.job.feed._MAX_CACHED_BYTES", 20_000)
    for cursor in range(1000, 1100):
        job.post(job.workers[PORTABLE], DivergedMessage(job=JOB, worker=PORTABLE, run=JOB, replica=1, cursor=cursor))
    switch_class(job, PORTABLE)
    job.qualify(PORTABLE)
    finish_round(job)

    assert job.records[-1].faulty == (PORTABLE,)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_lease_keeps_its_class_when_the_feed_is_lost(start_job: StartJob, restarts: bool) -> None:
    job = start_job(**MIXED)
    job.storage.lose()
    if restarts:
        job.restart_verifier()
    job.settle()
    finish_round(job)

    assert job.paid_steps(PORTABLE) == 2
    assert job.findings == []


def test_a_verifier_that_never_checked_a_qualifying_step_follows_the_feed(start_job: StartJob) -> None:
    """The job is closed, so the verifier awaits no qualifying step after it has lost its disk."""
    job = start_job(**MIXED)
    job.verifier.loop._state.qualifying_steps.keep_only([])
    job.chain.close_job(JOB)
    job.restart_verifier()
    finish_round(job)

    assert job.paid_steps(PORTABLE) == 2
    assert job.findings == []


def test_after_a_lost_disk_and_feed_a_lease_gets_its_class_back_with_its_qualifying_step(start_job: StartJob) -> None:
    job = start_job(**MIXED)
    job.verifier.loop._state.qualifying_steps.keep_only([NATIVE])
    job.storage.lose()
    job.restart_verifier()
    job.settle()
    job.qualify(PORTABLE)
    finish_round(job)

    assert job.paid_steps(PORTABLE) == 2


def test_a_lost_feed_does_not_let_a_worker_change_its_class(start_job: StartJob) -> None:
    job = start_job(**MIXED)
    job.storage.lose()
    switch_class(job, PORTABLE)
    job.qualify(PORTABLE)
    job.settle()
    finish_round(job)

    assert job.records[-1].faulty == (PORTABLE,)


def test_a_cheat_does_not_escape_by_changing_its_class_after_a_lost_feed(start_job: StartJob) -> None:
    job = start_job(**ALL_REPLAYED)
    job.verifier.replays.is_held = True
    finish_round(job, lies={PORTABLE: NUDGE})
    job.storage.lose()
    switch_class(job, PORTABLE)
    job.qualify(PORTABLE)
    job.settle()
    job.verifier.replays.is_held = False
    job.wait(3)

    assert [ruling.outcome for ruling in job.judge_reports()] == ["upheld"]


@pytest.mark.parametrize(("diverges", "is_dropped"), [(True, False), (False, True)])
def test_a_report_of_nan_is_tested_in_the_class_of_its_lease(
    start_job: StartJob, diverges: bool, is_dropped: bool
) -> None:
    job = start_job(**MIXED | {"portable_slots": [0, 1]})
    failing = portable_class() if diverges else cpu_class()
    job.verifier.stages_by_class[failing.id][0].lie = ("gradient", overflow)
    job.train_round(lies=dict.fromkeys((NATIVE, PORTABLE), ("gradient", overflow)))

    assert (FIRST in job.dropped) == is_dropped
    assert job.records[-1].last == diverges


def test_a_judge_rules_only_in_the_classes_that_it_has(start_job: StartJob) -> None:
    job = start_job(**ALL_REPLAYED)
    finish_round(job, lies={NATIVE: NUDGE, PORTABLE: NUDGE})
    make_judge(job, portable_class()).advance(8)

    assert set(job.reported) == {NATIVE, PORTABLE}
    assert outcomes(job) == ["upheld"]
    assert [slash.report.accused for slash in job.chain.slashes] == [PORTABLE]


def test_the_class_of_the_false_step_decides_whether_the_network_slashes(start_job: StartJob) -> None:
    job = start_job(**ALL_REPLAYED)
    job.chain.network = replace(job.chain.network, slashing_classes=())
    finish_round(job, lies={NATIVE: NUDGE, PORTABLE: NUDGE})

    assert job.reported == [NATIVE]


def test_a_judge_does_not_slash_in_a_class_in_which_the_network_does_not(start_job: StartJob) -> None:
    job = start_job(**ALL_REPLAYED)
    finish_round(job, lies={PORTABLE: NUDGE})
    job.chain.network = replace(job.chain.network, slashing_classes=())
    Bench(job).advance()

    assert outcomes(job) == ["undecided"]


def test_a_qualifying_step_of_the_other_class_is_no_evidence(start_job: StartJob) -> None:
    job = start_job(**ALL_REPLAYED)
    finish_round(job, lies={PORTABLE: NUDGE})
    switch_class(job, PORTABLE)
    job.qualify(PORTABLE)
    (report,) = (message.report for message in job.messages(ReportMessage))
    index = EvidenceIndex.from_bytes(job.storage.blobs[report.evidence])
    other = StepEvidence(message=job.storage.feed[-1].envelope, tensors=index.qualifying_step.tensors)
    forged = index.model_copy(update={"qualifying_step": other}).to_bytes()
    post_report(job, job.party, forged, accused=PORTABLE, key=report.key, violation=report.violation)

    ruling = job.judge_reports()[-1]
    assert ruling.outcome == "refused"
    assert "another compute class" in ruling.reason


@pytest.mark.parametrize(
    ("classes", "portable_flops", "expected"),
    [
        ((cpu_class(), portable_class()), 10**10, cpu_class()),
        ((cpu_class(), portable_class()), 10**12, portable_class()),
        ((replace(cpu_class(), id=JOB), portable_class()), 10**10, portable_class()),
        ((cpu_class(),), 10**12, cpu_class()),
    ],
)
def test_a_worker_takes_the_fastest_named_class_that_it_has(
    post_job: StartJob, classes: Any, portable_flops: int, expected: ComputeClass
) -> None:
    machine = MACHINES["cpu"].model_copy(update={"classes": classes, "portable_flops": portable_flops})
    assert JobPolicy(machine=machine).choose_class(post_job(**MIXED).spec).classes == [expected]


def test_a_worker_without_a_named_class_skips_the_job(post_job: StartJob) -> None:
    machine = MACHINES["cpu"].model_copy(update={"classes": (replace(cpu_class(), id=JOB),)})
    with pytest.raises(ConfigError, match="compute class"):
        JobPolicy(machine=machine).choose_class(post_job(**MIXED).spec)


def test_a_restarted_worker_keeps_the_class_of_its_lease(start_job: StartJob) -> None:
    job = start_job(**MIXED)
    machine = MACHINES["cpu"].model_copy(update={"classes": (cpu_class(), portable_class())})
    worker = make_worker(job.workers[PORTABLE], machine=machine)

    assert worker._choose_class(job.chain.get_job(), job.chain.get_lease(JOB, PORTABLE)).classes == [portable_class()]


@pytest.mark.parametrize(("native_steps", "is_recorded"), [(4, True), (2, False)])
def test_a_round_ends_once_each_worker_has_done_all_steps_of_its_class(
    start_job: StartJob, native_steps: int, is_recorded: bool
) -> None:
    job = start_job(**MIXED)
    job.train(replica=0, local_steps=native_steps)
    job.train(replica=1)

    assert job.paid_steps(PORTABLE) == (2 if is_recorded else 0)
