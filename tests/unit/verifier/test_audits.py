"""The causes of an audit, the blame in a pipeline, and the steps that a fault voids."""

from __future__ import annotations

import itertools
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.market import GAP, LeaseId
from sentinel_market.protocol.messages import (
    DivergedMessage,
    Reason,
    ReportMessage,
    RoundMessage,
    StepMessage,
    TensorMessage,
    UpdateMessage,
)
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import DeviceError, ProcessFailedError, TransactionRejectedError
from sentinel_market.verification.draw import is_drawn
from testbed.in_memory import JOB
from testbed.models import cpu_class
from testbed.scripted_job import (
    FIRST,
    ROUNDS,
    SMALL_LIE,
    ScriptedJob,
    StartJob,
    digest_checkpoint,
    overflow,
    scale,
)
from verifier.rounds.round import MAX_PROCESS_FAILURES
from verifier.steps import checker
from verifier.steps.checker import StepChecker
from verifier.steps.collector import SECOND_COPY, SignedStep, StepCollector, StepSource

LONG_ROUNDS = replace(ROUNDS, steps=20)
SECOND, THIRD = LeaseId(1, 1), LeaseId(2, 1)


def causes(job: ScriptedJob) -> list[tuple[LeaseId, int, str]]:
    return [(finding.accused, finding.cursor, finding.trigger) for finding in job.findings]


def spoil(**changes: Any) -> Any:
    return lambda message: message.model_copy(update=changes)


def choose_round_audit(monkeypatch: pytest.MonkeyPatch, number: int) -> Mock:
    """Let the audit before a record take the n-th unaudited step, counted from 1."""
    randbelow = Mock(side_effect=lambda count: 0 if count in (1, number) else 1)
    monkeypatch.setattr("verifier.rounds.solo.secrets", SimpleNamespace(randbelow=randbelow))
    return randbelow


def collect_first_step(job: ScriptedJob, **options: Any) -> SignedStep:
    """Let the workers publish their first step, and return it as the verifier's checker gets it."""
    job.train(settle=False, **options)
    verifier, snapshot = job.verifier, job.snapshot
    (replica,) = snapshot.plan.replicas
    verifier.session.sync()
    collector = StepCollector(
        verifier.session,
        verifier.stages,
        StepSource(verifier.session, replica, [snapshot.leases[member] for member in replica.members], 0),
        spec=job.spec,
        batch=train_batch(job.spec, job.corpus, 0, 0),
        weights=[state.weights for state in job.rebuild()],
        previous=replica.previous,
    )
    collector.collect()
    return collector.complete_step()


def new_checker(job: ScriptedJob) -> StepChecker:
    context = job.verifier.context
    return StepChecker(
        job.spec,
        context.process.stages_by_class,
        context.qualifying_steps,
        folder=job.party.directory / JOB / "audits",
        proofs=context.checker.proofs,
    )


def list_draws(step_checker: StepChecker, step: SignedStep, **changes: Any) -> list[bool]:
    """Return whether the step is drawn, if it is signed for each of 64 cursors."""
    message = step.updates[0].signed.message
    return [step_checker.is_drawn(message.model_copy(update={"cursor": cursor} | changes)) for cursor in range(64)]


@pytest.mark.slow
@pytest.mark.parametrize("stages", [1, 3])
def test_an_honest_round_costs_the_first_audit_and_one_more(start_job: StartJob, stages: int) -> None:
    job = start_job(stages=stages, batch_size=4)
    job.train(3)
    assert job.verifier.num_runs == [1] * stages
    assert job.paid_steps() == 0

    states = job.train()

    assert job.verifier.num_runs == [2] * stages
    assert [job.paid_steps(lease) for lease in job.workers] == [4] * stages
    assert job.records[-1].checkpoint == digest_checkpoint(states)
    assert job.list_proven() in [[0, cursor] for cursor in (1, 2, 3)]
    assert not job.findings


def test_a_false_first_step_is_a_drop_and_no_violation(start_job: StartJob, caplog: pytest.LogCaptureFixture) -> None:
    job = start_job(stages=2)
    job.train(lies={0: ("activation", lambda tensor: torch.nextafter(tensor, 2 * tensor))})

    assert causes(job) == [(FIRST, 0, Trigger.QUALIFYING_STEP)]
    assert job.dropped == {FIRST}
    assert job.reported == []
    assert job.records[-1].roster == (GAP, SECOND)
    assert "Compare the machines." in caplog.messages


@pytest.mark.slow
def test_each_new_lease_has_a_first_step(start_job: StartJob) -> None:
    job = start_job()
    job.train(4)
    job.train(change=spoil(loss=1))
    lease = job.claim(worker=job.workers[FIRST])
    job.settle()
    job.train(lies=SMALL_LIE)

    assert causes(job)[1:] == [(lease, 4, Trigger.QUALIFYING_STEP)]


@pytest.mark.slow
def test_a_restart_of_the_verifier_gives_no_second_first_step(start_job: StartJob) -> None:
    job = start_job(audit="all")
    job.train(4)
    job.restart_verifier()
    job.train(lies=SMALL_LIE)

    assert causes(job) == [(FIRST, 4, Trigger.RANDOM_AUDIT)]
    assert job.reported == [FIRST]


def test_a_broken_rule_is_audited_at_once_and_voids_the_round(start_job: StartJob) -> None:
    job = start_job()
    job.train(6)
    job.train(lies={0: ("gradient", lambda gradient: gradient + 300)})

    assert causes(job) == [(FIRST, 6, Trigger.RULE)]
    assert job.reported == [FIRST]
    assert job.dropped == {FIRST}
    assert "norm" in job.findings[0].details
    assert job.paid_steps() == 4
    assert job.records[-1].checkpoint == job.records[-2].checkpoint
    assert job.last_round.drops == (Reason(cause=Cause.FAULT, details=job.findings[0].reason),)


def test_with_all_every_step_is_audited_once(start_job: StartJob) -> None:
    job = start_job(audit="all")
    job.train(4)
    assert job.list_proven() == [0, 1, 2, 3]
    assert job.verifier.num_runs == [4]

    job.train(lies=SMALL_LIE)

    assert causes(job) == [(FIRST, 4, Trigger.RANDOM_AUDIT)]
    assert job.reported == [FIRST]


def test_the_verifier_draws_by_a_secret(start_job: StartJob) -> None:
    job = start_job(num_audits=25)
    step, own = collect_first_step(job), new_checker(job)
    draws = list_draws(own, step)

    assert draws == list_draws(own, step, compute_ms=7, blob="0" * 64)  # Signing again gives no second draw.
    # Two independent series are equal with a probability of 1e-13.
    assert draws != list_draws(new_checker(job), step)
    assert draws != list_draws(own, step, run="0" * 64)
    assert draws != list_draws(own, step, worker=LeaseId(0, 2))


def test_the_secret_comes_from_the_system_and_draws_at_the_rate_of_the_job(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(num_audits=20)
    step = collect_first_step(job)
    monkeypatch.setattr(checker.secrets, "token_bytes", lambda size: bytes(range(size)))
    run = step.updates[0].signed.message.run

    expected = [is_drawn(bytes(range(32)), str(FIRST), f"{run}/{cursor}", rate=0.2) for cursor in range(64)]

    assert list_draws(new_checker(job), step) == expected
    assert any(expected)


@pytest.mark.slow
def test_a_worker_that_lies_only_after_a_draw_is_caught_by_the_last_audit(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checker, "is_drawn", lambda _, worker, step, rate: step.endswith("/4"))
    job = start_job()
    job.train(5)
    job.train(3, lies=SMALL_LIE)

    assert job.paid_steps() == 4
    assert job.dropped == {FIRST}


def test_the_last_audit_covers_all_stages_whatever_was_drawn(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checker, "is_drawn", lambda _, worker, step, rate: worker == str(FIRST) and step.endswith("/1"))
    choose_round_audit(monkeypatch, 3)
    job = start_job(stages=2)
    job.train(3)
    assert job.verifier.num_runs == [2, 1]

    job.train()
    assert job.verifier.num_runs == [3, 2]
    assert job.list_proven(SECOND) == [0, 3]


@pytest.mark.parametrize("chosen", [1, 2, 3])
def test_the_audit_before_a_record_takes_each_step_with_equal_chance(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, chosen: int
) -> None:
    job, randbelow = start_job(), choose_round_audit(monkeypatch, chosen)
    job.train(4)

    assert [call.args for call in randbelow.call_args_list] == [(1,), (2,), (3,)]
    assert job.list_proven() == [0, chosen]


def test_small_lies_are_found_before_the_record_without_any_draw(start_job: StartJob) -> None:
    job = start_job()
    job.train(4)
    job.train(3, lies=SMALL_LIE)
    assert not job.findings

    job.train(lies=SMALL_LIE)

    assert [finding.trigger for finding in job.findings] == [Trigger.RANDOM_AUDIT]
    assert job.paid_steps() == 4
    assert job.dropped == {FIRST}
    assert job.reported == [FIRST]


def test_after_any_fault_all_unrecorded_steps_of_the_worker_are_audited(start_job: StartJob) -> None:
    job = start_job(rounds=LONG_ROUNDS)
    job.train()
    job.train(lies=SMALL_LIE)
    job.train()
    job.train(change=spoil(loss=1))

    assert causes(job) == [(FIRST, 1, Trigger.FOLLOW_UP)]
    assert job.reported == [FIRST]
    assert job.paid_steps() == 0


def test_the_steps_of_an_accused_worker_are_not_paid_if_they_cannot_be_audited(start_job: StartJob) -> None:
    job = start_job()
    job.train(2)
    job.verifier.stages[0].lie = ("gradient", Mock(side_effect=ProcessFailedError("it has crashed")))
    job.train(change=spoil(loss=1))

    assert job.records[-1].last
    assert job.paid_steps() == 1  # Only the first step has passed an audit.


def test_a_step_that_comes_after_a_rounds_message_gets_an_audit_of_its_own(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    choose_round_audit(monkeypatch, 1)
    job = start_job(rounds=replace(ROUNDS, steps=10, seconds=5))
    job.chain.close_round = Mock(side_effect=TransactionRejectedError("InsufficientGas", "it lacks gas"))
    job.train(3)
    job.wait(6)
    assert job.messages(RoundMessage)[-1].record.cursors == (3,)

    job.train(lies=SMALL_LIE)
    job.chain.close_job(JOB)  # The round is decided anew.
    job.settle()

    assert causes(job) == [(FIRST, 3, Trigger.RANDOM_AUDIT)]


@pytest.mark.parametrize("is_violation", [True, False])
def test_a_finding_reaches_the_rounds_message_and_any_report(start_job: StartJob, is_violation: bool) -> None:
    job = start_job(audit="all")
    job.train()
    job.train(**{"lies": SMALL_LIE} if is_violation else {"change": spoil(loss=1)})

    (finding,) = job.last_round.findings
    assert (finding.accused, finding.cursor) == (FIRST, 1)
    assert job.last_round.drops == (Reason(cause=Cause.FAULT, details=finding.reason),)
    assert [report.finding for report in job.messages(ReportMessage)] == [finding] * is_violation


@pytest.mark.slow
@pytest.mark.parametrize(
    "second_lie", [None, ("gradient", scale(1.01)), ("activation", overflow)], ids=["honest", "false", "overflows"]
)
def test_a_stage_that_got_a_false_input_is_never_blamed(start_job: StartJob, second_lie: Any) -> None:
    job = start_job(stages=3, audit="all")
    job.train()
    job.train(lies={0: ("activation", scale(1.01)), 1: second_lie})

    assert [finding.accused for finding in job.findings] == [FIRST]
    assert job.reported == [FIRST]
    assert job.dropped == {FIRST}


def test_the_audit_of_one_stage_leads_to_the_first_false_tensor_of_another(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checker, "is_drawn", lambda _, worker, step, rate: worker == str(FIRST))
    job = start_job(stages=3)
    job.train()
    job.train(lies={0: SMALL_LIE[0], 1: ("input_gradient", scale(1.01)), 2: ("input_gradient", scale(1.01))})

    assert causes(job) == [(THIRD, 1, Trigger.FOLLOW_UP)]
    assert job.dropped == {THIRD}


@pytest.mark.parametrize("field", ["previous", "blob", "loss", "weights", "batch", "compute_class"])
def test_a_malformed_update_is_a_drop_that_voids_nothing(start_job: StartJob, field: str) -> None:
    job = start_job()
    job.train(2)
    job.storage.blobs[digest_blob(b"junk")] = b"junk"
    value = {"blob": digest_blob(b"junk"), "loss": 1}.get(field, "ab" * 32)

    def change(message: UpdateMessage) -> UpdateMessage:
        is_digest = hasattr(message.claim, field)
        return spoil(**{"claim": replace(message.claim, **{field: value})} if is_digest else {field: value})(message)

    job.train(change=change, lies=SMALL_LIE)

    assert causes(job) == [(FIRST, 2, Trigger.RULE)]
    assert job.dropped == {FIRST}
    assert job.reported == []
    assert job.paid_steps() == 2


@pytest.mark.parametrize(("direction", "sender"), [("forward", FIRST), ("backward", SECOND)])
@pytest.mark.parametrize("field", ["blob", "claim"])
def test_a_malformed_tensor_drops_its_sender(start_job: StartJob, direction: str, sender: LeaseId, field: str) -> None:
    job = start_job(stages=2)
    job.storage.blobs[digest_blob(b"junk")] = b"junk"

    def change(message: Any) -> Any:
        if not isinstance(message, TensorMessage) or message.direction != direction:
            return message
        values = {"blob": digest_blob(b"junk"), "claim": replace(message.claim, sent="0" * 64)}
        return spoil(**{field: values[field]})(message)

    job.train(change=change)

    assert job.dropped == {sender}
    assert job.reported == []


def test_a_second_copy_of_a_key_is_named_as_the_reason(start_job: StartJob) -> None:
    job = start_job()

    def sign_twice(message: UpdateMessage) -> UpdateMessage:
        job.post(job.workers[FIRST], spoil(compute_ms=2)(message))
        return message

    job.train(change=sign_twice)
    job.train()

    assert job.last_round.drops == (Reason(cause=Cause.FAULT, details=SECOND_COPY),)
    assert job.paid_steps() == 1
    assert job.reported == []


def test_a_gradient_that_the_optimizer_cannot_apply_is_refused(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job()
    job.train()
    monkeypatch.setattr("verifier.rounds.solo.apply_gradient", lambda *_, **__: overflow(torch.zeros(1)))
    job.train()

    assert job.dropped == {FIRST}
    assert job.reported == []
    assert job.findings[0].cursor == 1


def test_a_worker_cannot_withdraw_a_report_of_divergence(start_job: StartJob) -> None:
    job = start_job()
    job.train()

    def diverge_first(message: UpdateMessage) -> UpdateMessage:
        fields = {name: getattr(message, name) for name in StepMessage.model_fields}
        job.post(job.workers[FIRST], DivergedMessage(**fields))
        return message

    job.train(change=diverge_first)

    assert job.dropped == {FIRST}
    assert job.paid_steps() == 1


def test_a_false_report_of_divergence_drops_the_worker_and_does_not_end_the_job(start_job: StartJob) -> None:
    job = start_job()
    job.train(2)
    job.train(lies={0: ("gradient", overflow)})

    assert job.dropped == {FIRST}
    assert job.paid_steps() == 2
    assert not job.records[-1].last
    assert job.reported == []


@pytest.mark.slow
@pytest.mark.parametrize("stages", [1, 2])
def test_a_job_that_diverges_ends_with_its_finite_steps_and_no_drop(start_job: StartJob, stages: int) -> None:
    job = start_job(stages=stages)
    states = job.train(3)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("verifier.rounds.solo.train_pipeline_step", lambda *_, **__: overflow(torch.zeros(1)))
        job.train(lies={stages - 1: ("gradient", overflow)})

    assert job.records[-1].last
    assert job.paid_steps() == 3
    assert job.dropped == set()
    assert job.last_round.failure == Reason(cause=Cause.DIVERGED)
    assert job.records[-1].checkpoint == digest_checkpoint(states)
    assert len(job.list_proven()) == 3  # A false step could have led there.


def test_a_step_that_is_not_deterministic_ends_the_job_and_blames_nobody(start_job: StartJob) -> None:
    job, factors = start_job(audit="all"), itertools.count(2)
    job.train()
    job.verifier.stages[0].lie = ("gradient", lambda gradient: gradient / next(factors))
    job.train()

    assert job.records[-1].last
    assert job.paid_steps() == 1
    assert job.dropped == set()
    assert job.findings == []
    assert "cannot replay" in job.failure


@pytest.mark.slow
@pytest.mark.parametrize("failures", [MAX_PROCESS_FAILURES - 1, MAX_PROCESS_FAILURES])
def test_a_verifier_ends_the_job_only_after_three_failures_of_its_process(start_job: StartJob, failures: int) -> None:
    job, attempts = start_job(audit="all"), itertools.count()
    job.train()

    def crash(gradient: torch.Tensor) -> torch.Tensor:
        if next(attempts) < failures:
            raise ProcessFailedError("its process has crashed")
        return gradient

    job.verifier.stages[0].lie = ("gradient", crash)
    job.train(3)

    assert (job.records[-1].last, job.paid_steps()) == {2: (False, 4), 3: (True, 1)}[failures]
    assert not job.dropped


def test_a_broken_device_is_not_blamed_on_the_job(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job = start_job()
    job.verifier.stages[0].lie = ("gradient", Mock(side_effect=ProcessFailedError("it has crashed")))
    monkeypatch.setattr("verifier.jobs.loop.require_working_devices", Mock(side_effect=DeviceError("it is broken")))

    with pytest.raises(DeviceError):
        job.train()


def test_a_replay_that_overflows_is_a_violation(start_job: StartJob) -> None:
    job = start_job(audit="all")
    job.train()
    job.verifier.stages[0].lie = ("gradient", overflow)
    job.train()

    assert job.dropped == {FIRST}
    assert job.reported == [FIRST]


@pytest.mark.parametrize("slashes", [False, True])
def test_in_a_gpu_class_a_cheat_is_reported_only_if_the_network_slashes_there(
    start_job: StartJob, slashes: bool
) -> None:
    job = start_job(audit="all", compute_class=replace(cpu_class(), kind="cuda"))
    job.chain.network = replace(job.chain.network, slashing_classes=(cpu_class().id,) * slashes)
    job.train()
    job.train(lies=SMALL_LIE)

    assert job.dropped == {FIRST}
    assert job.reported == [FIRST] * slashes


@pytest.mark.parametrize("damage", ["*.json", "*.safetensors"])
def test_without_an_intact_qualifying_step_a_cheat_is_only_dropped(start_job: StartJob, damage: str) -> None:
    job = start_job(audit="all")
    job.train()
    (path,) = (job.party.directory / JOB / "qualifying_steps").glob(damage)
    path.write_bytes(b"damaged")
    job.train(lies=SMALL_LIE)

    assert job.dropped == {FIRST}
    assert job.reported == []


@pytest.mark.slow
def test_a_worker_gets_one_finding_and_one_report_however_often_its_round_is_checked(start_job: StartJob) -> None:
    job = start_job()
    job.train()
    job.train(lies=SMALL_LIE)
    job.train(lies={0: ("gradient", lambda gradient: gradient + 300)})

    assert causes(job) == [(FIRST, 2, Trigger.RULE)]
    assert job.reported == [FIRST]


@pytest.mark.parametrize(
    "failing", ["verifier.steps.checker.StepChecker._make_fault", "verifier.court.reporter.Reporter.accuse"]
)
def test_a_false_step_that_was_found_before_a_crash_is_audited_again(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    job = start_job()
    job.train(5)
    job.train(lies=SMALL_LIE)
    choose_round_audit(monkeypatch, 1)
    with monkeypatch.context() as patch:
        patch.setattr(failing, Mock(side_effect=OSError("the disk is full")))
        job.verifier.context.checker.is_drawn = lambda message: message.cursor == 6
        with pytest.raises(OSError, match="full"):
            job.train(lies=SMALL_LIE)

    verifier = job.restart_verifier()
    job.settle()

    assert job.paid_steps() == 4
    assert job.dropped == {FIRST}
    assert job.reported == [FIRST]
    assert verifier.num_runs[0] <= 5  # Each false step is replayed twice, and the honest one once.
