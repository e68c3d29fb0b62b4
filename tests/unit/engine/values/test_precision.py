"""A base of 16 bits, autocast, and the tensors between stages."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection, Precision
from sentinel_market.engine.layers.base_weights import layers
from sentinel_market.engine.models.base_model import require_base_model
from sentinel_market.engine.steps.payloads import load_boundary, save_boundary
from sentinel_market.engine.steps.step import compute_gradient, evaluate, mean_loss, run_passes
from sentinel_market.engine.values.codecs.boundaries import FloatCodec
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.utils.errors import ConfigError, MalformedError
from testbed.models import is_mapped_from_store, load_test_model
from tests.unit.engine.support import Replica


def compute_job_gradient(job: Replica, precision: Precision = "fp32") -> Tensor:
    config = replace(job.config, precision=precision)
    return compute_gradient(job.stages[0], job.checkpoints[0].weights, job.batch(), config=config)[1]


def distance(tensor: Tensor, reference: Tensor) -> float:
    return float((tensor.double() - reference.double()).norm() / reference.double().norm())


@pytest.mark.slow
@pytest.mark.parametrize("family", ["gemma-3", "gpt-2"])
def test_a_base_of_16_bits_is_not_copied_and_computes_as_its_fp32_copy(
    folders: dict[str, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str
) -> None:
    from transformers import AutoModelForCausalLM

    monkeypatch.setattr(layers, "max_decoded_elements", lambda _: 500)
    network = AutoModelForCausalLM.from_pretrained(folders[family], dtype=torch.bfloat16)
    network.save_pretrained(tmp_path / "narrow")
    network.float().save_pretrained(tmp_path / "wide")
    wide, narrow = (
        Replica(load_test_model(tmp_path / "wide")),
        Replica(load_test_model(tmp_path / "narrow")),
    )
    wide.checkpoints = narrow.checkpoints
    model = narrow.stages[0]
    assert model.section.base_bits == 16
    assert wide.stages[0].section.base_bits == 32

    kept: list[Tensor] = []
    with torch.autograd.graph.saved_tensors_hooks(lambda tensor: kept.append(tensor) or tensor, lambda tensor: tensor):
        assert distance(compute_job_gradient(narrow), compute_job_gradient(wide)) < 1e-4
    kept_in_16_bits = [tensor for tensor in kept if tensor.dtype == torch.bfloat16]
    assert kept_in_16_bits
    assert all(map(is_mapped_from_store, kept_in_16_bits))


def test_a_job_cannot_understate_the_size_of_its_base(lora: ModelSection) -> None:
    with pytest.raises(ConfigError, match="weights of 16 bits, and it has 32"):
        require_base_model(replace(lora, base_bits=16))


@pytest.mark.slow
def test_the_gradient_in_bf16_is_that_of_fp32_up_to_rounding(lora: ModelSection) -> None:
    job = Replica(lora)
    assert 1e-3 < distance(compute_job_gradient(job, "bf16"), compute_job_gradient(job)) < 1e-1


@pytest.mark.parametrize("size", [0.0, 1e-38, 1e-12, 1.0, 1e6, 1e30])
def test_activations_travel_in_16_bits_and_arrive_as_they_were_signed(lora: ModelSection, size: float) -> None:
    job = Replica(lora, 2, steps=0, precision="bf16")
    microbatch = job.batch().microbatches[0]
    exact = size * torch.randn(*microbatch.tokens.shape, lora.dim) ** 5
    signed = FloatCodec(torch.bfloat16).encode(exact)
    blob = save_boundary("forward", signed)

    assert torch.equal(load_boundary(blob, "forward", exact.shape, job.config), signed)
    assert len(blob) < 2 * exact.numel() + 200
    assert size < 1e-30 or distance(signed.float(), exact) < 0.01
    in_fp32 = save_boundary("forward", exact)
    with pytest.raises(MalformedError):
        load_boundary(in_fp32, "forward", exact.shape, job.config)


def test_an_activation_that_is_rounded_to_infinity_is_not_signed() -> None:
    with pytest.raises(NonFiniteError):
        FloatCodec(torch.bfloat16).encode(torch.full((1, 1, 1), torch.finfo(torch.float32).max))


def test_the_validation_loss_is_computed_in_the_precision_of_the_job(lora: ModelSection) -> None:
    job = Replica(lora)
    model, weights, batch = job.stages[0], job.checkpoints[0].weights, job.batch()
    losses = []
    for config in (replace(job.config, precision="bf16"), job.config):
        losses.append(evaluate([model], [weights], batch, config=config).loss)
        assert losses[-1] == mean_loss(run_passes(model, weights, batch, config=config))
    assert losses[0] != losses[1]
