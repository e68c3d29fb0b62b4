"""The small state of local steps loses no small step, and adds no error of its start to an update."""

import math
from collections.abc import Iterable
from dataclasses import replace

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.conformance.vectors import normals
from sentinel_market.engine.models.layout import ParameterSpec
from sentinel_market.engine.optim.inner_optimizer import InnerOptimizer
from sentinel_market.engine.optim.state import decode_bf16, decode_blocks, encode_weights, round_weights

CONFIG = TrainingConfig(steps=8, learning_rate=0.01, local_steps=4, max_grad_norm=1e9)
SPEC = ParameterSpec("matrix", (64, 64), 0, decay=False, is_hidden_matrix=True)
SCALE = 2.0**-14
"""The scale of weights between 1 and 2."""


def take_steps(gradients: Iterable[float], lr: float, config: TrainingConfig = CONFIG) -> tuple[Tensor, InnerOptimizer]:
    """Return by how much the weights have fallen, and their optimizer."""
    weights = torch.full(SPEC.shape, 1.5)
    optimizer = InnerOptimizer({SPEC: weights}, config)
    for gradient in gradients:
        weights.grad = torch.full(SPEC.shape, gradient)
        optimizer.start_step(lr)
        optimizer.step_all_groups()
    return 1.5 - weights, optimizer


@pytest.mark.parametrize(("name", "bytes_per_weight"), [("muon", 3), ("adamw", 6)])
def test_the_state_is_small(name: str, bytes_per_weight: int) -> None:
    _, optimizer = take_steps([1.0], 0.01, replace(CONFIG, optimizer=name))
    [chunk] = optimizer.chunks
    assert sum(tensor.nbytes for tensor in chunk.tensors) <= 1.02 * bytes_per_weight * SPEC.size


@pytest.mark.parametrize("largest", [0.0, 1e-20, 1.0, 2 - SCALE, 2 - 0.9 * SCALE, 2 - SCALE / 4, -2 + SCALE / 4, 1e38])
def test_weights_keep_15_bits_and_are_rounded_only_once(largest: float) -> None:
    weights = normals("weights", 3, 100).clamp(-1, 1) * largest
    rounded = round_weights(weights)
    assert (rounded - weights).abs().max() <= 1.001 * abs(largest) * 2**-15
    assert torch.equal(decode_blocks(encode_weights(rounded, "seed"), weights.shape), rounded)


@pytest.mark.parametrize("value", [math.nan, math.inf, -3.4e38])
def test_an_overflow_makes_its_whole_block_nan(value: float) -> None:
    weights = normals("weights", 2, 256)
    weights[1, 7] = value
    assert round_weights(weights).isnan().sum(1).tolist() == [0, 256]


@pytest.mark.parametrize("sign", [1, -1])
def test_steps_far_below_a_code_add_up(sign: int) -> None:
    change, _ = take_steps([float(sign)] * 40, SCALE / 20)
    assert float(change.mean()) == pytest.approx(sign * 2 * SCALE, rel=0.05)
    assert change.std() < 1.5 * SCALE  # Each step moves other weights.


def test_other_gradients_have_independent_rounding_errors() -> None:
    changes = [take_steps([gradient], SCALE / 2)[0].flatten() for gradient in (1.0, 1.01)]
    assert abs(torch.corrcoef(torch.stack(changes))[0, 1]) < 0.1


def test_a_second_moment_decays_by_less_than_its_last_bit() -> None:
    _, optimizer = take_steps([1.0] + [0.0] * 50, 0.0, replace(CONFIG, beta2=0.999))
    second_moment = decode_bf16(optimizer.chunks[0].moments[1], SPEC.shape)
    assert float(second_moment.mean()) == pytest.approx(0.001 * 0.999**50, rel=0.005)
