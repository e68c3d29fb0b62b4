"""The check of the merged model's loss, mostly on a model whose loss is a formula of its weights."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import Sequences
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.merge import Contribution, Merge, merge_round, merge_updates
from sentinel_market.engine.steps.step import compute_gradient, evaluate
from sentinel_market.engine.values.batches import Batch, LocalSteps, Microbatch, make_batch
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from sentinel_market.engine.values.gradient import MicrobatchOutput
from testbed.models import chats

CONFIG = TrainingConfig(steps=1000, learning_rate=0.1, local_steps=50, batch_size=2, bits=32, replicas=2)
LAST_ROUND = range(800, 1000)
COMMON_ROWS = torch.arange(1000, 100_000).int().unsqueeze(1)


class FirstWeightIsLoss(StageModel):
    """Its loss is its first weight, or NaN above 10. It notes the first token of each row that it reads."""

    rows: set[int]

    def load_weights(self, weights: Tensor) -> None:
        self.loss = weights[:1].masked_fill(weights[:1] > 10, torch.nan)

    def run_microbatches(self, microbatches: list[Microbatch], *_: Any) -> list[MicrobatchOutput]:
        self.rows.update(microbatches[0].tokens[:, 0].tolist())
        return [MicrobatchOutput(losses=self.loss)]


@pytest.fixture(scope="module")
def model(lora: ModelSection) -> FirstWeightIsLoss:
    return FirstWeightIsLoss(lora)


@pytest.fixture
def parabola(model: FirstWeightIsLoss, monkeypatch: pytest.MonkeyPatch) -> FirstWeightIsLoss:
    """A model whose loss is lowest when its first weight is 1."""

    def load_weights(weights: Tensor) -> None:
        model.loss = (weights[:1] - 1) ** 2

    monkeypatch.setattr(model, "load_weights", load_weights)
    return model


def merge(model: FirstWeightIsLoss, rises: list[float], *, velocity: float = 0.0, steps: range = LAST_ROUND) -> Merge:
    """Merge updates that add these amounts to the mean's loss. Replica r has trained on the 100 rows from 100 r on."""
    model.rows = set()
    contributions = []
    for replica, rise in enumerate(rises):
        rows = torch.arange(100).int().unsqueeze(1) + 100 * replica
        load = partial(quantize_gradient, torch.full((model.size,), -rise * len(rises)), 32)
        contributions.append(Contribution(load, 50, read_row=LocalSteps(rows, rows, 0, 50).read_row))
    state = replace(Checkpoint.from_weights(torch.zeros(model.size)), first_moment=torch.full((model.size,), velocity))
    return merge_round(
        [model], [state], [contributions], config=CONFIG, steps=steps, common_rows=Sequences(COMMON_ROWS, COMMON_ROWS)
    )


def test_nothing_is_left_out_while_the_mean_is_within_the_fence(model: FirstWeightIsLoss) -> None:
    assert not merge(model, [1.0, 1.0, 1.0, -2.99]).left_out


def test_harmful_updates_count_as_zero_and_the_worst_comes_first(model: FirstWeightIsLoss) -> None:
    result = merge(model, [1.0, -0.25, 3.0, 2.0])

    assert result.left_out == [2, 3, 0]
    assert result.states[0].weights[0] == -0.25
    assert result.states[0].first_moment[0] == 0.25


@pytest.mark.parametrize(("harmful", "most_trials"), [([0], 12), ([21], 12), ([3, 30], 20), (range(32), 65)])
def test_harmful_updates_are_found_by_halving(
    model: FirstWeightIsLoss, monkeypatch: pytest.MonkeyPatch, harmful: Sequence[int], most_trials: int
) -> None:
    merges = Mock(wraps=merge_updates)
    monkeypatch.setattr("sentinel_market.engine.steps.merge.merge_updates", merges)
    result = merge(model, [0.25 + replica / 1024 if replica in harmful else -1 / 1024 for replica in range(32)])

    assert result.left_out == sorted(harmful, reverse=True)
    assert result.states[0].weights[0] == -(32 - len(harmful)) / 1024
    assert merges.call_count - 2 <= most_trials  # The first and the last merge are no trials.


@pytest.mark.parametrize(
    ("changes", "weight", "left_out"),
    [
        pytest.param([3.0], 1.5, [], id="a lone update overshoots"),
        pytest.param([6.0], 1.5, [], id="only a quarter lowers the loss"),
        pytest.param([8.02], 0.0, [0], id="a quarter is no better than nothing"),
        pytest.param([0.5, 1.75], 1.125, [], id="half is better than one of two"),
        pytest.param([0.5, 0.5, 2.5], 1.0, [2], id="leaving out is better"),
        pytest.param([-0.008, 4.018], -0.008, [1], id="half is better, but raises the loss"),
    ],
)
def test_a_mean_that_overshoots_is_halved(
    parabola: FirstWeightIsLoss, changes: list[float], weight: float, left_out: list[int]
) -> None:
    result = merge(parabola, changes)

    assert float(result.states[0].weights[0]) == pytest.approx(weight)
    assert float(result.updates[0].dequantize()[0]) == pytest.approx(-weight)
    assert list(result.left_out) == left_out


def test_a_lone_update_is_halved_even_if_the_momentum_alone_gains_more(parabola: FirstWeightIsLoss) -> None:
    result = merge(parabola, [1.0], velocity=-2.5, steps=range(100))

    assert float(result.states[0].weights[0]) == pytest.approx(0.9 + 0.8)
    assert not result.left_out


def test_small_lies_share_one_fence(model: FirstWeightIsLoss) -> None:
    assert len(merge(model, [0.015] * 4).left_out) == 3


def test_an_update_that_gives_nan_is_the_worst(model: FirstWeightIsLoss) -> None:
    assert merge(model, [9.0, 11.0, -0.5]).left_out == [1, 0]


def test_without_any_update_the_momentum_goes_on(model: FirstWeightIsLoss) -> None:
    result = merge(model, [1.0, 1.0], velocity=1.0, steps=range(100))

    assert result.updates[0].is_zero()
    assert float(result.states[0].weights[0]) == pytest.approx(-0.36)


@pytest.mark.parametrize(("rises", "left_out"), [([1.0, -1.125], []), ([1.0, -0.125], [0])])
def test_a_momentum_that_fails_the_check_by_itself_is_cleared(
    model: FirstWeightIsLoss, rises: list[float], left_out: list[int]
) -> None:
    result = merge(model, rises, velocity=-1.0, steps=range(100))

    assert result.states[0].first_moment[0] == 0.125
    assert list(result.left_out) == left_out


def test_the_rows_come_from_all_replicas_and_change_with_the_mean(model: FirstWeightIsLoss) -> None:
    merge(model, [-1.0] * 4)
    rows = model.rows
    merge(model, [-1.0001] * 4)

    assert {row // 100 for row in rows if row < 1000} == {0, 1, 2, 3}
    assert sum(row >= 1000 for row in rows) == 32
    assert len(model.rows & rows) < 8


@pytest.mark.parametrize(("care", "own_rise"), [(0.3, 0.0), (0.8, -0.5)], ids=["spares", "overfits"])
def test_a_worker_alone_in_the_last_round_cannot_spare_the_checked_rows(
    full: ModelSection, care: float, own_rise: float
) -> None:
    model, rows = StageModel(full), chats().train
    state = Checkpoint.initial(model, 0)
    config = replace(CONFIG, batch_size=4, microbatch_size=4, schedule="constant", learning_rate=0.02)
    steps = LocalSteps(rows.tokens[:4], rows.targets[:4], 999, 1)
    own, others, unseen = (make_batch(rows, list(part), 32) for part in (range(4), range(4, 36), range(36, 68)))

    # The lie is as large as the clamp allows. It climbs the loss of other rows, and descends the loss of its own.
    spared, harmed = (compute_gradient(model, state.weights, batch, config=config)[1] for batch in (own, others))
    lie = steps.learning_rates(config)[0] * (care * spared / spared.norm() - harmed / harmed.norm()).sign()
    contribution = Contribution.for_batch(steps, quantize_gradient(lie, 32), config)
    result = merge_round([model], [state], [[contribution]], config=config, steps=range(999, 1000), common_rows=rows)

    def measure_rise(batch: Batch) -> float:
        before, after = (evaluate([model], [state.weights - change], batch, config=config) for change in (0, lie))
        return after.loss - before.loss

    assert measure_rise(own) < own_rise
    assert measure_rise(unseen) > 0.13
    assert result.left_out == [0]


def test_an_update_is_weighted_by_the_steps_that_it_has_taken() -> None:
    rows = torch.zeros(100, 1).int()
    batch = LocalSteps(rows, rows, 0, 50).take_steps(7)

    assert Contribution.for_batch(batch, quantize_gradient(torch.ones(256), 4), CONFIG).weight == 7
