"""Checkpoints and their replay."""

from __future__ import annotations

from dataclasses import replace

import pytest
import safetensors.torch
import torch

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.steps.checkpoint import Checkpoint, apply_gradient
from sentinel_market.engine.steps.merge import apply_merged
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient, quantize_gradient
from sentinel_market.engine.values.tensors import NonFiniteError, save_tensors
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError
from testbed.pipeline import train_step
from tests.unit.support import HonestReplica


def constant_state(value: float, step: int) -> Checkpoint:
    vector = torch.full((256,), value)
    return Checkpoint(weights=vector, first_moment=2 * vector, second_moment=3 * vector, step=step)


@pytest.mark.slow
@pytest.mark.parametrize("bits", [8, 4, 2])
def test_a_verifier_reaches_the_workers_bits_from_bytes_alone(lora: ModelSection, bits: int) -> None:
    job = HonestReplica(lora, bits=bits)
    (model,), (start,) = job.stages, job.checkpoints
    worker_state = start
    published = []
    for position in (4, 7, 10):
        worker_state, update = train_step(model, worker_state, job.batch(), config=job.config, position=position)
        published.append(save_tensors(update.gradient.to_tensors()))

    torch.set_num_threads(2)
    gradients = [
        QuantizedGradient.from_tensors(safetensors.torch.load(data), size=model.size, bits=bits) for data in published
    ]
    replayed = Checkpoint.from_bytes(start.to_bytes(), size=model.size)
    for position, gradient in zip((4, 7, 10), gradients, strict=True):
        replayed = apply_gradient(model, replayed, gradient, config=job.config, position=position)
    assert replayed.digest() == worker_state.digest() != start.digest()
    assert replayed.step == 4


def test_the_position_sets_the_learning_rate_and_not_the_bias_correction(lora: ModelSection) -> None:
    job = HonestReplica(lora, steps=0)
    (model,) = job.stages
    start = replace(job.checkpoints[0], weights=torch.zeros(model.size))
    state = apply_gradient(model, start, quantize_gradient(torch.ones(model.size), 8), config=job.config, position=12)
    assert float(state.weights[0]) == pytest.approx(-job.config.learning_rate_at(12), rel=1e-5)


def test_moments_that_overflow_are_an_error(lora: ModelSection) -> None:
    job = HonestReplica(lora, steps=0)
    gradient = quantize_gradient(torch.full((job.stages[0].size,), 1e25), 32)
    with pytest.raises(NonFiniteError):
        apply_gradient(job.stages[0], job.checkpoints[0], gradient, config=job.config, position=0)


@pytest.mark.parametrize(
    "change",
    [
        {"step": -1},
        {"step": 2**62},
        {"second_moment": -torch.ones(256)},
        {"weights": torch.full((256,), torch.nan)},
        {"first_moment": torch.ones(255)},
    ],
)
def test_a_hostile_checkpoint_has_another_digest_and_is_refused(change: dict[str, object]) -> None:
    state = constant_state(1.0, 1)
    assert replace(state, **change).digest() != state.digest()
    with pytest.raises(MalformedError):
        Checkpoint.from_bytes(replace(state, **change).to_bytes(), size=256)


@pytest.mark.parametrize("size", [256, 1024, 2560, 10_240, 256_000])
def test_the_file_has_the_bytes_that_safetensors_writes(size: int) -> None:
    vectors = {name: torch.rand(size) for name in ("weights", "first_moment", "second_moment")}
    expected = safetensors.torch.save(vectors | {"step": torch.tensor(7)})
    state = Checkpoint(**vectors, step=7)
    assert state.to_bytes() == expected
    assert state.digest() == digest_blob(expected)
    assert Checkpoint.from_bytes(expected, size=size).to_bytes() == expected


def test_a_file_of_the_right_size_with_another_header_is_refused() -> None:
    with pytest.raises(MalformedError):
        Checkpoint.from_bytes(constant_state(1.0, 1).to_bytes().replace(b"F32", b"I32"), size=256)


def test_changing_a_state_leaves_the_callers_bytes_alone() -> None:
    data = constant_state(1.0, 1).to_bytes()
    Checkpoint.from_bytes(data, size=256).weights.zero_()
    assert data == constant_state(1.0, 1).to_bytes()


def test_a_state_of_local_steps_has_two_vectors() -> None:
    data = Checkpoint.from_weights(torch.ones(256_000), local_steps=2).to_bytes()

    assert 0 < len(data) - 8 * 256_000 < 512
    assert Checkpoint.from_bytes(data, size=256_000).digest() == digest_blob(data)
    assert safetensors.torch.load(data)["weights"].all()


def test_a_run_with_or_without_local_steps_continues_the_state_of_the_other(lora: ModelSection) -> None:
    job = HonestReplica(lora, steps=0)
    (model,), (plain,) = job.stages, job.checkpoints
    local = Checkpoint.from_weights(plain.weights, local_steps=2)
    update = quantize_gradient(torch.ones(model.size), 8)

    for config in (job.config, replace(job.config, local_steps=2)):
        states = [apply_merged(model, state, update, config=config, steps=range(2)) for state in (plain, local)]
        assert states[0].digest() == states[1].digest()
        assert len(states[0].second_moment) == (model.size if config.local_steps == 1 else 0)
