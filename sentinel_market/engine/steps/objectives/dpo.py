"""Direct preference optimization (DPO). Source: Rafailov et al., https://arxiv.org/abs/2305.18290, equation 7."""

from __future__ import annotations

from dataclasses import replace
from statistics import fmean

import torch
from torch import Tensor
from torch.nn import functional

from sentinel_market.engine.config.spec import ModelSection, TrainSpec
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import Corpus, Sequences, are_pairs
from sentinel_market.engine.steps.objectives.base import TrainingObjective
from sentinel_market.engine.steps.objectives.losses import (
    LanguageModel,
    compute_token_losses,
    cross_entropy,
    target_indices,
)
from sentinel_market.engine.values.batches import Batch, Microbatch
from sentinel_market.utils.errors import MalformedError


class Dpo(TrainingObjective):
    """The sigmoid DPO loss: one loss, in nats, for each row, which is a preference pair."""

    def compute_losses(self, model: LanguageModel, microbatch: Microbatch, config: TrainingConfig) -> Tensor:
        """Return each pair's loss, chosen reward and rejected reward: fp32, shape [B, 3]."""
        beta = config.beta
        assert beta is not None
        log_ratios = _compute_log_ratios(model, microbatch)
        # A negative id starts the second document of a row, which is the rejected one.
        is_rejected = (microbatch.tokens < 0).cumsum(dim=1) > 0
        margins = torch.where(is_rejected, -log_ratios, log_ratios).sum(dim=1)
        losses = functional.softplus(-beta * margins)

        with torch.no_grad():  # The rewards are only logged.
            chosen_rewards = beta * log_ratios.masked_fill(is_rejected, 0).sum(dim=1)
            rejected_rewards = beta * log_ratios.masked_fill(~is_rejected, 0).sum(dim=1)
        return torch.stack([losses, chosen_rewards, rejected_rewards], dim=1)

    def find_data_problem(self, corpus: Corpus, spec: TrainSpec) -> str:
        has_pairs = all(are_pairs(part.tokens, part.targets) for part in (corpus.train, corpus.validation))
        return "" if has_pairs else "is not preference pairs"

    def make_batch(
        self, corpus: Corpus, part: Sequences, rows: list[int], *, index: int, config: TrainingConfig
    ) -> Batch:
        batch = super().make_batch(corpus, part, rows, index=index, config=config)
        return replace(batch, reference_adapter=corpus.reference_adapter)

    def require_valid_batch(self, section: ModelSection, batch: Batch, config: TrainingConfig) -> None:
        if not all(are_pairs(microbatch.tokens, microbatch.targets) for microbatch in batch.microbatches):
            raise MalformedError("a row is no preference pair")


def summarize_rewards(rewards: Tensor) -> dict[str, float]:
    """Return the metrics of TRL's `DPOTrainer` from each pair's chosen and rejected reward: shape [n, 2].

    The sums are exact. A tie counts as wrong, so the reference model itself has an accuracy of 0.
    """
    chosen, rejected = rewards.unbind(dim=1)
    mean_chosen = fmean(chosen.tolist())
    mean_rejected = fmean(rejected.tolist())
    return {
        "rewards/chosen": mean_chosen,
        "rewards/rejected": mean_rejected,
        "rewards/margins": mean_chosen - mean_rejected,
        "rewards/accuracies": fmean((chosen > rejected).tolist()),
    }


def _compute_log_ratios(model: LanguageModel, microbatch: Microbatch) -> Tensor:
    """Return log p - log p_reference of each target in nats, and 0 at other positions: fp32, shape [B, T].

    The reference is the model from which training started, so the objective needs `uses_reference_model`.
    """
    # The reference runs first, because activation checkpointing recomputes with the state of the last forward pass.
    with model.as_reference():
        reference_losses = compute_token_losses(model, microbatch, cross_entropy)
    # Each token is compared before the sum. The difference of two long sums would keep fewer digits.
    log_ratios = reference_losses - compute_token_losses(model, microbatch, cross_entropy)  # [n]

    tokens = microbatch.tokens
    indices = target_indices(microbatch).to(model.device)
    return log_ratios.new_zeros(tokens.numel()).index_copy(0, indices, log_ratios).view_as(tokens)
