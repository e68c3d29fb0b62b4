"""Several documents in one sequence: how a stage learns where each begins, so that attention stays inside it.

The marks are part of a stage's input. So they are signed, stored and shown as evidence with it.

- Tokens [B, T]: the first id of each further document is written as ``~id``, a negative number.
- Activations of a packed job [B, T, D + 1]: the verifier adds one channel, 1 at those positions and else 0.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

IGNORED: Final = -100
"""The target of a position that has no loss: prompts and padding. The same value as in torch and transformers."""


def token_ids(tokens: Tensor) -> Tensor:
    """The ids [B, T] without their marks."""
    return torch.where(tokens < 0, ~tokens, tokens)


def marks_of(tokens: Tensor) -> Tensor:
    """The added channel, fp32 [B, T, 1], for these tokens [B, T]."""
    return (tokens < 0).float()[..., None]


def with_marks(activation: Tensor, tokens: Tensor) -> Tensor:
    """The next stage's input [B, T, D + 1], from a stage's output [B, T, D] and the microbatch's tokens [B, T]."""
    return torch.cat([activation, marks_of(tokens).to(activation)], dim=-1)


def positions(starts: Tensor) -> Tensor:
    """Each token's position in its document, int64 [B, T]. ``starts``: bool [B, T], where a further one begins."""
    index = torch.arange(starts.shape[1], device=starts.device).expand_as(starts)
    return index - (index * starts).cummax(dim=1).values


def without_marks(x: Tensor, dim: int) -> Tensor:
    """The activation [B, T, D] in a later stage's input, or in the gradient of that input."""
    return x[..., :dim].contiguous() if x.shape[-1:] == (dim + 1,) else x


def marks_in(x: Tensor, dim: int) -> Tensor:
    """The added channel [B, T, 1] of a later stage's input; zeros where it has none."""
    return x[..., dim:] if x.shape[-1:] == (dim + 1,) else torch.zeros(*x.shape[:2], 1)


def embedding_rows(embedding: Tensor, tokens: Tensor) -> Tensor:
    """The rows [B, T, D] of an embedding [V, D] for tokens [B, T]."""
    return torch.nn.functional.embedding(token_ids(tokens), embedding)


def target_rows(head: Tensor, targets: Tensor) -> Tensor:
    """The rows [B, T, D] of a head [V, D] for targets [B, T]; zeros where there is no target."""
    return torch.nn.functional.embedding(targets.clamp(min=0), head) * (targets != IGNORED)[..., None]
