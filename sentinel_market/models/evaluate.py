"""The loss of a whole model, stage after stage in one process."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.models.packing import IGNORED, with_marks
from sentinel_market.models.stage import Stage


def build_stages(model: ModelSection, flats: Sequence[Tensor]) -> list[Stage]:
    """A whole model: one stage for each flat buffer [N]."""
    stages = [Stage(model, stage, len(flats)) for stage in range(len(flats))]
    for stage, flat in zip(stages, flats, strict=True):
        stage.load_flat(flat)
    return stages


def token_losses(stages: Sequence[Stage], tokens: Tensor, targets: Tensor) -> Tensor:
    """The loss [B, T] in nats of tokens and targets [B, T]."""
    x = tokens
    for stage in stages[:-1]:
        x = with_marks(stage(x), tokens)
    return stages[-1].token_loss(x, targets)


@torch.no_grad()
def evaluate(model: ModelSection, flats: Sequence[Tensor], batches: Iterable[tuple[Tensor, Tensor]]) -> float:
    """The mean loss in nats over all positions of ``batches`` (tokens, targets) that have a target."""
    stages = build_stages(model, flats)
    total, count = 0.0, 0
    for tokens, targets in batches:
        total += float(token_losses(stages, tokens, targets).double().sum())
        count += int((targets != IGNORED).sum())
    return total / count
