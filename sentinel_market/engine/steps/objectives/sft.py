"""Supervised fine-tuning (SFT): the cross-entropy of the target tokens."""

from __future__ import annotations

from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.objectives.base import TrainingObjective
from sentinel_market.engine.steps.objectives.losses import LanguageModel, compute_token_losses, cross_entropy
from sentinel_market.engine.values.batches import Microbatch


class Sft(TrainingObjective):
    """The next-token cross-entropy: one loss, in nats, for each target token."""

    def compute_losses(self, model: LanguageModel, microbatch: Microbatch, config: TrainingConfig) -> Tensor:
        return compute_token_losses(model, microbatch, cross_entropy)
