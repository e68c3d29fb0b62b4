"""The loss of next-token prediction, computed in chunks of logits. Start at `compute_losses`."""

from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from sentinel_market.engine.compute.chunks import MAX_LOGITS
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.corpus.sequences import IGNORED
from sentinel_market.engine.values.batches import Microbatch


class LanguageModel(Protocol):
    """The part of `stages.model.StageModel` that the loss uses. That class documents the shapes."""

    section: ModelSection
    device: torch.device

    @property
    def __call__(self) -> Callable[..., Any]: ...

    def compute_logits(self, activation: Tensor) -> Tensor: ...


def cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the negative log-probability of each target in nats: fp32, shape [n].

    The usual formula rounds a probability near 1, and keeps few digits of a small loss and of its gradient.
    So this computes the same value as `softplus(logsumexp(other logits) - target logit)`.

    Args:
        logits: fp32, shape [n, V].
        targets: int64, shape [n, 1].
    """
    log_odds: Tensor = _LogOdds.apply(logits, targets)
    return functional.softplus(log_odds).squeeze(1)


class _LogOdds(torch.autograd.Function):
    """Computes `logsumexp(other logits) - target logit`: shape [n, 1].

    Autograd's backward pass would allocate several tensors of the size of the logits. This backward pass has the same
    bits and allocates none. It overwrites the saved tensor, so it can run only once.
    """

    @staticmethod
    def forward(context: Any, logits: Tensor, targets: Tensor) -> Tensor:
        other_logits = logits.scatter(1, targets, -torch.inf)
        log_total = other_logits.logsumexp(dim=1, keepdim=True)
        context.save_for_backward(other_logits, log_total, targets)
        return log_total - logits.gather(1, targets)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        other_logits, log_total, targets = context.saved_tensors
        result = other_logits.sub_(log_total).exp_().mul_(gradient)
        return result.scatter_(1, targets, -gradient), None


def compute_losses(model: LanguageModel, microbatch: Microbatch) -> Tensor:
    """Run the last stage, and return the cross-entropy of each of the n target tokens: fp32, shape [n].

    The result is on the model's device. At most `MAX_LOGITS` logits are computed at a time.
    """

    def compute_chunk(activation: Tensor, targets: Tensor) -> Tensor:
        return cross_entropy(model.compute_logits(activation).float(), targets)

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
