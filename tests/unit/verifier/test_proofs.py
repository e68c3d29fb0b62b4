"""An honest verifier proves all that it owes for its records and settlements, whatever it draws and whatever fails."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import torch

from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.values.batches import Batch, Microbatch
from sentinel_market.node.outbox import SEND_ONCE
from sentinel_market.protocol.messages import AuditMessage
from sentinel_market.protocol.settlement import Settlement
from testbed.in_memory import JOB
from testbed.scripted_job import FIRST, ROUNDS, SMALL_LIE, LocalStage, ScriptedJob, StartJob
from tests.unit.verifier.test_audits import choose_round_audit

SWARM: dict[str, Any] = {"replicas": 2, "local_steps": 2}


@pytest.fixture(autouse=True)
def _draw_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("verifier.steps.checker.is_drawn", lambda *_, rate: rate == 1)


def assert_all_proven(job: ScriptedJob, *, owed: int) -> None:
    tally = job.tally_audits()
    assert tally.owed == owed
    assert tally.proven == owed


@pytest.mark.parametrize("stages", [1, 2])
def test_a_verifier_that_draws_nothing_proves_each_worker_once_in_a_record(start_job: StartJob, stages: int) -> None:
    job = start_job(stages=stages, num_audits=25, rounds=replace(ROUNDS, steps=8))
    job.train(8)
    job.train(8)

    assert_all_proven(job, owed=2 * stages)
    assert len(job.list_proven()) == 3  # The first step is audited too, as the qualifying step.


@pytest.mark.slow
def test_stages_whose_gradients_vanish_in_different_steps_are_all_proven(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("verifier.rounds.solo.secrets.randbelow", lambda _: 0)
    # This bound puts the gradients at the edge below which they are quantized to zero.
    job = start_job(stages=2, max_grad_norm=6.1e-28, num_audits=0, rounds=replace(ROUNDS, steps=8))
    for _ in range(6):
        job.train(8)

    assert any(proof.signature is None for proof in job.messages(AuditMessage))
    assert job.tally_audits().overdue == 0


def test_a_record_is_covered_by_a_proof_before_it(start_job: StartJob) -> None:
    job = start_job()
    job.train(4)
    kinds = [signed.message.kind for signed in job.storage.feed if signed.message.kind in ("audit", "round")]

    assert kinds[-2:] == ["audit", "round"]


def zero_gradients(monkeypatch: pytest.MonkeyPatch, batches: list[Batch]) -> None:
    """Give these batches a gradient of zeros, at the worker and in each replay."""
    run_microbatches, accumulated_gradient = LocalStage.run_microbatches, LocalStage.accumulated_gradient
    flat_tokens = [batch.microbatches[0].tokens for batch in batches]
    is_flat = {}

    def run(stage: LocalStage, microbatches: list[Microbatch], *args: object) -> object:
        is_flat[stage] = any(torch.equal(microbatches[0].tokens, tokens) for tokens in flat_tokens)
        return run_microbatches(stage, microbatches, *args)

    def read_gradient(stage: LocalStage) -> torch.Tensor:
        gradient = accumulated_gradient(stage)
        return torch.zeros_like(gradient) if is_flat[stage] else gradient

    monkeypatch.setattr(LocalStage, "run_microbatches", run)
    monkeypatch.setattr(LocalStage, "accumulated_gradient", read_gradient)


@pytest.mark.parametrize(("gradients", "owed"), [((0, 0, 0, 0), 0), ((0, 1, 0, 0), 1)])
def test_a_step_with_a_gradient_is_proven_if_the_last_audit_takes_one_without(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, gradients: tuple[int, ...], owed: int
) -> None:
    job = start_job()
    choose_round_audit(monkeypatch, 4)
    flat_cursors = [4 + index for index, has_gradient in enumerate(gradients) if not has_gradient]
    zero_gradients(monkeypatch, [train_batch(job.spec, job.corpus, 0, cursor) for cursor in flat_cursors])
    for _ in range(8):
        job.train()

    assert job.paid_steps() == 8
    assert_all_proven(job, owed=1 + owed)


@pytest.mark.parametrize("is_killed", [False, True])
def test_proofs_are_sent_again_to_a_coordinator_that_has_lost_them(start_job: StartJob, is_killed: bool) -> None:
    job = start_job(audit="all")
    job.train(4)
    job.storage.lose()
    if is_killed:
        job.restart_verifier()
    job.settle()

    assert_all_proven(job, owed=4)


@pytest.mark.slow
def test_a_verifier_that_is_killed_in_an_outage_sends_an_ended_swarms_proofs(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("verifier.steps.proofs._BATCH_SIZE", 1)
    job = start_job(**SWARM, steps=8, num_audits=2)
    job.train_round()
    job.verifier.replays.is_held = True
    job.train_round()
    job.storage.is_down = True
    job.verifier.replays.is_held = False
    for _ in range(3):
        job.verifier.poll(0)
    job.storage.is_down = False
    job.storage.lose()

    verifier = job.restart_verifier()
    job.settle()

    assert_all_proven(job, owed=4)
    assert not verifier.is_active


@pytest.mark.slow
def test_a_damaged_file_loses_only_its_own_proof(start_job: StartJob) -> None:
    job = start_job(audit="all")
    job.train(4)
    min((job.party.directory / JOB / "proofs").iterdir()).write_text("{")
    job.storage.lose()
    job.settle()

    assert len(job.list_proven()) == 3


@pytest.mark.slow
def test_a_failed_period_needs_no_proof(start_job: StartJob) -> None:
    job = start_job(**SWARM, steps=4)
    job.train_round(lies={FIRST: SMALL_LIE[0]})
    job.wait(2)

    assert job.chain.get_job(JOB).payroll.steps.frozen == 2
    assert_all_proven(job, owed=1)


def test_a_pass_is_settled_only_once_its_proof_is_sent(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job = start_job(**SWARM, steps=4)
    settle = job.chain.settle

    def settle_with_proofs(job_id: str, settlements: list[Settlement]) -> object:
        receipt = settle(job_id, settlements)
        assert job.tally_audits().overdue == 0
        return receipt

    monkeypatch.setattr(job.chain, "settle", settle_with_proofs)
    job.verifier.replays.is_held = True
    job.train_round()
    job.storage.is_down = True
    job.verifier.replays.is_held = False
    job.wait(2)
    job.storage.is_down = False
    job.settle()

    assert_all_proven(job, owed=2)


def test_sent_proofs_take_no_memory(start_job: StartJob) -> None:
    job = start_job()
    job.train()
    session = job.verifier.session

    assert job.list_proven() == [0]
    assert session.feed.messages(AuditMessage) == []
    assert SEND_ONCE not in session.outbox.labels()
