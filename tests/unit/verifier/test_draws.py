"""A swarm's audits behind its records: the draws, the lag, restarts, and the findings of peers."""

from __future__ import annotations

import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from unittest.mock import DEFAULT, Mock

import pytest

from sentinel_market.engine.steps.merge import merge_round
from sentinel_market.node.evidence import pull_evidence
from sentinel_market.node.policy import JobPolicy
from sentinel_market.node.session import find_draws_file
from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.market import LeaseId, Work
from sentinel_market.protocol.messages import (
    AllClearMessage,
    AuditMessage,
    FindingMessage,
    LinkMessage,
    PaidStep,
    ReportMessage,
    VoteMessage,
    sign_message,
)
from sentinel_market.utils.errors import ProcessFailedError
from sentinel_market.verification.claims import digest_weights
from sentinel_market.verification.draw import HashChain, list_draws
from sentinel_market.verification.judge import judge_evidence
from sentinel_market.verification.proofs import open_proof
from testbed.in_memory import JOB
from testbed.scripted_job import FIRST, ROUNDS, LocalStage, ScriptedJob, StartJob, overflow, scale
from tests.unit.worker.holder import make_availability
from verifier.audits import draws
from verifier.audits.replays import read_stored_step
from verifier.jobs.table import JobTable
from verifier.steps.inbox import find_stored_step
from verifier.steps.qualifying import pack_step

SECOND, THIRD = LeaseId(1, 1), LeaseId(2, 1)
NUDGE = ("gradient", scale(1.01))
LOCAL = {"replicas": 2, "local_steps": 2}
KINDS = pytest.mark.parametrize("kind", [LOCAL, {"replicas": 2, "stages": 2}], ids=["local steps", "pipelines"])
Drawn = set[tuple[int, LeaseId]]


def hold_replays(job: ScriptedJob, number: int = 0) -> None:
    job.verifiers[number].replays.is_held = True


def finish_replays(job: ScriptedJob) -> None:
    for verifier in job.verifiers:
        verifier.replays.is_held = False
    job.settle()


def delete_workers_blobs(job: ScriptedJob) -> None:
    """Do what the coordinator does after each record."""
    for signed in job.storage.feed:
        if signed.message.kind in ("update", "tensor"):
            job.storage.blobs.pop(signed.message.blob, None)


def passed(job: ScriptedJob) -> list[str]:
    return [open_proof(proof).digest for proof in job.messages(AuditMessage) if proof.signature]


@pytest.mark.slow
def test_a_verifier_audits_exactly_the_draws_that_anybody_can_list(start_job: StartJob) -> None:
    job = start_job(replicas=3, num_audits=17, steps=102)
    for _ in range(4):
        job.train_round()

    owed = []
    for (parent, record), revealed in zip(pairwise(job.records), job.messages(LinkMessage)[1:], strict=True):
        inputs = {"roster": parent.roster, "verifier": revealed.verifier, "link": revealed.link}
        owed += list_draws(job.spec, record, job.chain.block_hash, **inputs)
    assert 0 < len(owed) < 12
    assert passed(job) == [work.newest_update for work in owed]


def test_a_cheat_that_chooses_each_blocks_hash_is_drawn_all_the_same(start_job: StartJob) -> None:
    job = start_job(replicas=2, num_audits=25)  # Half of the updates are drawn.
    for _ in range(4):
        # The cheat knows the next record, and every link that is revealed so far.
        work = tuple(Work(**vars(worker), steps=1, newest_update=JOB) for worker in (FIRST, SECOND))
        record = replace(job.records[-1], parent=job.snapshot.plan.parent, work=work)
        newest = job.messages(LinkMessage)[-1]
        assert newest.number == len(job.records)
        guess = partial(list_draws, job.spec, record, roster=record.roster, verifier=newest.verifier, link=newest.link)
        job.chain.block_hash = next(block for block in map(hex, range(1000)) if not guess(block))
        job.train_round()

    assert len(passed(job)) >= 2


def test_a_verifier_reveals_the_last_records_link_and_is_overdue_without_it(start_job: StartJob) -> None:
    job = start_job(replicas=4, steps=8, num_audits=1)  # The draw must leave out one of the last updates.
    for _ in range(2):
        job.train_round()
    assert not job.verifiers[0].is_active
    assert job.tally_audits()[0].overdue == 0

    last = [signed for signed in job.storage.feed if signed.message.kind == "link"][-1]
    job.storage.feed.remove(last)

    assert last.message.number == len(job.records)
    assert job.tally_audits()[0].overdue > 0


@pytest.mark.parametrize("change", ["lost disk", "new hot key", "lost feed"])
def test_a_verifier_keeps_its_hash_chain_for_the_whole_job(start_job: StartJob, change: str) -> None:
    job = start_job(replicas=2)
    commitment, party = job.messages(LinkMessage)[0], job.parties[0]
    if change == "lost feed":
        job.storage.lose()
    else:
        if change == "lost disk":
            shutil.rmtree(party.directory / JOB)
        else:
            job.parties[0] = job.add_participant(party.account)
        job.restart_verifier()
        job.train_round()
    job.settle()

    newest, known = job.messages(LinkMessage)[-1], HashChain(job.spec)
    assert newest.number == len(job.records)
    assert known.extend(commitment.number, commitment.link)
    assert known.extend(newest.number, newest.link)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_round_of_one_step_is_drawn_and_owed_like_a_quarter_of_a_full_round(
    start_job: StartJob, restarts: bool
) -> None:
    # A step is drawn with the probability 1 / 10, and a quarter of the 40 possible steps of a worker is sure to be.
    job = start_job(replicas=2, local_steps=40, steps=400, num_audits=20, rounds=replace(ROUNDS, seconds=1))
    if restarts:
        job.restart_verifier()
    job.train(replica=0, local_steps=1)
    job.train(replica=1, local_steps=1)
    job.wait_for_record()

    (tally,) = job.tally_audits()
    assert len(passed(job)) == tally.owed == tally.proven == 2


@pytest.mark.slow
@KINDS
def test_a_drawn_lie_is_paid_and_reported_and_the_next_record_drops_its_worker(
    start_job: StartJob, drawn: Drawn, kind: dict[str, int]
) -> None:
    job = start_job(**kind)
    drawn.add((1, FIRST))
    job.train_round(lies={FIRST: NUDGE})
    assert job.reported == [FIRST]

    job.train_round()

    assert job.records[-1].faulty == (FIRST,)
    assert job.paid_steps() == job.spec.training.local_steps


def test_a_vote_waits_only_for_a_draw_that_has_reached_the_lag_and_nobody_is_blamed(
    start_job: StartJob, drawn: Drawn
) -> None:
    job = start_job(**LOCAL, lag=2, rounds=replace(ROUNDS, step_seconds=1))
    drawn.add((1, FIRST))
    hold_replays(job)
    for _ in range(3):
        job.train_round()
    job.wait(130)
    assert job.paid_steps() == 4

    finish_replays(job)

    assert job.paid_steps() == 6
    assert job.dropped == set()


@pytest.mark.slow
def test_a_closed_jobs_last_record_waits_for_no_draw(start_job: StartJob, drawn: Drawn) -> None:
    job = start_job(**LOCAL)
    drawn.add((1, FIRST))
    hold_replays(job)
    job.train_round()
    job.chain.close_job(JOB)
    job.train_round()

    assert job.records[-1].last
    assert job.verifiers[0].is_active


@KINDS
def test_a_killed_verifier_finishes_its_draw_after_the_cheat_has_left(
    start_job: StartJob, drawn: Drawn, kind: dict[str, int], tmp_path: Path
) -> None:
    job = start_job(**kind, lag=4)
    drawn.add((2, FIRST))
    hold_replays(job)
    job.train_round()
    job.leave(FIRST)
    job.claim(0)
    job.train_round(lies={FIRST: NUDGE})
    job.train_round()
    delete_workers_blobs(job)

    job.restart_verifier()
    job.settle()

    (message,) = job.messages(ReportMessage)
    pull_evidence(job.chain, job.parties[0].coordinator, message.report, tmp_path / "case")
    ruling = judge_evidence(tmp_path / "case", lambda spec, stage: nullcontext(LocalStage(spec, stage)))
    assert ruling.outcome == "upheld"


@pytest.mark.slow
def test_a_verifier_that_is_killed_between_its_vote_and_the_last_record_audits_that_record(
    start_job: StartJob, drawn: Drawn
) -> None:
    job = start_job(**LOCAL, steps=4)
    drawn.add((1, FIRST))
    job.train_round(lies={FIRST: NUDGE}, settle=False)
    job.verifiers[0].poll(0)
    job.chain.append(job.messages(VoteMessage)[-1].record)
    delete_workers_blobs(job)
    job.verifiers[0].session.sync()
    job.verifiers[0].session.__exit__()

    verifier = job.restart_verifier()
    job.settle()

    assert job.reported == [FIRST]
    assert not verifier.is_active
    assert not find_draws_file(job.parties[0], JOB).exists()


def test_a_draw_stays_open_until_the_coordinator_has_its_report(start_job: StartJob, drawn: Drawn) -> None:
    job = start_job(**LOCAL)
    drawn.add((1, FIRST))
    hold_replays(job)
    job.train_round(lies={FIRST: NUDGE})
    job.storage.max_blob_bytes = 1
    finish_replays(job)
    job.storage.max_blob_bytes = None

    job.restart_verifier()
    job.settle()

    assert job.reported == [FIRST]


@pytest.mark.parametrize("reader", ["verifier.rounds.swarm.SwarmRound.advance", "sentinel_market.node.feed.Feed.poll"])
def test_open_draws_are_finished_after_a_message_has_caused_an_unexpected_error(
    start_job: StartJob, drawn: Drawn, monkeypatch: pytest.MonkeyPatch, reader: str
) -> None:
    job = start_job(**LOCAL, lag=2)
    drawn.update({(1, FIRST), (1, SECOND)})
    hold_replays(job)
    job.train_round(lies={FIRST: NUDGE, SECOND: NUDGE})
    verifier = job.verifiers[0]
    monkeypatch.setattr(reader, Mock(side_effect=KeyError("poison")))
    verifier.session.on_wait = float

    with pytest.raises(KeyError, match="poison"):
        for _ in range(20):
            verifier.loop.advance()
            verifier.replays.run()
            while not verifier.session.outbox.is_empty(verifier.session.feed.id):
                verifier.session.outbox.upload_next(verifier.session.feed.id)

    assert job.reported == [FIRST, SECOND]


@pytest.mark.parametrize("function", ["read_stored_step", "find_false_claim"])
def test_a_draw_that_causes_an_unexpected_error_does_not_shield_the_next_draw(
    start_job: StartJob, drawn: Drawn, monkeypatch: pytest.MonkeyPatch, function: str
) -> None:
    job = start_job(**LOCAL)
    drawn.update({(1, FIRST), (1, SECOND)})
    fails_once = Mock(wraps=getattr(draws, function), side_effect=[KeyError("poison"), DEFAULT])
    monkeypatch.setattr(draws, function, fails_once)
    job.train_round(lies={SECOND: NUDGE})
    job.wait(3)

    assert job.reported == [SECOND]
    assert job.verifiers[0].is_active


def test_a_swarm_that_is_refused_after_an_error_is_loaded_again_for_each_new_record(start_job: StartJob) -> None:
    job = start_job(**LOCAL)
    job.chain.list_jobs = lambda **_: [JOB]
    with closing(JobTable(job.parties[0], JobPolicy(), make_availability(job.parties[0]))) as table:
        table.refresh(job.chain.confirmed_block())
        entry = table._entries[JOB]
        table._start_task(entry, "verify", Mock(side_effect=KeyError("poison")))
        table._end_task(entry, entry.outcome)
        table.refresh(job.chain.confirmed_block())
        assert not entry.is_ready(job.clock.now())

        job.train_round()
        table.refresh(job.chain.confirmed_block())
        assert entry.is_ready(job.clock.now())
        assert entry.needs_model


@pytest.mark.slow
def test_a_job_without_workers_is_not_left_with_an_open_draw(start_job: StartJob, drawn: Drawn) -> None:
    job = start_job(**LOCAL)
    drawn.add((1, FIRST))
    hold_replays(job)
    job.leave(FIRST)
    job.leave(SECOND)
    job.train_round(lies={FIRST: NUDGE})
    job.wait(100)
    finish_replays(job)

    assert job.reported == [FIRST]
    assert job.chain.get_lease(JOB, FIRST).burnt


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["updates", "checkpoints"])
def test_a_draw_whose_inputs_are_gone_is_missed_and_holds_nothing(start_job: StartJob, drawn: Drawn, lost: str) -> None:
    job = start_job(**LOCAL)
    drawn.add((1, FIRST))
    hold_replays(job)
    job.train_round()
    delete_workers_blobs(job)
    shutil.rmtree(job.parties[0].directory / JOB / lost)
    job.restart_verifier()
    job.train_round()

    assert job.paid_steps() == 4
    assert passed(job) == []
    assert job.findings == []


@pytest.mark.slow
def test_a_drawn_stage_leads_to_the_first_false_tensor_of_its_pipeline(start_job: StartJob, drawn: Drawn) -> None:
    job = start_job(replicas=2, stages=2)
    drawn.add((1, SECOND))
    job.train_round(lies={FIRST: ("activation", scale(1.1)), SECOND: NUDGE})

    assert job.reported == [FIRST]


@pytest.mark.slow
def test_the_update_that_raised_the_loss_most_is_audited_before_the_draws(
    start_job: StartJob, drawn: Drawn, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**LOCAL)
    monkeypatch.setattr(
        "verifier.rounds.swarm.merge_round", lambda *a, **k: replace(merge_round(*a, **k), left_out=(1, 0))
    )
    drawn.add((1, FIRST))
    job.train_round(lies={SECOND: NUDGE})

    outcomes = [signed.message for signed in job.storage.feed if signed.message.kind in ("audit", "finding")]
    assert [message.kind for message in outcomes] == ["audit", "finding", "audit"]
    assert outcomes[1].trigger is Trigger.LEFT_OUT


@pytest.mark.slow
def test_a_report_of_nan_counts_as_no_update_if_another_replica_delivers(start_job: StartJob) -> None:
    job = start_job(**LOCAL, rounds=replace(ROUNDS, seconds=5))
    job.train(replica=0, lies={0: ("gradient", overflow)})
    job.train(replica=1)
    job.wait(12)

    assert job.records[-1].cursors == (0, 2)
    assert job.findings == []


@pytest.mark.slow
@pytest.mark.parametrize("is_true", [False, True])
def test_a_report_of_nan_is_tested_if_no_replica_delivers(start_job: StartJob, is_true: bool) -> None:
    job, nan = start_job(**LOCAL), ("gradient", overflow)
    job.verifiers[0].stages[0].lie = nan if is_true else None
    job.train_round(lies={FIRST: nan, SECOND: nan})

    assert job.records[-1].last == is_true
    assert job.dropped == (set() if is_true else {FIRST})


@pytest.mark.slow
def test_a_replay_in_its_thread_is_set_aside_for_a_merge_and_still_passes(
    start_job: StartJob, drawn: Drawn, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**LOCAL, lag=2)
    drawn.add((1, FIRST))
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
    job.settle()

    assert job.paid_steps() == 4
    assert len(passed(job)) == 1


@KINDS
def test_a_worker_is_dropped_once_two_of_three_verifiers_have_replayed_its_lie(
    start_job: StartJob, drawn: Drawn, kind: dict[str, int]
) -> None:
    job = start_job(**kind, num_verifiers=3, lag=3)
    drawn.add((1, FIRST))
    for number in range(3):
        hold_replays(job, number)
    job.train_round(lies={FIRST: NUDGE})
    delete_workers_blobs(job)
    job.verifiers[0].replays.run()
    job.train_round()
    assert job.dropped == set()

    job.verifiers[1].replays.run()
    job.settle()
    job.train_round()

    assert job.records[-1].faulty == (FIRST,)
    assert sum(vote.record == job.records[-1] for vote in job.messages(VoteMessage)) == 3


@pytest.mark.slow
def test_a_peers_finding_holds_the_vote_like_a_draw_of_the_record_that_paid_it(
    start_job: StartJob, drawn: Drawn
) -> None:
    job = start_job(**LOCAL, num_verifiers=3)
    drawn.add((1, FIRST))
    hold_replays(job, 1)
    hold_replays(job, 2)
    job.train_round(lies={FIRST: NUDGE})
    job.train_round()
    assert job.paid_steps(SECOND) == 2

    finish_replays(job)

    assert job.records[-1].faulty == (FIRST,)
    assert job.messages(AllClearMessage) == []


@pytest.mark.slow
def test_a_hostile_verifier_cannot_shield_a_cheat_by_naming_a_false_round(start_job: StartJob, drawn: Drawn) -> None:
    job = start_job(**LOCAL, num_verifiers=3)
    drawn.add((1, FIRST))
    reporter = job.verifiers[0].loop._state.reporter
    publish = reporter.publish
    reporter.publish = lambda *args, **_: publish(*args, paid_round=0)
    job.train_round(lies={FIRST: NUDGE})
    job.train_round()

    assert job.records[-1].faulty == (FIRST,)


@pytest.mark.slow
def test_a_slashed_worker_is_dropped_without_a_finding_in_the_feed(start_job: StartJob) -> None:
    job = start_job(**LOCAL)
    job.chain._leases[FIRST] = replace(job.chain.get_lease(JOB, FIRST), slashed=True)
    job.train_round()
    job.train_round()

    assert [record.faulty for record in job.records[-2:]] == [(FIRST,), ()]
    assert job.paid_steps() == 0


@pytest.mark.slow
def test_a_damaged_file_of_draws_does_not_stop_the_job(start_job: StartJob) -> None:
    job = start_job(**LOCAL)
    find_draws_file(job.parties[0], JOB).write_text("{")
    job.restart_verifier()
    job.train_round()

    assert job.paid_steps() == 2


@pytest.mark.parametrize("forgery", ["none", "other tensors", "other signer"])
def test_a_hostile_verifiers_findings_cost_one_replay_at_most(start_job: StartJob, forgery: str) -> None:
    job = start_job(**LOCAL, num_verifiers=3)
    hostile = job.verifiers[2]
    job.train(replica=0)
    stored = find_stored_step(hostile.session, next(s.digest for s in job.storage.feed if s.message.kind == "update"))
    (step,) = read_stored_step(hostile.context, stored, hostile.loop._state.checkpoints).updates
    job.train(replica=1)
    if forgery != "none":
        step = replace(step, claim=replace(step.claim, weights=2 * step.claim.weights))
    if forgery == "other signer":
        digests = replace(step.signed.message.claim, weights=digest_weights(step.claim.weights))
        forged = step.signed.message.model_copy(update={"claim": digests})
        step = replace(step, signed=sign_message(hostile.participant.key, forged))
    evidence, tensors = pack_step(step)
    job.storage.blobs[evidence.tensors] = tensors
    runs_before = job.verifiers[0].num_runs[0]

    for number in range(3):
        paid = PaidStep(**dict(evidence), round=number)
        where = {"job": JOB, "accused": FIRST, "run": JOB, "replica": 0, "cursor": 0}
        job.post(
            hostile.participant,
            FindingMessage(**where, trigger=Trigger.RULE, details="", reason="", evidence=None, paid=paid),
        )
    job.wait(6)
    assert job.verifiers[0].num_runs[0] - runs_before == (1 if forgery == "none" else 0)

    job.train_round()
    assert job.paid_steps() == 4


def test_a_key_that_signs_for_two_verifiers_counts_as_one_accuser(start_job: StartJob, drawn: Drawn) -> None:
    job = start_job(**LOCAL, num_verifiers=3)
    drawn.add((1, FIRST))
    hold_replays(job, 1)
    hold_replays(job, 2)
    job.train_round(lies={FIRST: NUDGE})
    accuser, _, third = job.snapshot.verifier_keys
    snapshot = replace(job.snapshot, verifier_keys=(accuser, accuser, third))

    assert job.reported == [FIRST]
    assert job.verifiers[2].loop._state.draws.find_drops(snapshot) == {}


def test_a_replay_starts_over_when_the_process_crashes_in_a_merge(
    start_job: StartJob, drawn: Drawn, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**LOCAL, lag=2)
    drawn.add((1, FIRST))
    hold_replays(job)
    job.train_round()
    interrupted = job.verifiers[0].loop._state.draws._replay
    monkeypatch.setattr("verifier.jobs.loop.require_working_devices", Mock())
    crashes_once = Mock(wraps=merge_round, side_effect=[ProcessFailedError("it has crashed"), DEFAULT])
    monkeypatch.setattr("verifier.rounds.swarm.merge_round", crashes_once)

    job.train_round()
    finish_replays(job)

    assert interrupted.cancelled.is_set()
    assert len(passed(job)) == 1
