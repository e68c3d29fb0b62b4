"""The own-rows cosine."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.merge import Contribution
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from sentinel_market.verification.own_rows import find_flags, measure_cosines

CONFIG = TrainingConfig(steps=4096, learning_rate=1e-3, batch_size=4, microbatch_size=2, local_steps=256)
LAYER = slice(256, 512)


def make_cosines(own: list[float], *, noise: float = 0.002, num_updates: int = 8) -> NDArray[Any]:
    """Return cosines in which each set of rows and each update has an offset that is larger than the own cosines."""
    generator = np.random.default_rng(0)
    cosines = generator.normal(0, noise, (len(own), num_updates))
    cosines += generator.uniform(0, 0.3, (len(own), 1)) + generator.uniform(0, 0.3, num_updates)
    return cosines + np.array(own)[:, None] * np.eye(len(own), num_updates)


@pytest.mark.parametrize("num_updates", [8, 32])
def test_an_update_must_resemble_its_own_rows_more_than_other_rows(num_updates: int) -> None:
    cosines = make_cosines([0.3, 0.0, 0.3, -0.3, 0.15, 0.3, 0.3, 0.3], num_updates=num_updates)
    cosines[:, 1] += 0.4
    flags = find_flags(cosines, [16] * num_updates)
    assert list(flags) == [1, 3]
    assert "own-rows cosine" in str(flags[1])


def test_a_long_update_may_have_a_lower_cosine() -> None:
    cosines = make_cosines([0.1] + [0.4] * 7)
    assert list(find_flags(cosines, [8] * 8)) == [0]
    assert not find_flags(cosines, [32] + [8] * 7)


def test_nothing_is_flagged_if_the_own_cosines_drown_in_noise() -> None:
    assert not find_flags(make_cosines([-0.3] + [0.3] * 7, noise=0.2), [16] * 8)
    assert not find_flags(np.zeros((4, 4), np.float32), [16] * 4)


def make_update(replica: int, steps: int = 256, value: float = 1.0) -> Contribution:
    """Return an update along one axis of the layer. Its rows hold the replica and their own number."""
    values = torch.ones(1024)
    values[LAYER] = 0
    values[LAYER.start + replica] = value
    update = quantize_gradient(values, 8)
    return Contribution(lambda: update, steps, read_row=lambda row: (torch.tensor([replica, row]), torch.ones(2)))


def measure(updates: list[Contribution], seed: int = 0) -> tuple[NDArray[Any], list[list[int]]]:
    """Return the cosines and the rows that were read, if the gradient of a replica's rows lies along its axis."""
    rows: list[list[int]] = []

    def compute_gradient(batch: Batch) -> Tensor:
        tokens = torch.cat([microbatch.tokens for microbatch in batch.microbatches])
        assert len(tokens) <= CONFIG.batch_size
        rows.extend(tokens.tolist())
        return 3 * torch.eye(256)[tokens[0, 0]]

    return measure_cosines(updates, LAYER, compute_gradient, config=CONFIG, generator=random.Random(seed)), rows


def test_eight_updates_are_probed_with_equally_many_random_rows_of_their_own() -> None:
    updates = [make_update(0, steps=1), *map(make_update, range(1, 12))]
    cosines, rows = measure(updates)

    assert cosines == pytest.approx(np.eye(8, 12))
    assert [replica for replica, _ in rows] == [replica for replica in range(8) for _ in range(256 * 4 // 32)]
    assert max(row for replica, row in rows if replica == 0) < 4
    assert max(row for _, row in rows) > 1000
    assert rows != measure(updates, seed=1)[1]


@pytest.mark.parametrize("value", [0.0, 1e30])
def test_an_update_without_a_finite_direction_is_flagged_and_spoils_no_other_score(value: float) -> None:
    updates = [make_update(replica) for replica in range(4)]
    updates[2] = replace(updates[2], load=make_update(2, value=value).load)
    assert list(find_flags(measure(updates)[0], [256] * 4)) == [2]
