"""A cheat that holds all slots of a job tries to take its budget without computing a step.

First it sends the embedding as its change of weights, in updates of one step. The embedding shrinks until an honest
step overflows, or until the merge leaves such updates out. From then on it sends noise in updates of all steps. After
an overflow, their replays give NaN. Whenever a slot is dropped, the cheat claims it again with a new account.
"""

from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.round import compute_update
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.node.job.catch_up import CachedState, CheckpointSource
from sentinel_market.protocol.causes import Cause
from testbed.in_memory import JOB
from testbed.models import load_test_model, write_model
from testbed.scripted_job import ROUNDS, ScriptedJob

STEPS, LOCAL_STEPS = 2048, 32
BRIEF = replace(ROUNDS, seconds=1)


@dataclass(frozen=True)
class Outcome:
    """The result of the attack."""

    paid_steps: int
    num_slashes: int
    released_steps: int
    has_diverged: bool


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> ModelSection:
    """Each norm amplifies the gradient of a vanishing input. Four layers overflow only with a small epsilon."""
    folder = write_model(tmp_path_factory.mktemp("drain"), "mistral", changes={"rms_norm_eps": 1e-12})
    return load_test_model(folder, method="full")


def overflows(job: ScriptedJob, stage: Stage, weights: Tensor) -> bool:
    try:
        batch = train_batch(job.spec, job.corpus, 0, 0, steps=1)
        compute_update(stage, weights, batch, config=training_config(job.spec))
    except NonFiniteError:
        return True
    return False


def make_change(stage: Stage, weights: Tensor, *, is_noise: bool) -> Tensor:
    change = torch.zeros_like(weights)
    embedding, *others = stage.specs
    if is_noise:
        for spec in others:
            spec.view(change).normal_(std=1e-6)
    else:
        embedding.view(change).copy_(embedding.view(weights))
    return change


def make_start(model: ModelSection, embedding_scale: float) -> Checkpoint:
    """Return a model that predicts nothing yet, as in pretraining, so that the attack does not raise its loss."""
    stage = StageModel(model)
    state = Checkpoint.initial(stage, 0)
    embedding, *_, head = stage.specs
    embedding.view(state.weights).mul_(embedding_scale)
    head.view(state.weights).mul_(0.01)
    return state


def play_drain(model: ModelSection, directory: Path, *, seed: int, embedding_scale: float = 1.0) -> Outcome:
    start = make_start(model, embedding_scale)
    settings = {"steps": STEPS, "local_steps": LOCAL_STEPS, "learning_rate": 0.5, "schedule": "constant"}
    job = ScriptedJob(model, directory, replicas=2, seed=seed, rounds=BRIEF, start_states=[start], **settings)
    job.start()
    [stage], cached = job.build_stages(), CachedState()
    source = CheckpointSource(job.party.coordinator, JOB, job.spec)
    was_left_out = False
    while True:
        snapshot = job.snapshot
        state = source.rebuild(stage, job.chain.iter_records(snapshot.job), cached=cached)
        cached = CachedState(state, steps=snapshot.plan.recorded_steps)
        has_diverged = overflows(job, stage, state.weights)
        if snapshot.job.has_ended:
            break
        is_noise = has_diverged or was_left_out
        for number, slot in enumerate(snapshot.job.slots):
            if slot.vacant:
                job.claim(number)
        for replica in snapshot.plan.replicas:
            change = make_change(stage, state.weights, is_noise=is_noise)
            job.forge(replica.replica, state.weights, change, steps=replica.steps if is_noise else 1)
        assert job.wait_for_record(limit=200)
        was_left_out |= bool(job.last_round.left_out)

    num_slashes = sum(ruling.outcome == "upheld" for ruling in job.judge_reports())
    released_steps = job.snapshot.job.payroll.steps.released
    outcome = Outcome(job.records[-1].total_steps, num_slashes, released_steps, has_diverged)
    print(f"{len(job.records)} records, {outcome}")  # noqa: T201
    if outcome.paid_steps < STEPS:
        assert job.last_round.failure.cause is Cause.DIVERGED
    return outcome


def test_the_drain_ends_as_diverged_and_its_noise_is_slashed(model: ModelSection, tmp_path: Path) -> None:
    outcome = play_drain(model, tmp_path, seed=0, embedding_scale=1e-20)  # This skips most of the first phase.

    assert outcome.has_diverged
    assert outcome.paid_steps < STEPS
    assert outcome.num_slashes > 0
    assert outcome.released_steps == 0


@pytest.mark.soak
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", range(5))
def test_the_drain_earns_nothing(model: ModelSection, tmp_path: Path, seed: int) -> None:
    outcome = play_drain(model, tmp_path, seed=seed)

    assert outcome.num_slashes > 0
    assert outcome.released_steps == 0
