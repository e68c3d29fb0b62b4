"""What a verifier relies on in any `Stage`. The toy model of its tests must behave like the real one."""

from functools import cache

import pytest
import torch

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.round import compute_pipeline_updates, compute_update
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import evaluate
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.verification.claims import digest_update
from testbed.toy_model import ToyModel
from tests.unit.engine.support import Replica
from tests.unit.support import corpus

pytestmark = pytest.mark.parametrize("model_type", [StageModel, ToyModel])


@cache
def build_stages(model_type: type[Stage], section: ModelSection, num_stages: int) -> list[Stage]:
    return [model_type(section, stage, num_stages) for stage in range(num_stages)]


def make_replica(model_type: type[Stage], section: ModelSection, num_stages: int, **settings: float) -> Replica:
    replica = Replica(section, num_stages, steps=0, **settings)
    replica.stages = build_stages(model_type, section, num_stages)
    return replica


def make_rows(num_steps: int = 2) -> LocalSteps:
    rows = corpus().train
    return LocalSteps(rows.tokens[: 4 * num_steps], rows.targets[: 4 * num_steps], 0, num_steps)


@pytest.mark.parametrize("num_stages", [1, 3])
def test_a_round_replays_only_from_its_own_weights(
    model_type: type[Stage], lora: ModelSection, num_stages: int
) -> None:
    replica = make_replica(model_type, lora, num_stages, local_steps=2)

    def digest_round() -> list[str]:
        weights = [state.weights for state in replica.checkpoints]
        updates = compute_pipeline_updates(replica.stages, weights, make_rows(), config=replica.config)
        return [digest_update(update) for update in updates]

    earlier = digest_round()
    assert digest_round() == earlier
    replica.advance()
    assert set(digest_round()).isdisjoint(earlier)


@pytest.mark.parametrize("num_stages", [1, 3])
def test_the_gradient_of_each_stage_predicts_the_loss(
    model_type: type[Stage], lora: ModelSection, num_stages: int
) -> None:
    replica = make_replica(model_type, lora, num_stages, bits=32, max_grad_norm=1e9)
    weights = [state.weights for state in replica.checkpoints]
    loss = evaluate(replica.stages, weights, replica.batch(), config=replica.config).loss

    for stage, step in enumerate(replica.run_step()):
        gradient = step.gradient
        moved = [*weights[:stage], weights[stage] - 1e-3 * gradient / gradient.square().sum(), *weights[stage + 1 :]]
        moved_loss = evaluate(replica.stages, moved, replica.batch(), config=replica.config).loss
        assert loss - moved_loss == pytest.approx(1e-3, rel=0.1)


def test_weights_that_are_not_finite_give_no_update(model_type: type[Stage], lora: ModelSection) -> None:
    replica = make_replica(model_type, lora, 1, local_steps=2)
    (model,) = replica.stages
    with pytest.raises(NonFiniteError):
        compute_update(model, torch.full([model.size], torch.nan), make_rows(), config=replica.config)


def test_local_steps_keep_their_bits_if_another_step_interrupts_them(
    model_type: type[Stage], lora: ModelSection
) -> None:
    replica = make_replica(model_type, lora, 1, local_steps=2)
    (model,), weights = replica.stages, replica.checkpoints[0].weights
    config, batch = replica.config, make_rows()

    def interrupt(_: float) -> None:
        model.pause_local_steps()
        replica.run_step()
        model.resume_local_steps()

    update = compute_update(model, weights, batch, config=config)
    interrupted = compute_update(model, weights, batch, config=config, after_local_step=interrupt)
    assert update.gradient.dequantize().any()
    assert digest_update(interrupted) == digest_update(update)
