"""Trainable tokens: trained replacements for a few rows of the frozen embedding and head.

It computes what `trainable_token_indices` of `peft` computes, without a copy of the table.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.utils._python_dispatch import _disable_current_modes

from sentinel_market.engine.models.adapters import TOKEN_ROWS


def use_token_rows(transformer: Any, tokens: Sequence[int], device: torch.device) -> None:
    """Make the embedding and the head of a model use their trained rows for these token ids."""
    if tokens:
        transformer.get_input_embeddings().register_forward_hook(partial(_replace_embeddings, tokens))
        ids = torch.tensor(tokens, device=device)
        transformer.get_output_embeddings().register_forward_hook(partial(_replace_logits, ids))


def _replace_embeddings(tokens: Sequence[int], layer: Any, args: tuple[Tensor], embeddings: Tensor) -> Tensor:
    rows = getattr(layer, TOKEN_ROWS) * getattr(layer, "embed_scale", 1.0)  # Gemma scales its embeddings.
    for token, row in zip(tokens, rows, strict=True):
        embeddings = torch.where((args[0] == token).unsqueeze(-1), row, embeddings)
    return embeddings


def _replace_logits(ids: Tensor, layer: Any, args: tuple[Tensor], logits: Tensor) -> Tensor:
    bias = None if layer.bias is None else layer.bias[ids]
    own_logits = functional.linear(args[0], getattr(layer, TOKEN_ROWS), bias)
    # The ids are distinct. The portable class's rule for this operator would sync to check that.
    with _disable_current_modes():
        return logits.index_copy(-1, ids, own_logits)
