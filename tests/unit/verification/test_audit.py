"""Honest work passes its audit whatever its inputs are, and one wrong bit does not."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import get_args

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.config.boundaries import ActivationBits
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.round import compute_update
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.qualifying import equals_replay
from sentinel_market.verification.rules import find_broken_rule
from testbed.models import load_test_model
from tests.unit.verification.support import Job, falsify

PRECISIONS = pytest.mark.parametrize("precision", ["fp32", "bf16"])


@pytest.mark.parametrize(
    ("precision", "activation_bits"),
    [("fp32", None), ("bf16", None), *(("fp32", bits) for bits in get_args(ActivationBits))],
)
@pytest.mark.parametrize("stage", range(3))
def test_one_flipped_bit_in_any_signed_output_fails(
    lora: ModelSection, precision: str, activation_bits: int | None, stage: int
) -> None:
    job = Job(lora, 3, precision=precision, activation_bits=activation_bits)
    model, claim = job.stages[stage], job.claim(stage)

    assert equals_replay(model, claim, job.config)
    for name in ("codes", "scales", "step_losses") if model.is_last else ("codes", "scales"):
        assert not equals_replay(model, falsify(claim, name), job.config)


@pytest.mark.slow
@PRECISIONS
def test_activation_checkpointing_changes_no_bit(lora: ModelSection, precision: str) -> None:
    job = Job(lora, 3, precision=precision)
    assert equals_replay(StageModel(job.spec.model, 1, 3, checkpoint_activations=True), job.claim(1), job.config)


def test_rules_refuse_negative_losses(lora: ModelSection) -> None:
    job = Job(lora)
    (model,), update = job.stages, job.claim().update

    assert find_broken_rule(model, update) is None
    assert "negative" in find_broken_rule(model, replace(update, step_losses=-update.step_losses))


def test_rules_refuse_a_value_between_two_parameters(lora: ModelSection) -> None:
    job = Job(lora, bits=32)
    (model,), update = job.stages, job.claim().update
    padding = next(spec.offset + spec.size for spec in model.specs if spec.padded_size > spec.size)
    gradient = quantize_gradient(update.gradient.dequantize().index_fill(0, torch.tensor(padding), 1e-6), 32)

    assert "between two parameters" in find_broken_rule(model, replace(update, gradient=gradient))


def get_parameter(model: StageModel, weights: Tensor, suffix: str) -> Tensor:
    return next(spec for spec in model.specs if spec.name.endswith(suffix)).view(weights)


def cancel_in_adapter(model: StageModel, weights: Tensor) -> None:
    """Two equal rows of A meet opposite columns of B, so only rounding is left of their product."""
    matrix_a, matrix_b = (get_parameter(model, weights, f"0.mlp.down_proj.lora_{name}.default.weight") for name in "AB")
    matrix_a[0] = matrix_a[3] = 1e8 * matrix_a[0]
    matrix_b[:, 0] = torch.randn(len(matrix_b))
    matrix_b[:, 3] = -matrix_b[:, 0]


def saturate_attention(model: StageModel, weights: Tensor) -> None:
    get_parameter(model, weights, "1.self_attn.k_proj.weight").mul_(1e6)


def offset_layer_norm(model: StageModel, weights: Tensor) -> None:
    get_parameter(model, weights, "wpe.weight").add_(1e6)


def amplify_subnormals(model: StageModel, weights: Tensor) -> None:
    get_parameter(model, weights, "0.self_attn.v_proj.lora_A.default.weight").normal_(std=1e-40)
    get_parameter(model, weights, "0.self_attn.v_proj.lora_B.default.weight").normal_(std=1e15)


@pytest.mark.slow
@PRECISIONS
@pytest.mark.parametrize(
    ("family", "method", "craft"),
    [
        ("llama-3.2", "lora", cancel_in_adapter),
        ("llama-3.2", "lora", amplify_subnormals),
        ("qwen2.5", "full", saturate_attention),
        ("gpt-2", "full", offset_layer_norm),
    ],
)
def test_crafted_weights_neither_frame_a_worker_nor_cover_a_lie(
    folders: dict[str, Path], family: str, method: str, craft: Callable[..., None], precision: str
) -> None:
    job = Job(load_test_model(folders[family], method=method), local_steps=1, bits=32, precision=precision)
    (model,), batch = job.stages, train_batch(job.spec, job.corpus, 0, 0)
    weights = model.initial_weights(0)
    craft(model, weights)
    honest = StepClaim(weights, batch, compute_update(model, weights, batch, config=job.config))

    assert equals_replay(StageModel(model.section), honest, job.config)
    assert not equals_replay(StageModel(model.section), falsify(honest), job.config)


def test_a_replay_that_overflows_fails(lora: ModelSection) -> None:
    job = Job(lora)
    claim = job.claim()
    assert not equals_replay(job.stages[0], replace(claim, weights=torch.full_like(claim.weights, 1e30)), job.config)
