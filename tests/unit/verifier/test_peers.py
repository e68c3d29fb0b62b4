"""Three verifiers, of which one is slow, absent or a liar."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import AllClearMessage, DivergedMessage, Reason, StepMessage, VoteMessage
from testbed.in_memory import CONTACT_SECONDS, JOB
from testbed.scripted_job import FIRST, ROUNDS, SMALL_LIE, ScriptedJob, StartJob, digest_checkpoint, scale
from tests.support.lying_verifier import LyingVerifier
from tests.unit.verifier.test_judging import Bench

pytestmark = pytest.mark.usefixtures("toy_model")
SHORT = replace(ROUNDS, seconds=20, timeout_seconds=10, step_seconds=10)
PATIENCE = SHORT.seconds + SHORT.timeout_seconds
SEND_SECONDS = 11
SECOND = LeaseId(1, 1)


@pytest.fixture(autouse=True)
def _audit_the_first_unaudited_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """So the last audit of a round misses a lie in a later step."""
    monkeypatch.setattr("verifier.rounds.solo.secrets", SimpleNamespace(randbelow=lambda count: count - 1))


def draw_every_step(job: ScriptedJob, number: int) -> None:
    job.verifiers[number].context.checker.is_drawn = lambda _: True


def cheat_in_the_last_step(job: ScriptedJob) -> None:
    job.train(3, settle=False)
    job.train(lies=SMALL_LIE)


def count_own(job: ScriptedJob, number: int, kind: type[Any]) -> int:
    key = job.parties[number].key.address
    return sum(signed.signer == key and isinstance(signed.message, kind) for signed in job.storage.feed)


@pytest.mark.parametrize("has_liar", [False, True])
def test_a_round_that_the_slowest_verifier_refutes_in_time_is_not_paid(start_job: StartJob, has_liar: bool) -> None:
    job = start_job(num_verifiers=3, rounds=SHORT)
    liar = LyingVerifier(job, 1) if has_liar else None
    draw_every_step(job, 2)
    job.verifiers[2].is_busy = True
    cheat_in_the_last_step(job)
    for _ in range(PATIENCE - 1):
        if liar is not None:
            liar.approve_everything()
        job.wait(1)

    job.verifiers[2].is_busy = False
    job.wait(SEND_SECONDS)

    assert job.paid_steps() == 0
    assert job.dropped == {FIRST}


@pytest.mark.slow
def test_a_finding_does_not_wait_for_the_upload_of_its_evidence(start_job: StartJob) -> None:
    job = start_job(num_verifiers=3)
    draw_every_step(job, 2)
    job.train(3)
    job.train(lies=SMALL_LIE, settle=False)
    job.storage.max_blob_bytes = 8192
    job.storage.refusal_status = 507  # Evidence beyond a quota would be skipped.
    job.settle()

    assert len(job.findings) == 3


def test_a_verifier_that_is_late_is_awaited_once_but_still_gets_a_cheat_caught(start_job: StartJob) -> None:
    job = start_job(num_verifiers=3, rounds=SHORT)
    job.verifiers[2].is_busy = True
    job.train(4)
    assert PATIENCE <= job.wait_for_record() <= PATIENCE + SEND_SECONDS
    job.train(4)
    job.wait(SEND_SECONDS)
    assert job.paid_steps() == 8

    job.verifiers[2].is_busy = False
    draw_every_step(job, 2)
    job.train(2)
    job.train(lies=SMALL_LIE)
    job.wait(SEND_SECONDS)

    assert job.paid_steps() == 8
    assert job.dropped == {FIRST}


@pytest.mark.slow
def test_the_wait_is_not_counted_against_a_worker_and_costs_no_further_audits(start_job: StartJob) -> None:
    job = start_job(num_verifiers=3, rounds=replace(SHORT, steps=10, timeout_seconds=100))
    job.verifiers[2].is_busy = True
    job.train(2)
    job.wait(SHORT.seconds + 2)
    for _ in range(3):
        job.train()
    job.wait(110)

    assert job.verifiers[0].num_runs == [2]
    assert job.paid_steps() == 0
    job.wait(30)
    assert job.paid_steps() >= 2
    assert job.dropped == set()


@pytest.mark.parametrize("is_closed", [False, True])
def test_waits_leave_time_to_pay_all_rounds_of_a_closed_job_or_a_departed_worker(
    start_job: StartJob, is_closed: bool
) -> None:
    job = start_job(num_verifiers=3, rounds=replace(ROUNDS, steps=1))
    liar = LyingVerifier(job, 2)
    liar.say("working")
    job.train(4)
    if is_closed:  # Either way, steps are paid for another 80 seconds.
        job.chain.close_job(JOB)
        job.chain.jobs[JOB].ends_at = int(job.clock.now()) + 80
    else:
        job.chain.deployment.slashable_period = 160
        job.leave()
    for seconds in (39, 18, 8, 15):  # Each all-clear comes before half of the remaining time is over.
        job.wait(seconds)
        liar.approve_everything()

    assert job.paid_steps() == 4
    assert job.dropped == set()


def test_an_outage_of_the_coordinator_does_not_end_the_wait(start_job: StartJob) -> None:
    job = start_job(num_verifiers=3)
    liar = LyingVerifier(job, 1)
    liar.approve_everything()
    draw_every_step(job, 2)
    job.verifiers[2].is_busy = True
    cheat_in_the_last_step(job)
    job.storage.is_down = True
    job.wait(CONTACT_SECONDS + 1)
    job.storage.is_down = False
    job.wait(1)  # The first verifier is back before the last one has renewed its status.

    assert not any(vote.record.work for vote in job.messages(VoteMessage))


@pytest.mark.slow
def test_a_verifier_that_is_only_a_step_behind_is_awaited_again(start_job: StartJob) -> None:
    """A liar's all-clear makes the others go on during the wait, so the slower one may never catch up."""
    job = start_job(num_verifiers=3, rounds=SHORT)
    job.verifiers[2].is_busy = True
    job.post(job.parties[2], AllClearMessage(job=JOB, parent=job.snapshot.plan.parent, cursors=(3,)))
    job.train(4)
    job.wait_for_record()
    job.train(4)
    job.wait(SEND_SECONDS)

    assert job.paid_steps() == 4


@pytest.mark.parametrize("state", ["preparing", "refused", None])
def test_only_a_verifier_that_works_and_is_in_contact_is_awaited(start_job: StartJob, state: Any) -> None:
    job = start_job(num_verifiers=3)
    liar = LyingVerifier(job, 2)
    if state is None:
        job.wait(CONTACT_SECONDS + 1)
    else:
        liar.say(state)
    job.train(4)
    job.wait(SEND_SECONDS)

    assert job.paid_steps() == 4


@pytest.mark.parametrize("change", [{"cursors": (3,)}, {"cursors": ()}, {"parent": JOB}, {}])
def test_an_all_clear_covers_only_its_own_round_up_to_its_cursors(start_job: StartJob, change: dict[str, Any]) -> None:
    job = start_job(num_verifiers=3)
    job.verifiers[2].is_busy = True
    job.post(
        job.parties[2], AllClearMessage(**{"job": JOB, "parent": job.snapshot.plan.parent, "cursors": (5,)} | change)
    )
    job.train(4)
    job.wait(SEND_SECONDS)

    assert job.paid_steps() == (0 if change else 4)


def test_a_record_that_pays_nothing_does_not_wait(start_job: StartJob) -> None:
    job = start_job(num_verifiers=3)
    job.verifiers[2].is_busy = True
    job.train(lies=SMALL_LIE)
    job.wait(SEND_SECONDS)

    assert job.dropped == {FIRST}
    assert job.messages(AllClearMessage) == []


@pytest.mark.parametrize("num_verifiers", [1, 2])
def test_verifiers_that_must_all_sign_send_no_all_clear(start_job: StartJob, num_verifiers: int) -> None:
    job = start_job(num_verifiers=num_verifiers)
    job.train(4)

    assert job.paid_steps() == 4
    assert job.messages(AllClearMessage) == []


@pytest.mark.slow
def test_a_verifier_that_restarts_during_the_wait_goes_on(start_job: StartJob) -> None:
    job = start_job(num_verifiers=3)
    job.verifiers[2].is_busy = True
    job.train(4)
    job.restart_verifier(0)
    job.restart_verifier(2)
    job.wait(SEND_SECONDS)

    assert job.paid_steps() == 4
    assert count_own(job, 0, AllClearMessage) == 1


@pytest.mark.parametrize(("cursors", "audits"), [((1, 2, 3), 4), ((99,), 3)])
def test_false_findings_cost_one_audit_at_most(start_job: StartJob, cursors: tuple[int, ...], audits: int) -> None:
    job = start_job(num_verifiers=3)
    for cursor in cursors:
        job.accuse(job.parties[2], cursor=cursor)
    job.train(4)
    job.accuse(job.parties[2], cursor=6 if audits == 4 else 1)
    job.train(4)

    assert job.verifiers[0].num_runs == [audits]
    assert job.paid_steps() == 8


def test_a_verifier_whose_finding_is_refuted_is_not_awaited(start_job: StartJob) -> None:
    job = start_job(num_verifiers=3)
    job.verifiers[2].is_busy = True
    job.accuse(job.parties[2])
    job.train(4)
    job.wait(SEND_SECONDS)

    assert job.paid_steps() == 4


def test_a_liar_gets_no_worker_dropped_while_the_third_verifier_is_away(start_job: StartJob) -> None:
    job = start_job(num_verifiers=3, rounds=SHORT)
    liar = LyingVerifier(job, 1)
    job.verifiers[2].is_active = False
    job.train(4)
    job.accuse(liar.party)
    for _ in range(12):
        liar.say("working")
        job.wait(10)

    assert not any(vote.record.dropped for vote in job.messages(VoteMessage))


@pytest.mark.slow
def test_verifiers_that_find_different_cheats_agree_on_the_first(start_job: StartJob) -> None:
    job = start_job(num_verifiers=2, stages=2, rounds=replace(ROUNDS, steps=10))
    for verifier, drawn in zip(job.verifiers, [(FIRST, 3), (SECOND, 2)], strict=True):
        verifier.context.checker.is_drawn = lambda message, drawn=drawn: (message.worker, message.cursor) == drawn
    job.train()
    for stage in (0, 1, 0):
        job.train(lies={stage: SMALL_LIE[0]}, settle=False)
    job.settle()

    assert job.dropped == {FIRST}
    assert job.paid_steps() == 0


@pytest.mark.slow
def test_a_finding_about_an_incomplete_step_is_replayed(start_job: StartJob) -> None:
    job = start_job(num_verifiers=3, stages=2)
    job.train()
    job.train(lies={0: ("activation", scale(2))}, change=lambda message: message if message.worker == FIRST else None)
    job.accuse(job.parties[2], cursor=1)

    assert job.dropped == {FIRST}


def test_a_worker_cannot_split_the_verifiers_by_withdrawing_a_divergence(start_job: StartJob) -> None:
    job = start_job(num_verifiers=2)
    job.train()

    def diverge_first(message: Any) -> Any:
        fields = {name: getattr(message, name) for name in StepMessage.model_fields}
        job.post(job.workers[FIRST], DivergedMessage(**fields))
        job.verifiers[0].poll(0.0)
        return message

    job.train(change=diverge_first)

    assert job.dropped == {FIRST}
    assert job.paid_steps() == 1


def test_a_flood_evicts_only_its_senders_messages(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.node.feed._MAX_CACHED_BYTES", 50_000)
    job = start_job(num_verifiers=3)
    liar = LyingVerifier(job, 2)
    liar.say("refused")
    job.verifiers[1].is_busy = True
    job.train(4)
    vote = job.messages(VoteMessage)[-1]
    for number in range(10):
        record = replace(vote.record, cursors=(50 + number,))
        job.post(
            liar.party,
            vote.model_copy(update={"record": record, "drops": (Reason(cause=Cause.FAULT, details="x" * 1000),) * 10}),
        )
    job.verifiers[1].is_busy = False
    job.wait(SEND_SECONDS)

    assert job.paid_steps() == 4


def run_with_liar(start_job: StartJob, seed: int) -> Counter[str]:
    """Train a job to its end beside a liar. In every other job, a cheat that one verifier draws comes first."""
    generator = random.Random(seed)
    stages = generator.choice([1, 1, 2])
    rounds = replace(ROUNDS, seconds=10, timeout_seconds=10)
    job = start_job(num_verifiers=3, stages=stages, steps=15, rounds=rounds, eval_sequences=2, eval_steps=6)
    lying, slow, fast = generator.sample(range(3), 3)
    liar = LyingVerifier(job, lying, seed=seed)
    judge = Bench(job, job.parties[fast])
    cheats = set()

    def let_the_liar_act(seconds: int) -> None:
        for _ in range(seconds):
            liar.lie(3)
            job.wait(1)

    if seed % 2:
        cheats.add(FIRST)
        job.verifiers[slow].context.checker.is_drawn = lambda message: message.worker == FIRST
        job.verifiers[slow].is_busy = True
        job.train(2, settle=False)
        job.train(lies=SMALL_LIE, settle=False)
        liar.approve_everything()
        let_the_liar_act(generator.randint(1, 15))
        job.verifiers[slow].is_busy = False
        let_the_liar_act(SEND_SECONDS + 1)
        assert job.dropped == cheats
        assert job.paid_steps() == 0
        job.claim(0)
        job.wait(SEND_SECONDS + 1)

    for _ in range(job.spec.training.steps):
        states = job.train(settle=False)
        job.verifiers[slow].is_busy = generator.random() < 0.2
        let_the_liar_act(generator.choice([0, 0, 1, 6]))
        judge.advance(1)
    job.verifiers[slow].is_busy = False
    for _ in range(200):
        let_the_liar_act(0 if job.records[-1].last else 1)

    # The contract pays every admitted verifier for each recorded step, whoever has signed.
    assert job.records[-1].last
    assert job.records[-1].cursors == (job.spec.training.steps,)
    assert job.records[-1].checkpoint == digest_checkpoint(states)
    assert job.dropped == cheats
    assert {slash.report.accused for slash in job.chain.slashes} - cheats == set()
    assert all(job.paid_steps(lease) == job.spec.training.steps for lease in job.workers.keys() - cheats)
    return liar.sent


@pytest.mark.slow
@pytest.mark.usefixtures("replay_in_this_process")
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 40))])
def test_generated_lies_change_nothing(start_job: StartJob, seed: int, record_property: Any) -> None:
    record_property("sent", dict(run_with_liar(start_job, seed)))
