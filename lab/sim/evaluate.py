"""The loss of a whole model, stage after stage in one process."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.models.evaluate import build_stages
from sentinel_market.models.stage import Stage

Batch = tuple[Tensor, Tensor]
"""Inputs and targets, int64 [B, T] each."""


def microbatch_losses(stages: Sequence[Stage], batch: Batch) -> Tensor:
    """Per-token loss [B, T] of one batch through the chained stages."""
    tokens, targets = batch
    x = tokens
    for stage in stages[:-1]:
        x = stage(x)
    return stages[-1].token_loss(x, targets)


@torch.no_grad()
def evaluate(config: ModelSection, flats: Sequence[Tensor], batches: Sequence[Batch]) -> float:
    """Mean token loss in nats over ``batches``: the validation loss as a seat computes it on CPU."""
    stages = build_stages(config, flats)
    total, count = 0.0, 0
    for batch in batches:
        loss_BT = microbatch_losses(stages, batch)
        total += float(loss_BT.double().sum())
        count += loss_BT.numel()
    return total / count
