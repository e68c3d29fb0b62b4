"""Training all weights of a mixture of experts, with the load-balancing loss."""

import sys
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import pytest
import torch
from torch import Tensor
from torch.nn import functional
from transformers import AutoModelForCausalLM

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import IGNORED, token_ids
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.engine.optim.inner_optimizer import orthogonalize
from sentinel_market.engine.stages.checks import require_portable, require_trainable
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.round import compute_update
from sentinel_market.engine.steps.row_check import measure_gradient_rows
from sentinel_market.engine.steps.step import compute_gradient, mean_loss
from sentinel_market.engine.values.batches import Batch, LocalSteps, make_batch
from sentinel_market.train.output.weights import trained_tensors, write_full_model
from sentinel_market.utils.errors import ConfigError
from sentinel_market.verification.rules import find_broken_rule
from testbed.models import ALL_CONFIGS, chats, load_test_model
from tests.support.variants import soak, soak_except

pytestmark = pytest.mark.slow

MIXTURES: Final = [name for name, config in ALL_CONFIGS.items() if "num_experts_per_tok" in config]
COEFFICIENT: Final = 0.5
CONFIG: Final = TrainingConfig(steps=8, learning_rate=0.01, batch_size=3, microbatch_size=2, bits=32, max_grad_norm=1e6)
LOCAL: Final = replace(CONFIG, local_steps=2, optimizer="muon", weight_decay=0.0)


def make_model(family: str = "qwen3-moe", **changes: Any) -> ModelSection:
    config = ALL_CONFIGS[family] | {"tie_word_embeddings": False, "router_aux_loss_coef": COEFFICIENT} | changes
    return with_architecture(ModelSection(name=family, method="full", seq_len=16), config)


def make_rows() -> Batch:
    """Return two unequal microbatches without packing, in which some tokens have no target."""
    batch = make_batch(chats().train, [0, 1, 2], 2)
    assert (batch.microbatches[0].targets == IGNORED).any()
    microbatches = [replace(rows, tokens=token_ids(rows.tokens)) for rows in batch.microbatches]
    return replace(batch, microbatches=tuple(microbatches))


def make_local_step() -> LocalSteps:
    data = chats().train
    return LocalSteps(data.tokens[:3], data.targets[:3], position=0, num_steps=1)


def first_gradient(stage: StageModel, config: TrainingConfig = CONFIG) -> Tensor:
    return compute_gradient(stage, stage.initial_weights(0), make_rows(), config=config)[1]


@pytest.mark.parametrize("family", soak_except(MIXTURES, "qwen3-moe", "gpt-oss"))
def test_the_export_has_the_same_loss_and_gradient_in_transformers(family: str, tmp_path: Path) -> None:
    model, batch = make_model(family), make_rows()
    require_trainable(model, 1)
    require_portable(model)
    stage = StageModel(model)
    weights = stage.initial_weights(0)
    outputs, gradient = compute_gradient(stage, weights, batch, config=CONFIG)

    write_full_model(tmp_path, model, trained_tensors(model, [weights]))
    network = AutoModelForCausalLM.from_pretrained(tmp_path, experts_implementation="eager")
    their_loss = sys.modules[type(network).__module__].load_balancing_loss_func
    cross_entropy = balancing = torch.zeros(())
    for rows in batch.microbatches:
        result = network(rows.tokens, output_router_logits=True, use_cache=False)
        mask = rows.targets != IGNORED
        share = mask.sum() / batch.num_targets
        cross_entropy = cross_entropy + share * functional.cross_entropy(result.logits[mask], rows.targets[mask])
        by_layer = [their_loss((logits,), 4, 2, mask) for logits in result.router_logits]
        balancing = balancing + share * torch.stack(by_layer).mean()
    (cross_entropy + COEFFICIENT * balancing).backward()

    assert mean_loss(outputs) == pytest.approx(cross_entropy.item(), abs=1e-5)
    for spec in stage.specs:
        expected = network.get_parameter(spec.name).grad
        if expected is not None:  # Qwen4's indexer gets no gradient.
            assert (spec.view(gradient) - expected).norm() <= 1e-3 * expected.norm() + 1e-7, spec.name

    # The result can be trained further.
    result_model = load_test_model(tmp_path, method="full")
    require_trainable(result_model, 1)
    assert torch.equal(first_gradient(StageModel(result_model)), gradient)


@pytest.mark.parametrize("portable", [False, soak(True)])
def test_a_pipeline_that_recomputes_has_the_gradient_of_the_whole_model(portable: bool) -> None:
    model, batch = make_model("mixtral"), make_rows()
    first = StageModel(model, 0, 2, portable=portable, checkpoint_activations=True, max_kept=1)
    last = StageModel(model, 1, 2, portable=portable)
    for stage in (first, last):
        stage.load_weights(stage.initial_weights(0))

    # Both forward passes come first, so the kept graph is recomputed after another microbatch.
    outputs = first.compute_outputs(batch.microbatches, CONFIG, batch.num_targets)
    for rows, output in zip(batch.microbatches, outputs, strict=True):
        [reply] = last.compute_outputs([replace(rows, activation=output.activation)], CONFIG, batch.num_targets)
        first.compute_outputs([replace(rows, output_gradient=reply.input_gradient)], CONFIG, batch.num_targets)

    joined = torch.cat([first.accumulated_gradient(), last.accumulated_gradient()])
    assert torch.equal(joined, first_gradient(StageModel(model, portable=portable)))


def test_experts_get_their_gradient_in_bf16() -> None:
    model = make_model(num_experts_per_tok=4)  # So rounding changes no token's experts.
    stage = StageModel(model, precision="bf16")
    expected = first_gradient(StageModel(model))
    error = first_gradient(stage, replace(CONFIG, precision="bf16")) - expected
    for spec in stage.specs:
        assert spec.view(error).norm() < 0.1 * spec.view(expected).norm(), spec.name


def test_muon_steps_each_expert_like_a_matrix_of_its_own() -> None:
    stage, batch = StageModel(make_model()), make_local_step()
    weights = stage.initial_weights(0)
    config = replace(LOCAL, learning_rate=0.5)  # The step is far larger than the rounding of the weights.
    [rows], [rate] = batch.batches(config), batch.learning_rates(config)
    _, gradient = compute_gradient(stage, weights, rows, config=CONFIG)
    step = compute_update(stage, weights, batch, config=config).gradient.dequantize()

    stack = next(spec for spec in stage.specs if spec.name.endswith("experts.down_proj"))
    directions = torch.stack([orthogonalize(matrix, config) for matrix in stack.view(gradient)])
    expected = directions * rate * 0.2 * 32**0.5
    assert (stack.view(step) - expected).norm() < 0.03 * expected.norm()


@pytest.mark.parametrize("bits", [1, 4])
def test_experts_without_tokens_stay_in_place_and_break_no_rule(bits: int) -> None:
    stage, batch, config = StageModel(make_model("gpt-oss")), make_local_step(), replace(LOCAL, bits=bits)
    start = stage.initial_weights(0)
    weights = start.clone()
    for spec in stage.specs:
        if spec.name.endswith("router.bias"):
            spec.view(weights)[2:] = -1000

    update = compute_update(stage, weights, batch, config=config)

    assert find_broken_rule(stage, update) is None
    for spec in stage.specs:
        if len(spec.shape) == 3:
            step = spec.view(update.gradient.dequantize()).abs()
            assert step[2:].max() < 0.1 * step[:2].mean()
    rows = [measure_gradient_rows([stage], [values], chats().train, config=config) for values in (start, weights)]
    assert rows[0] == rows[1] > 0


@pytest.mark.parametrize("coefficient", [-0.01, 1e30, float("nan")])
def test_a_coefficient_out_of_range_is_refused(coefficient: float) -> None:
    with pytest.raises(ConfigError, match="router_aux_loss_coef"):
        require_trainable(make_model(router_aux_loss_coef=coefficient), 1)
