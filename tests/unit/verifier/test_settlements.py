"""Three verifiers settle a sample together, although one may be slow, dead or hostile."""

from __future__ import annotations

import shutil
from dataclasses import replace

import pytest

from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.market import Settlement
from sentinel_market.protocol.messages import FindingMessage, RecordedStep, SettlementMessage, sign_message
from sentinel_market.protocol.rounds import max_stall_seconds
from sentinel_market.protocol.settlement import Outcome, StepTotals
from sentinel_market.verification.claims import digest_weights
from testbed.in_memory import JOB
from testbed.scripted_job import FIRST, ROUNDS, ScriptedJob, StartJob
from tests.unit.verifier.samples import (
    EACH_ROUND,
    NUDGE,
    PIPELINES,
    SECOND,
    THIRD,
    TWO_ROUNDS,
    delete_workers_blobs,
    finish_replays,
    hold_replays,
    read_pay,
    skip_time,
)
from verifier.audits.replays import read_stored_step
from verifier.steps.collector import SignedStepClaim
from verifier.steps.qualifying import pack_step

pytestmark = pytest.mark.usefixtures("toy_model", "keeps_newest")

KINDS = pytest.mark.parametrize("kind", [TWO_ROUNDS, PIPELINES], ids=["local steps", "pipelines"])
THREE = {"num_verifiers": 3, "rounds": replace(ROUNDS, audit_seconds=50)}


def start_with_a_lie(start_job: StartJob, keeps_newest: set[str], kind: dict[str, int]) -> ScriptedJob:
    """Close samples of two rounds. Only the last verifier has drawn the lie, and its replays are held."""
    job = start_job(**kind, **THREE)
    keeps_newest.add(job.parties[2].account)
    hold_replays(job, 2)
    job.train_round()
    job.train_round(lies={FIRST: NUDGE})
    delete_workers_blobs(job)
    return job


def post_finding(job: ScriptedJob, claim: SignedStepClaim, *, sample: int, round_number: int = 3) -> None:
    """Let the last verifier accuse a claim."""
    evidence, tensors = pack_step(claim)
    job.storage.blobs[evidence.tensors] = tensors
    recorded = RecordedStep(**dict(evidence), round=round_number, sample=sample)
    where = {"job": JOB, "accused": claim.signed.message.worker, "run": JOB, "replica": 0, "cursor": 0}
    finding = FindingMessage(**where, trigger=Trigger.RULE, details="", reason="", evidence=None, recorded=recorded)
    job.post(job.parties[2], finding)


def read_first_claim(job: ScriptedJob) -> SignedStepClaim:
    return read_stored_step(job.verifiers[2].context, job.records[-1].work[0].newest_update).updates[0]


@KINDS
def test_two_passes_of_three_release_nothing(start_job: StartJob, keeps_newest: set[str], kind: dict[str, int]) -> None:
    job = start_with_a_lie(start_job, keeps_newest, kind)
    skip_time(job, 150)
    assert job.snapshot.job.payroll.steps.released == 0

    finish_replays(job)
    job.train_round()

    assert read_pay(job) == StepTotals(frozen=2 * job.spec.training.local_steps)
    assert read_pay(job, SECOND).burnt == (2 if kind is PIPELINES else 0)
    assert job.records[-1].faulty == (FIRST,)


def test_no_time_limit_releases_pay_while_a_finding_is_unchecked(start_job: StartJob, keeps_newest: set[str]) -> None:
    job = start_with_a_lie(start_job, keeps_newest, TWO_ROUNDS)
    for verifier in job.verifiers:
        verifier.replays.is_held = not verifier.replays.is_held
    job.settle()
    job.train_round()
    skip_time(job, 2 * max_stall_seconds(job.spec))

    assert job.reported == [FIRST]
    assert read_pay(job) == StepTotals(held=6)
    assert job.dropped == set()

    accuser = job.snapshot.verifier_keys[2]  # A key that signs for two verifiers is still one accuser.
    snapshot = replace(job.snapshot, verifier_keys=(accuser, accuser, set()))
    assert job.verifiers[0].loop._state.auditor.find_drops(snapshot) == {}


def test_a_stalling_verifier_delays_each_sample_by_four_replays(start_job: StartJob) -> None:
    job = start_job(**EACH_ROUND, **THREE)
    hold_replays(job, 2)
    for released in (0, 2):
        job.train_round()
        skip_time(job, 150)
        assert read_pay(job) == StepTotals(held=2, released=released)
        skip_time(job, 40)
        assert read_pay(job) == StepTotals(released=released + 2)


def test_a_dead_verifier_is_not_awaited(start_job: StartJob) -> None:
    job = start_job(**EACH_ROUND, **THREE)
    job.train_round()
    job.verifiers[2].is_active = False
    job.train_round()
    skip_time(job, 70)

    assert job.snapshot.job.payroll.steps == StepTotals(released=8)


def test_an_outage_does_not_use_up_a_peers_time(start_job: StartJob, keeps_newest: set[str]) -> None:
    job = start_with_a_lie(start_job, keeps_newest, TWO_ROUNDS)
    job.storage.is_down = True
    skip_time(job, 300)
    job.storage.is_down = False
    skip_time(job, 1)

    assert read_pay(job) == StepTotals(held=4)


def test_a_failure_without_evidence_delays_the_pay_only_for_a_while(start_job: StartJob) -> None:
    job = start_job(**EACH_ROUND, **THREE)
    hold_replays(job, 2)
    job.train_round()
    failed = Settlement(job=JOB, sample=1, worker=job.workers[FIRST].account, steps=2, outcome=Outcome.FAILED)
    job.post(job.parties[2], SettlementMessage(job=JOB, settlement=failed, signature=None))
    skip_time(job, 300)
    assert read_pay(job) == StepTotals(held=2)

    skip_time(job, max_stall_seconds(job.spec))
    assert read_pay(job) == StepTotals(released=2)


@pytest.mark.parametrize("has_lost_disk", [False, True])
def test_a_verifier_draws_among_the_updates_that_it_saw_unless_it_has_lost_some(
    start_job: StartJob, has_lost_disk: bool
) -> None:
    job = start_job(**TWO_ROUNDS, **THREE)
    job.verifiers[1].is_active = has_lost_disk
    job.train_round()
    skip_time(job, 1)
    if has_lost_disk:
        shutil.rmtree(job.parties[1].directory / JOB)
    job.restart_verifier(1)
    job.verifiers[2].is_active = False
    job.train_round()
    skip_time(job, 70)

    assert read_pay(job) == (StepTotals(held=4) if has_lost_disk else StepTotals(released=4))


@pytest.mark.parametrize("forgery", ["none", "other tensors", "other signer"])
def test_a_hostile_verifiers_findings_cost_one_replay_at_most(start_job: StartJob, forgery: str) -> None:
    job = start_job(**TWO_ROUNDS, **THREE)
    job.train_round()
    step = read_first_claim(job)
    if forgery != "none":
        step = replace(step, claim=replace(step.claim, weights=2 * step.claim.weights))
    if forgery == "other signer":
        digests = replace(step.signed.message.claim, weights=digest_weights(step.claim.weights))
        forged = step.signed.message.model_copy(update={"claim": digests})
        step = replace(step, signed=sign_message(job.parties[2].key, forged))
    runs_before = job.verifiers[0].num_runs[0]

    for number in (3, 2, 1):
        post_finding(job, step, sample=1, round_number=number)
    job.wait(6)
    assert job.verifiers[0].num_runs[0] - runs_before == (1 if forgery == "none" else 0)

    job.train_round()
    assert read_pay(job) == StepTotals(released=4)


def test_a_lie_in_one_pipeline_cannot_be_used_to_burn_the_pay_of_another(start_job: StartJob) -> None:
    job = start_job(**PIPELINES, **THREE)
    job.train_round(lies={FIRST: NUDGE})
    post_finding(job, read_first_claim(job), sample=3)
    job.train_round()

    assert read_pay(job, THIRD) == StepTotals(released=2)


def test_a_peer_whose_evidence_was_lost_is_still_believed_later(start_job: StartJob, keeps_newest: set[str]) -> None:
    job = start_with_a_lie(start_job, keeps_newest, TWO_ROUNDS)
    post_finding(job, read_first_claim(job), sample=2)
    del job.storage.blobs[job.findings[0].recorded.tensors]
    job.settle()
    finish_replays(job)

    assert read_pay(job) == StepTotals(frozen=4)


def sign_second_version(job: ScriptedJob, step: SignedStepClaim, **fields: str | int) -> SignedStepClaim:
    """Let a worker sign a false version of its step, which only a hostile verifier gets."""
    message = step.signed.message
    weights = 2 * step.claim.weights
    digests = replace(message.claim, weights=digest_weights(weights))
    signed = sign_message(job.workers[message.worker].key, message.model_copy(update={"claim": digests, **fields}))
    return replace(step, claim=replace(step.claim, weights=weights), signed=signed)


@pytest.mark.parametrize("round_number", [0, 3])
def test_a_hostile_verifier_and_its_worker_cannot_set_the_honest_verifiers_against_each_other(
    start_job: StartJob, keeps_newest: set[str], round_number: int
) -> None:
    job = start_job(replicas=2, steps=30, samples_per_record=2, **THREE)
    keeps_newest.add(job.parties[1].account)
    job.train_round()
    plan = job.snapshot.plan.find_replica(FIRST)
    decoy = sign_second_version(job, read_first_claim(job), run=plan.run, cursor=plan.cursor)
    post_finding(job, decoy, sample=1, round_number=round_number)
    job.settle()
    hold_replays(job, 1)
    job.train_round(lies={SECOND: NUDGE})
    skip_time(job, 1)
    finish_replays(job)
    skip_time(job, 1)

    assert read_pay(job, SECOND) == StepTotals(frozen=2)


def test_a_finding_about_a_record_that_has_not_arrived_refutes_nobody(start_job: StartJob) -> None:
    job = start_job(**PIPELINES, **THREE)
    job.train_round()
    plan = job.snapshot.plan.find_replica(FIRST)
    second_version = sign_second_version(job, read_first_claim(job), run=plan.run, cursor=plan.cursor)
    post_finding(job, second_version, sample=1, round_number=4)
    job.post(job.parties[2], job.findings[0].model_copy(update={"run": plan.run, "cursor": plan.cursor}))
    job.train(replica=plan.replica)

    assert job.verifiers[0].loop._state.peers.refuted == set()


def test_one_false_step_cannot_be_used_to_freeze_the_later_samples_of_its_account(start_job: StartJob) -> None:
    job = start_job(**TWO_ROUNDS, **THREE)
    job.train_round()
    old_error = sign_second_version(job, read_first_claim(job))
    job.train_round()
    job.train_round()
    post_finding(job, old_error, sample=3, round_number=5)
    job.train_round()
    skip_time(job, 1)

    assert read_pay(job) == StepTotals(released=8)


@pytest.mark.parametrize("seconds", [0, 300], ids=["at once", "after the time for replays"])
def test_a_lost_feed_does_not_release_the_pay_that_a_peer_has_found_false(
    start_job: StartJob, keeps_newest: set[str], seconds: int
) -> None:
    job = start_with_a_lie(start_job, keeps_newest, TWO_ROUNDS)
    job.verifiers[2].replays.is_held = False
    for _ in range(5):  # The others do not read its finding yet.
        job.verifiers[2].poll(0)
    del job.storage.blobs[job.findings[0].recorded.tensors]
    skip_time(job, seconds)
    job.verifiers[2].is_busy = True
    job.storage.lose()
    skip_time(job, 1)
    job.verifiers[2].is_busy = False  # It uploads its finding again.
    skip_time(job, 1)

    assert read_pay(job) == StepTotals(frozen=4)


def test_a_pass_is_forgotten_if_a_reorganization_changes_its_sample(start_job: StartJob) -> None:
    job = start_job(**EACH_ROUND, **THREE)
    hold_replays(job, 2)
    job.train_round()
    settler = job.verifiers[0].loop._state.auditor._settler
    sample = job.chain.list_samples(job.snapshot.job)[0]
    assert settler.has_verdict(sample)

    settler.advance(job.snapshot, {1: replace(sample, steps=9)}, unchecked=())
    assert not settler.has_verdict(sample)
