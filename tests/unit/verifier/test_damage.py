"""A job refuses weights that make true steps cheap, and stops when true steps no longer train it."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from lab.attacks.weights import make_cheap
from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.models.layout import get_parameter_specs
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.merge import OUTER_MOMENTUM
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.engine.steps.step import compute_gradient
from sentinel_market.engine.values.batches import make_batch
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.messages import RoundMessage
from sentinel_market.protocol.settlement import StepTotals
from testbed.corpus import small_llama
from testbed.scripted_job import ROUNDS, ScriptedJob, scale
from tests.unit.verifier.pay import hold_replays
from verifier.audits.auditor import Auditor
from verifier.checkpoints.manager import CheckpointManager
from verifier.checkpoints.weights import count_start_rows

DISTANCE = 127 / 4096
"""An update of 8 bits can move a weight by exactly this much."""
TOO_HIGH_RATE = {"local_steps": 2, "learning_rate": 5.0}


def make_model(num_layers: int) -> ModelSection:
    return small_llama(dim=32, num_layers=num_layers, num_heads=4, num_kv_heads=4, ffn_dim=64, seq_len=16)


def start_pretraining(directory: Path, *, stages: int = 1, **settings: Any) -> ScriptedJob:
    """Start a job that trains all weights of a Llama, with one layer in each stage."""
    defaults = {"replicas": 2, "steps": 1000, "schedule": "constant", "warmup_steps": 0, "weight_decay": 0.0, "bits": 8}
    rounds = replace(ROUNDS, seconds=2)
    return ScriptedJob(make_model(stages), directory, stages=stages, rounds=rounds, **(defaults | settings)).start()


@dataclass
class LastMove:
    """A stage's healthy `start`, from which subtracting `DISTANCE * signs` gives the cheap weights `goal`."""

    start: Checkpoint
    signs: Tensor
    goal: Tensor


def plan_last_move(kind: str, stage: int = 0, num_stages: int = 1) -> LastMove:
    model = make_model(num_stages)
    layout = StageLayout(model, stage, num_stages, get_parameter_specs(model, stage, num_stages))
    weights = (layout.initial_weights(0) * 1024).round() / 1024  # Sums of these numbers are exact.
    goal = make_cheap(layout, weights, kind)
    signs = torch.randn(layout.size).sign() * (goal != weights)
    return LastMove(Checkpoint.from_weights(goal + DISTANCE * signs), signs, goal)


def finish_replays(job: ScriptedJob) -> None:
    job.verifier.replays.is_held = False
    job.wait(12)


def has_ended_as_damaged(job: ScriptedJob) -> bool:
    failure = job.last_round.failure
    return failure is not None and failure.cause is Cause.DAMAGED and job.snapshot.job.payroll.damaged


def list_left_out(job: ScriptedJob) -> list[Sequence[int]]:
    return [message.left_out for message in job.messages(RoundMessage) if message.record.work]


# The merge refuses cheap weights.


@pytest.mark.slow
def test_a_cheat_with_all_slots_cannot_steer_the_head_and_the_last_norm_to_zero(tmp_path: Path) -> None:
    job = start_pretraining(tmp_path, local_steps=2, learning_rate=1.0)
    [model] = job.build_stages()
    hold_replays(job)  # A real cheat would come back with new accounts.
    for _ in range(12):
        [state] = job.rebuild()
        distance = state.weights - make_cheap(model, state.weights, "dead head")
        change = (distance - OUTER_MOMENTUM**2 * state.first_moment) / (1 + OUTER_MOMENTUM)
        for replica in range(2):
            job.forge(replica, state.weights, change, steps=2)
        job.settle()

    batch = make_batch(job.corpus.train, list(range(8)), 8)
    _, gradient = compute_gradient(model, job.rebuild()[0].weights, batch, config=training_config(job.spec))
    assert max(spec.view(gradient).abs().max() for spec in model.specs if spec.layer == 0) > 1e-12


@pytest.mark.slow
def test_the_merge_leaves_out_the_move_to_cheap_weights(tmp_path: Path) -> None:
    move = plan_last_move("tiny MLP")  # The noise of the outer step is too small to undo this.
    job = start_pretraining(tmp_path, steps=4, local_steps=2, learning_rate=0.1, start_states=[move.start])
    for replica in range(2):
        job.forge(replica, move.start.weights, DISTANCE * move.signs, steps=2)
    job.settle()

    assert not torch.allclose(job.rebuild()[0].weights, move.goal)
    assert any(list_left_out(job))


@pytest.mark.parametrize("lost", ["the disk", "the first weights"])
def test_a_restarted_verifier_still_compares_with_the_first_weights(tmp_path: Path, lost: str) -> None:
    start = Checkpoint.from_weights(plan_last_move("few neurons").goal)
    job = start_pretraining(tmp_path, learning_rate=0.01, start_states=[start])

    def count() -> int:
        context = job.verifier.context
        return count_start_rows(context, CheckpointManager(context.session, context.stages))

    start_rows = count()
    job.train_round()
    if lost == "the disk":
        job.party = replace(job.party, directory=tmp_path / "empty")
    else:
        for digest in CheckpointManifest.from_bytes(job.storage.blobs.pop(job.spec.start.checkpoint)).stages:
            del job.storage.blobs[digest]
    job.restart_verifier()

    assert count() == start_rows


def test_a_continued_job_is_compared_with_its_own_first_weights(tmp_path: Path) -> None:
    states = [Checkpoint.from_weights(plan_last_move("few neurons", stage, 2).goal) for stage in range(2)]
    context = start_pretraining(tmp_path, stages=2, start_states=states).verifier.context

    start_weights = CheckpointManager(context.session, context.stages).read_start_weights()

    for weights, state in zip(start_weights, states, strict=True):
        assert torch.equal(weights, state.extract_weights())


def test_an_honest_pipeline_is_paid_although_its_first_weights_have_dead_neurons(tmp_path: Path) -> None:
    states = [Checkpoint.from_weights(plan_last_move("few neurons", stage, 2).goal) for stage in range(2)]
    job = start_pretraining(tmp_path, stages=2, steps=4, local_steps=1, start_states=states)
    job.train_round()
    job.train_round()
    finish_replays(job)

    assert job.snapshot.job.payroll.steps == StepTotals(released=8)


# Three rounds in a row whose true steps are left out end a job.


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.slow
def test_a_too_high_rate_ends_the_job_as_damaged_and_its_workers_are_paid(tmp_path: Path, restarts: bool) -> None:
    job = start_pretraining(tmp_path, **TOO_HIGH_RATE)
    for _ in range(3):
        assert not job.records[-1].last
        hold_replays(job)
        job.train_round()
        if restarts:
            job.restart_verifier()
        finish_replays(job)

    assert has_ended_as_damaged(job)
    assert job.snapshot.job.payroll.steps.released == 12
    assert job.findings == []


@pytest.mark.parametrize("restarts", [False, True])
def test_damage_that_is_found_after_the_last_record_reaches_the_chain_before_the_last_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    # An untrained job also sets `payroll.damaged`, which would hide a missing report of the damage.
    monkeypatch.setattr("verifier.audits.merges.MIN_MERGED_PERCENT", 0)
    job = start_pretraining(tmp_path, steps=12, **TOO_HIGH_RATE)
    job.train_round()
    job.train_round()
    with monkeypatch.context() as patch:  # All periods pass, while the suspects cannot be replayed.
        patch.setattr(Auditor, "_can_start", lambda *_: False)
        patch.setattr("verifier.audits.auditor.list_flags", lambda *_: [])
        patch.setattr("sentinel_market.verification.periods.replaces_kept", lambda *_, **__: True)
        job.restart_verifier()
        job.train_round()
    assert job.records[-1].last
    assert not job.snapshot.job.is_settled

    if restarts:
        job.restart_verifier()
    job.wait(3)
    assert job.snapshot.job.payroll.damaged
    assert job.snapshot.job.payroll.steps == StepTotals(released=12)


@pytest.mark.parametrize("false_rounds", [(0, 1, 2), (1,)], ids=["always", "once"])
def test_false_updates_that_are_left_out_end_no_job(tmp_path: Path, false_rounds: Sequence[int]) -> None:
    job = start_pretraining(tmp_path, **TOO_HIGH_RATE)
    lies = dict.fromkeys(job.workers, ("gradient", scale(-1)))
    hold_replays(job)
    for index in range(3):
        job.train_round(lies=lies if index in false_rounds else None)
    finish_replays(job)
    job.train_round()  # A record with drops waits for the updates that can still come.

    assert [len(left_out) for left_out in list_left_out(job)[:3]] == [2, 2, 2]
    assert not job.records[-1].last
    assert job.dropped
