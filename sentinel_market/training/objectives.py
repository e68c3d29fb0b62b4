"""The losses that a job can train on. An objective runs the last stage and returns one loss for each target."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch
from torch import Tensor
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from sentinel_market.models.packing import IGNORED
from sentinel_market.training.batches import Microbatch
from sentinel_market.training.config import Objective
from sentinel_market.training.model import StageModel

MAX_LOGITS = 1 << 25
"""The most logits that are in memory at once. Those of a long sequence would be larger than a small model."""


def cross_entropy(model: StageModel, microbatch: Microbatch) -> Tensor:
    """Return the loss in nats of each of the n targets: fp32, shape [n]."""
    has_target = microbatch.targets != IGNORED
    activation = model(microbatch.tokens, microbatch.activation)[has_target]
    rows = MAX_LOGITS // model.section.vocab_size
    targets = microbatch.targets[has_target].unsqueeze(1)
    *earlier, last = zip(torch.split(activation, rows), torch.split(targets, rows), strict=True)
    # The backward pass begins with the last chunk, and computes the logits of the others again.
    losses = [checkpoint(_chunk_cross_entropy, model, *chunk, use_reentrant=False) for chunk in earlier]
    return torch.cat([*losses, _chunk_cross_entropy(model, *last)])


def _chunk_cross_entropy(model: StageModel, activation: Tensor, targets: Tensor) -> Tensor:
    """Return the losses [n] of an activation [n, D] and its targets [n, 1].

    The usual formula rounds a probability near 1, and keeps few digits of a small loss and of its gradient. Honest
    machines would then disagree on examples that the model knows by heart. So this one starts from the other tokens.
    """
    logits = model.compute_logits(activation).float()
    other_logits = logits.scatter(1, targets, -torch.inf)
    return functional.softplus(other_logits.logsumexp(dim=1) - logits.gather(1, targets).squeeze(1))


OBJECTIVES: Mapping[Objective, Callable[[StageModel, Microbatch], Tensor]] = {"cross_entropy": cross_entropy}
