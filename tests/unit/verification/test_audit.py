"""Honest work passes its audit whatever its inputs are, and one wrong bit does not."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import get_args

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.config.boundaries import ActivationBits
from sentinel_market.engine.config.spec import GradientBits, ModelSection
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.step import Update
from sentinel_market.engine.values.gradient import present_tensors
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.claims import StepClaim, digest_update
from sentinel_market.verification.rules import find_broken_rule
from testbed.models import load_test_model
from testbed.pipeline import Lie
from tests.unit.support import HonestReplica

PRECISIONS = pytest.mark.parametrize("precision", ["fp32", "bf16"])


def audit_stages(job: HonestReplica, claims: list[StepClaim]) -> list[bool]:
    return [audit_claim(model, claims[model.stage], job.config).passed for model in job.stages]


def flip_lowest_bit(tensor: Tensor) -> Tensor:
    flipped = tensor.contiguous().clone()
    flipped.view(-1).view(torch.uint8)[-1 if tensor.dtype == torch.uint8 else 0] ^= 1
    return flipped


def with_one_flipped_bit(update: Update) -> Iterator[Update]:
    """Yield a copy of the update for each of its tensors."""
    for index, output in enumerate(update.outputs):
        for name, tensor in present_tensors(output).items():
            outputs = list(update.outputs)
            outputs[index] = replace(output, **{name: flip_lowest_bit(tensor)})
            yield replace(update, outputs=tuple(outputs))
    for name in ("codes", "scales"):
        if (tensor := getattr(update.gradient, name, None)) is not None:
            yield replace(update, gradient=replace(update.gradient, **{name: flip_lowest_bit(tensor)}))


def message_claims(claim: StepClaim) -> list[StepClaim]:
    """Return the claims of the tensor messages about a step's first microbatch."""
    microbatch, output = claim.batch.microbatches[0], claim.update.outputs[0]
    parts = [(microbatch, output)]
    if output.activation is not None:
        parts.append((replace(microbatch, output_gradient=None), replace(output, input_gradient=None)))
    return [
        StepClaim(claim.weights, replace(claim.batch, microbatches=(inputs,)), Update((outputs,), None))
        for inputs, outputs in parts
    ]


@pytest.mark.parametrize(
    ("precision", "activation_bits"),
    [("fp32", None), ("bf16", None), *(("fp32", bits) for bits in get_args(ActivationBits))],
)
@pytest.mark.parametrize("stage", range(3))
def test_one_flipped_bit_in_any_signed_output_fails(
    lora: ModelSection, precision: str, activation_bits: int | None, stage: int
) -> None:
    job = HonestReplica(lora, 3, precision=precision, activation_bits=activation_bits)
    model, whole_step = job.stages[stage], job.claims()[stage]
    for claim in (whole_step, *message_claims(whole_step)):
        assert audit_claim(model, claim, job.config).passed
        for update in with_one_flipped_bit(claim.update):
            result = audit_claim(model, replace(claim, update=update), job.config)
            assert not result.passed
            assert result.result == digest_update(claim.update)


@pytest.mark.parametrize("bits", get_args(GradientBits))
def test_the_reason_names_the_tensor_and_its_distance(lora: ModelSection, bits: int) -> None:
    job = HonestReplica(lora, bits=bits)
    (claim,) = job.claims(Lie(0, "gradient", lambda gradient: 1.01 * gradient))
    assert audit_claim(job.stages[0], claim, job.config).reason.startswith("its gradient is 1 % off")


@pytest.mark.slow
@pytest.mark.parametrize(("stage", "kind"), [(1, "activation"), (1, "input_gradient"), (1, "gradient"), (2, "losses")])
def test_only_the_stage_that_lied_fails(lora: ModelSection, stage: int, kind: str) -> None:
    job = HonestReplica(lora, 3)
    claims = job.claims(Lie(stage, kind, lambda tensor: tensor / 2))
    assert audit_stages(job, claims) == [index != stage for index in range(3)]


@pytest.mark.slow
@PRECISIONS
def test_activation_checkpointing_and_the_layout_of_inputs_change_no_bit(lora: ModelSection, precision: str) -> None:
    job = HonestReplica(lora, 3, precision=precision)
    claim = job.claims()[1]
    microbatches = tuple(
        replace(microbatch, activation=microbatch.activation.mT.contiguous().mT)
        for microbatch in claim.batch.microbatches
    )
    claim = replace(claim, batch=replace(claim.batch, microbatches=microbatches))
    assert audit_claim(StageModel(lora, 1, 3, checkpoint_activations=True), claim, job.config).passed


def test_rules_refuse_noise_and_negative_losses_in_the_first_step(lora: ModelSection) -> None:
    job = HonestReplica(lora, steps=0, bits=2, max_grad_norm=0.1)
    lies = [None, Lie(0, "gradient", lambda gradient: 300 * gradient), Lie(0, "losses", torch.neg)]
    honest, noise, negative = (find_broken_rule(job.stages[0], job.claims(lie)[0], job.config) for lie in lies)
    assert honest is None
    assert "norm" in noise
    assert "negative" in negative


def test_rules_refuse_a_value_between_two_parameters(lora: ModelSection) -> None:
    job = HonestReplica(lora, steps=0, bits=32)
    (model,) = job.stages
    padding = next(spec.offset + spec.size for spec in model.specs if spec.padded_size > spec.size)
    (claim,) = job.claims(Lie(0, "gradient", lambda gradient: gradient.index_fill(0, torch.tensor(padding), 1e-6)))
    assert "between two parameters" in find_broken_rule(model, claim, job.config)


def get_parameter(job: HonestReplica, suffix: str) -> Tensor:
    return next(spec for spec in job.stages[0].specs if spec.name.endswith(suffix)).view(job.checkpoints[0].weights)


def cancel_in_adapter(job: HonestReplica) -> None:
    """Two equal rows of A meet opposite columns of B, so only rounding is left of their product."""
    matrix_a, matrix_b = (get_parameter(job, f"0.mlp.down_proj.lora_{name}.default.weight") for name in "AB")
    matrix_a[0] = matrix_a[3] = 1e8 * matrix_a[0]
    matrix_b[:, 0] = torch.randn(len(matrix_b))
    matrix_b[:, 3] = -matrix_b[:, 0]


def saturate_attention(job: HonestReplica) -> None:
    get_parameter(job, "1.self_attn.k_proj.weight").mul_(1e6)


def offset_layer_norm(job: HonestReplica) -> None:
    get_parameter(job, "wpe.weight").add_(1e6)


def amplify_subnormals(job: HonestReplica) -> None:
    get_parameter(job, "0.self_attn.v_proj.lora_A.default.weight").normal_(std=1e-40)
    get_parameter(job, "0.self_attn.v_proj.lora_B.default.weight").normal_(std=1e18)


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
    folders: dict[str, Path], family: str, method: str, craft: Callable[[HonestReplica], None], precision: str
) -> None:
    job = HonestReplica(load_test_model(folders[family], method=method), bits=32, precision=precision)
    craft(job)
    honest, false = job.claims(), job.claims(Lie(0, "gradient", flip_lowest_bit))
    job.stages = [StageModel(job.stages[0].section)]
    assert audit_stages(job, honest) == [True]
    assert audit_stages(job, false) == [False]


def test_a_replay_that_overflows_fails_and_has_a_result_to_report(lora: ModelSection) -> None:
    job = HonestReplica(lora, 2)
    claim = job.claims()[0]
    for microbatch in claim.batch.microbatches:
        microbatch.output_gradient.sign_().mul_(1e38)
    result = audit_claim(job.stages[0], claim, job.config)
    assert not result.passed
    assert result.has_diverged
    assert result.result is not None
