"""Causal attention in the portable class, with memory that is linear in the length of a row.

It works on *tiles* of queries and at most `MAX_TOKENS` keys, skips those that the mask hides, and merges their results
in order, like FlashAttention (Dao et al., https://arxiv.org/abs/2205.14135). Queries, keys and values are each rounded
on their own, so neither a later token nor another document changes a bit of a token's output. The backward pass sums
over the queries of a tile, so its tiles have at most `MAX_TERMS` queries. The forward pass takes twice as many, to save
calls.

In shapes, N is the batch size times the key heads. R is the query tokens times the query heads that share one key head,
ordered by token. K counts the keys, and D is the width of a head.
"""

import math
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.utils._python_dispatch import _disable_current_modes

from sentinel_market.engine.compute import kernels
from sentinel_market.engine.compute.fusion import constant, example, kernel
from sentinel_market.engine.compute.products import (
    MAX_TERMS,
    MAX_TOKENS,
    multiply,
    multiply_codes,
    multiply_tokens,
    split,
    to_codes,
    to_token_codes,
)

# The sum of a tile's probabilities is exact on a grid with this many steps up to 1.
_PROBABILITY_STEPS: Final = 2.0**24 / MAX_TOKENS
_TILE_GRID: Final = kernels.grid_factor(MAX_TOKENS)


@dataclass(frozen=True)
class CausalMask:
    """The range of keys that each query sees, up to its own position. Each of the K tokens is a query and a key.

    Attributes:
        document_starts: The index of the first key of each key's document: int64, shape [B, K], on the CPU.
        first_keys: The first key that each query sees: int64, shape [B, K], on the CPU. Each row is non-decreasing.
        selected: If given, a query sees only these of its keys: bool, shape [B, K, K], on the device.
    """

    document_starts: Tensor
    first_keys: Tensor
    selected: Tensor | None = None


def attend(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: CausalMask,
    *,
    scaling: float,
    softcap: float | None = None,
    sinks: Tensor | None = None,
) -> Tensor:
    """Return grouped-query attention: fp32, shape [B, K, H, D]. Call it under `portable_arithmetic`.

    Args:
        query: fp32, shape [B, H, K, D], with D up to `MAX_TERMS`.
        key: fp32, shape [B, key heads, K, D].
        value: Like `key`.
        scaling: The factor of the scores.
        softcap: If given, a score s becomes `softcap * tanh(s / softcap)`.
        sinks: An extra logit for each head, which enters only the softmax's denominator: fp32, shape [H].
    """
    batch_size, num_heads, num_queries, width = query.shape
    assert width <= MAX_TERMS  # `stages.checks` refuses a model with wider heads.
    num_key_heads = key.shape[1]
    query = torch.unflatten(query, 1, (num_key_heads, -1)).transpose(2, 3) * scaling  # [B, key heads, K, group, D]

    # Some models add a large bias to all keys, which would use up most of their precision. Subtracting a document's
    # first key lowers all scores of a query by the same offset. Softmax ignores that offset, but a
    # soft cap and a sink do not, so they are corrected for it below.
    # `anchors` holds the first key of each token's document.
    anchors = key.detach().gather(2, _to_device(mask.document_starts, key)[:, None, :, None].expand_as(key))
    key = key - anchors
    offsets = None
    if softcap is not None or sinks is not None:
        offsets = (query * anchors.unsqueeze(3)).sum(-1).view(batch_size * num_key_heads, -1)
    if sinks is not None and offsets is not None:
        sinks = sinks.view(num_key_heads, -1).repeat(batch_size, num_queries)
        if softcap is None:
            sinks = sinks - offsets
            offsets = None

    query, key, value = (x.reshape(batch_size * num_key_heads, -1, width) for x in (query, key, value))
    output: Tensor = _Attention.apply(query, key, value, offsets, sinks, mask, softcap)
    output = output.view(batch_size, num_key_heads, num_queries, -1).transpose(1, 2)
    return output.reshape(batch_size, num_queries, num_heads, width)


def _to_device(indices: Tensor, like: Tensor) -> Tensor:
    return indices.to(like.device, non_blocking=True)


class _Tile(NamedTuple):
    """The inputs of a tile with R queries and K keys. All are contiguous.

    Attributes:
        first_keys: The first key that each query sees: fp32, shape [N, R].
        last_keys: The last key that each query sees: fp32, shape [R].
        key_indices: The indices of the keys: fp32, shape [K].
        selected: The tile of `CausalMask.selected`: bool, shape [N, R, K].
        offsets: A bias on each query's scores before the soft cap: shape [N, R].
        softcap: Shape [1].
    """

    query: Tensor
    key: Tensor
    value: Tensor
    first_keys: Tensor
    last_keys: Tensor
    key_indices: Tensor
    selected: Tensor | None
    offsets: Tensor | None
    softcap: Tensor | None


def _list_tiles(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    offsets: Tensor | None,
    *,
    mask: CausalMask,
    softcap: float | None,
    max_rows: int,
) -> Iterator[tuple[slice, slice, _Tile]]:
    """Yield the queries and the keys of each tile that the mask does not hide, and its inputs."""
    num_heads, num_rows, _ = query.shape
    device = query.device
    batch_size, num_keys = mask.first_keys.shape
    group_size = num_rows // num_keys
    tokens = torch.arange(num_rows, device=device) // group_size  # [R]
    sequences = torch.arange(num_heads, device=device).unsqueeze(1) // (num_heads // batch_size)  # [N, 1]
    first_keys = _to_device(mask.first_keys, query)[sequences, tokens].float()
    key_indices = torch.arange(num_keys, device=device).float()
    last_keys = key_indices[tokens]
    cap = None if softcap is None else constant(softcap, query)

    earliest_keys = mask.first_keys.amin(0).tolist()
    for keys in split(num_keys, MAX_TOKENS):
        own_key, own_value = _cut(key, keys), _cut(value, keys)
        # Only the queries from `start` to `stop` can see any of these keys.
        start = keys.start * group_size
        stop = bisect_left(earliest_keys, keys.stop) * group_size
        for part in split(stop - start, max_rows):
            rows = slice(start + part.start, start + part.stop)
            tile = _Tile(
                query=_cut(query, rows),
                key=own_key,
                value=own_value,
                first_keys=_cut(first_keys, rows),
                last_keys=last_keys[rows],
                key_indices=key_indices[keys],
                selected=None if mask.selected is None else mask.selected[sequences, tokens[rows], keys].contiguous(),
                offsets=None if offsets is None else _cut(offsets, rows),
                softcap=cap,
            )
            yield rows, keys, tile


def _cut(x: Tensor, tokens: slice) -> Tensor:
    return x[:, tokens].contiguous()


class _Attention(torch.autograd.Function):
    """Attention of queries [N, R, D] to keys and values [N, K, D]. `offsets` and `sinks` have the shape [N, R]."""

    @staticmethod
    def forward(
        context: Any,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        offsets: Tensor | None,
        sinks: Tensor | None,
        mask: CausalMask,
        softcap: float | None,
    ) -> Tensor:
        options: dict[str, Any] = {"mask": mask, "softcap": softcap}
        with _disable_current_modes():
            # The numerators and the denominators of the softmax are relative to the largest scores so far.
            output = query.new_zeros(query.shape)
            maxima = query.new_full(query.shape[:2], -math.inf) if sinks is None else sinks.clone()
            totals = query.new_full(query.shape[:2], 0 if sinks is None else 1)
            for rows, _, tile in _list_tiles(query, key, value, offsets, **options, max_rows=2 * MAX_TERMS):
                own_output, own_totals, decay, maxima[:, rows] = _attend_tile(_cut(maxima, rows), *tile)
                output[:, rows].mul_(decay.unsqueeze(-1)).add_(own_output)
                totals[:, rows].mul_(decay).add_(own_totals)
            # A query that sees no key gives zeros.
            maxima = _or_zero(maxima)
            totals.masked_fill_(totals == 0, 1)
            output.div_(totals.unsqueeze(-1))
        context.save_for_backward(query, key, value, offsets, sinks, output, maxima, totals)
        context.options = options
        return output

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, offsets, sinks, output, maxima, totals = context.saved_tensors
        with _disable_current_modes():
            gradient = gradient / totals.unsqueeze(-1)  # This saves a division for each score.
            means = kernels.total(gradient * output, [-1])
            sums = [None if x is None else torch.zeros_like(x) for x in (query, key, value, offsets)]
            for rows, keys, tile in _list_tiles(query, key, value, offsets, **context.options, max_rows=MAX_TERMS):
                parts = _differentiate_tile(_cut(gradient, rows), _cut(means, rows), _cut(maxima, rows), *tile)
                for total, tokens, part in zip(sums, (rows, keys, keys, rows), parts, strict=True):
                    if total is not None and part is not None:
                        total[:, tokens].add_(part)
            sink_gradient = None if sinks is None else -kernels.exp(sinks - maxima) * means
        return *sums, sink_gradient, None, None


def _or_zero(maxima: Tensor) -> Tensor:
    """Replace -Inf, the maximum of a query that sees no key, with 0. Subtracting -Inf would give NaN."""
    return maxima.masked_fill(maxima == -math.inf, 0)


def _compute_scores(tile: _Tile) -> tuple[Tensor, Tensor | None]:
    """Return the scores [N, R, K], which are -Inf where a key is hidden, and the derivative of their cap."""
    scores = multiply_codes(tile.query, *to_codes(tile.key.mT, -2))
    slopes = None
    if tile.softcap is not None and tile.offsets is not None:
        capped = kernels.tanh(scores.add_(tile.offsets.unsqueeze(-1)).div_(tile.softcap))
        scores = capped * tile.softcap
        slopes = 1 - capped * capped
    is_hidden = (tile.key_indices < tile.first_keys.unsqueeze(-1)) | (tile.key_indices > tile.last_keys.unsqueeze(-1))
    if tile.selected is not None:
        is_hidden = is_hidden | ~tile.selected
    return scores.masked_fill_(is_hidden, -math.inf), slopes


def _example_tiles(device: str | torch.device) -> list[_Tile]:
    """Return a plain tile, one with selected keys, and one with capped scores."""
    heads, rows, keys, width = 9, 1030, 250, 72
    indices = torch.arange(heads * rows).view(heads, rows)
    plain = _Tile(
        query=example(device, heads, rows, width) * 2.0**-5,
        key=example(device, heads, keys, width),
        value=example(device, heads, keys, width).flip(1),
        first_keys=(indices * 37 % 128 - 64).to(device, torch.float32),
        last_keys=torch.arange(rows, device=device).float(),
        key_indices=torch.arange(keys, device=device).float(),
        selected=None,
        offsets=None,
        softcap=None,
    )
    capped = plain._replace(offsets=example(device, heads, rows), softcap=constant(7, plain.query))
    return [plain, plain._replace(selected=example(device, heads, rows, keys) > -2), capped]


def _forward_examples(device: str | torch.device) -> list[tuple[Any, ...]]:
    """Return the arguments of `_attend_tile` for `_example_tiles`. The first has arbitrary numbers."""
    return [(tile.first_keys * 2.0**-3, *tile) for tile in _example_tiles(device)]


@kernel(_forward_examples)
def _attend_tile(maxima: Tensor, *inputs: Any) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Compute a `_Tile`, given the largest scores of the earlier tiles: shape [N, R].

    Returns:
        The numerators [N, R, D] and the denominators [N, R] of its softmax, the factor [N, R] that rescales the sums of
        the earlier tiles, and the new largest scores. The first three use the new scores as the softmax's shift.
    """
    tile = _Tile(*inputs)
    scores, _ = _compute_scores(tile)
    own_maxima = scores.amax(-1)
    weights = kernels.exp(scores.sub_(_or_zero(own_maxima).unsqueeze(-1)))
    totals = (weights * _PROBABILITY_STEPS).round_().sum(-1) * (1 / _PROBABILITY_STEPS)
    output = multiply_tokens.function(weights, tile.value)
    # A hidden tile must give what a skipped one gives, even if its values are not finite.
    output.masked_fill_((own_maxima == -math.inf).unsqueeze(-1), 0)

    new_maxima = torch.maximum(maxima, own_maxima)
    decay = kernels.exp(maxima - _or_zero(new_maxima))
    share = kernels.exp(own_maxima - _or_zero(new_maxima))
    return output.mul_(share.unsqueeze(-1)), totals.mul_(share), decay, new_maxima


def _backward_examples(device: str | torch.device) -> list[tuple[Any, ...]]:
    """Return the arguments of `_differentiate_tile` for `_example_tiles`. The first three are arbitrary numbers."""
    examples = []
    for tile in _example_tiles(device):
        gradient = tile.query.flip(1)
        means = tile.first_keys * 2.0**-6
        maxima = tile.first_keys.abs() * 2.0**-2
        examples.append((gradient, means, maxima, *tile))
    return examples


@kernel(_backward_examples)
def _differentiate_tile(
    gradient: Tensor, means: Tensor, maxima: Tensor, *inputs: Any
) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
    """Return the share of a `_Tile` in the gradients of its query, key, value and offsets.

    Args:
        gradient: The output's gradient, divided by the softmax's denominator: shape [N, R, D].
        means: The dot product of `gradient` and the output: shape [N, R].
        maxima: The largest scores in all tiles: shape [N, R].
    """
    tile = _Tile(*inputs)
    scores, slopes = _compute_scores(tile)
    weights = kernels.exp(scores.sub_(maxima.unsqueeze(-1)))

    # `means` comes from the forward pass, which rounded the values. Round them alike here, so that the terms cancel.
    codes, scales = to_token_codes(tile.value)
    score_gradient = multiply.function(gradient, codes.mul_(scales).mT).sub_(means.unsqueeze(-1)).mul_(weights)
    offset_gradient = None
    if slopes is not None:
        offset_gradient = kernels.total_of_rows.function(score_gradient.mul_(slopes), _TILE_GRID)
    return (
        multiply_tokens.function(score_gradient, tile.key),
        multiply.function(score_gradient.mT, tile.query),
        multiply.function(weights.mT, gradient),
        offset_gradient,
    )
