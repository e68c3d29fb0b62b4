"""Chunked per-token losses, which all objectives share."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from sentinel_market.train.compute.chunks import MAX_LOGITS
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.data.corpus import IGNORED
from sentinel_market.train.engine.batches import Microbatch


class LanguageModel(Protocol):
    """The part of the last `model.StageModel` that a loss function may use. That class documents the shapes."""

    section: ModelSection
    device: torch.device

    @property
    def __call__(self) -> Callable[..., Any]: ...

    def compute_logits(self, activation: Tensor) -> Tensor: ...

    def as_reference(self) -> AbstractContextManager[None]: ...


def cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the negative log-probability of each target in nats: fp32, shape [n].

    The usual formula rounds a probability near 1, and keeps few digits of a small loss and of its gradient.
    So this computes the same value as `softplus(logsumexp(other logits) - target logit)`.

    Args:
        logits: fp32, shape [n, V].
        targets: int64, shape [n, 1].
    """
    other_logits = logits.scatter(1, targets, -torch.inf)
    return functional.softplus(other_logits.logsumexp(dim=1) - logits.gather(1, targets).squeeze(1))


def compute_token_losses(
    model: LanguageModel, microbatch: Microbatch, criterion: Callable[[Tensor, Tensor], Tensor]
) -> Tensor:
    """Run the last stage, and return the loss of each of the n target tokens: fp32, shape [n].

    Args:
        criterion: A function with the shapes of `cross_entropy`. It gets at most `MAX_LOGITS` logits at a time.
    """

    def compute_chunk(activation: Tensor, targets: Tensor) -> Tensor:
        return criterion(model.compute_logits(activation).float(), targets)

    indices = target_indices(microbatch)
    targets = microbatch.targets.flatten()[indices].unsqueeze(1).to(model.device)  # [n, 1]
    activation = model(microbatch.tokens, microbatch.activation).flatten(end_dim=1)  # [B * T, D]
    activation = activation.index_select(0, indices.to(model.device))  # [n, D]

    chunk_size = MAX_LOGITS // model.section.vocab_size
    chunks = list(zip(torch.split(activation, chunk_size), torch.split(targets, chunk_size), strict=True))
    # The backward pass begins with the last chunk, and computes the logits of the others again.
    losses = [checkpoint(compute_chunk, *chunk, use_reentrant=False) for chunk in chunks[:-1]]
    losses.append(compute_chunk(*chunks[-1]))
    return torch.cat(losses)


def target_indices(microbatch: Microbatch) -> Tensor:
    """Return the indices [n] of the flattened targets that have a loss. It runs on the CPU to avoid a GPU sync."""
    return (microbatch.targets.flatten() != IGNORED).nonzero().squeeze(1)
