"""The loss of an update, which a worker states and a verifier computes again."""

from __future__ import annotations

import torch

from sentinel_market.engine.steps.step import Update
from sentinel_market.engine.values.gradient import MicrobatchOutput


def test_each_target_counts_equally_in_the_loss() -> None:
    outputs = (MicrobatchOutput(losses=torch.tensor([1.0, 2.0, 3.0])), MicrobatchOutput(losses=torch.tensor([10.0])))
    assert Update(outputs, None).loss == 4


def test_local_steps_have_the_mean_of_their_losses() -> None:
    assert Update((), None, step_losses=torch.tensor([3.0, 2.0])).loss == 2.5


def test_a_stage_before_the_last_has_no_loss() -> None:
    assert Update((MicrobatchOutput(activation=torch.ones(1, 1, 1)),), None).loss is None
