"""Direct preference optimization (DPO). Source: Rafailov et al., https://arxiv.org/abs/2305.18290, equation 7."""

from __future__ import annotations

import math
from dataclasses import replace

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

_TIE_NATS = 1e-6
"""A pair counts as a tie if its loss is this close to ln 2. The tolerance covers rounding in fp32."""


class Dpo(TrainingObjective):
    """The sigmoid DPO loss: one loss, in nats, for each row, which is a preference pair."""

    def compute_losses(self, model: LanguageModel, microbatch: Microbatch, config: TrainingConfig) -> Tensor:
        margins = compute_preference_margins(model, microbatch)
        return functional.softplus(-config.objective_args["beta"] * margins)

    def find_data_problem(self, corpus: Corpus, spec: TrainSpec) -> str:
        has_pairs = all(are_pairs(part.tokens, part.targets) for part in (corpus.train, corpus.validation))
        return "" if has_pairs else "is not preference pairs"

    def make_batch(
        self, corpus: Corpus, part: Sequences, rows: list[int], *, index: int, config: TrainingConfig
    ) -> Batch:
        batch = super().make_batch(corpus, part, rows, index=index, config=config)
        return replace(batch, reference_adapter=corpus.reference_adapter)

    def compute_accuracy(self, losses: Tensor) -> float:
        """Return the share of pairs with a positive margin. A tie counts half, so the reference model has 0.5."""
        gains = math.log(2) - losses.double()  # The loss is below ln 2 exactly if the margin is positive.
        scores = torch.where(gains.abs() <= _TIE_NATS, 0.5, (gains > 0).double())
        return float(scores.mean())

    def require_valid_batch(self, section: ModelSection, batch: Batch, config: TrainingConfig) -> None:
        if not all(are_pairs(microbatch.tokens, microbatch.targets) for microbatch in batch.microbatches):
            raise MalformedError("a row is no preference pair")


def compute_preference_margins(model: LanguageModel, microbatch: Microbatch) -> Tensor:
    """Return each pair's chosen log-ratio minus its rejected log-ratio, in nats: fp32, shape [B].

    The log-ratio of an answer is log p(answer) - log p_reference(answer). The reference is the model from which
    training started, so the objective needs `uses_reference_model`.
    Each row has two documents; see `data.corpus.are_pairs`.
    """
    # The reference runs first, because activation checkpointing recomputes with the state of the last forward pass.
    with model.as_reference():
        reference_losses = compute_token_losses(model, microbatch, cross_entropy)
    # Each token is compared before the sum. The difference of two long sums would keep fewer digits.
    log_ratios = reference_losses - compute_token_losses(model, microbatch, cross_entropy)  # [n]

    tokens = microbatch.tokens
    indices = target_indices(microbatch).to(model.device)
    log_ratios = log_ratios.new_zeros(tokens.numel()).index_copy(0, indices, log_ratios).view_as(tokens)  # [B, T]
    is_rejected = (tokens < 0).cumsum(dim=1) > 0  # A negative id starts the second document, which is the rejected one.
    return torch.where(is_rejected, -log_ratios, log_ratios).sum(dim=1)
