"""The learning rate schedule."""

from dataclasses import replace
from itertools import pairwise

import pytest

from sentinel_market.engine.config.training import TrainingConfig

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
