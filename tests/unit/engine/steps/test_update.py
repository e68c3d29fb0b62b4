"""The loss of an update, which a worker states and a verifier computes again."""

import torch

from sentinel_market.engine.steps.round import Update
from sentinel_market.engine.steps.step import mean_loss
from sentinel_market.engine.values.codecs.gradients import BLOCK_SIZE, quantize_gradient
from sentinel_market.engine.values.gradient import MicrobatchOutput

GRADIENT = quantize_gradient(torch.ones(BLOCK_SIZE), 8)


def test_each_target_counts_equally_in_the_loss_of_a_step() -> None:
    outputs = (MicrobatchOutput(losses=torch.tensor([1.0, 2.0, 3.0])), MicrobatchOutput(losses=torch.tensor([10.0])))
    assert mean_loss(outputs) == 4


def test_an_update_has_the_mean_of_its_steps_losses() -> None:
    assert Update(GRADIENT, step_losses=torch.tensor([3.0, 2.0])).loss == 2.5


def test_a_stage_before_the_last_has_no_loss() -> None:
    assert Update(GRADIENT).loss is None
