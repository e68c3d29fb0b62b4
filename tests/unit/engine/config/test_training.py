"""The learning rate schedule."""

from dataclasses import replace
from itertools import pairwise

import pytest

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.values.batches import local_learning_rates

OPTIM = TrainingConfig(learning_rate=0.01, min_learning_rate=0.001, warmup_steps=5, steps=25)


def test_schedule() -> None:
    rates = [OPTIM.learning_rate_at(step) for step in range(30)]
    assert rates[:5] == pytest.approx([0.002, 0.004, 0.006, 0.008, 0.01])
    assert rates[5] == pytest.approx(0.01)
    assert rates[24:] == pytest.approx([0.001] * 6)
    assert all(a > b for a, b in pairwise(rates[5:25]))
    assert replace(OPTIM, warmup_steps=0).learning_rate_at(0) == pytest.approx(0.01)
    assert replace(OPTIM, warmup_steps=25).learning_rate_at(24) == pytest.approx(0.01)
    assert replace(OPTIM, warmup_steps=0, steps=1).learning_rate_at(0) == pytest.approx(0.001)


@pytest.mark.parametrize(
    ("changes", "position", "expected"),
    [
        ({}, 0, [1, 1, 1, 1, 1]),
        ({}, 5, [0.25, 0.5, 0.75, 1, 1]),
        ({"steps_before": 5}, 0, [0.25, 0.5, 0.75, 1, 1]),
        ({"replicas": 2}, 0, [0.25, 0.5, 0.75, 1, 1]),
    ],
)
def test_every_round_ramps_up_except_the_very_first_of_a_single_replica(changes, position, expected):
    config = TrainingConfig(steps=20, learning_rate=1.0, schedule="constant", local_steps=5, **changes)
    assert local_learning_rates(config, position, 5) == expected
