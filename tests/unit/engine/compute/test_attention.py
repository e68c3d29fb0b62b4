"""Portable attention is close to the plain formula, keeps tokens apart, and has linear memory."""

import math
from typing import Any

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.compute import attention, products
from sentinel_market.engine.compute.attention import CausalMask, attend
from sentinel_market.engine.compute.portable import portable_arithmetic
from tests.unit.engine.compute.support import relative_error, same_bits

LENGTH = 600
SECOND_DOCUMENTS = (300, 70)


def make_inputs(length: int = LENGTH, num_heads: int = 4, width: int = 16) -> list[Tensor]:
    generator = torch.Generator().manual_seed(0)
    return [torch.randn(2, heads, length, width, generator=generator) for heads in (num_heads, 2, 2)]


def make_mask(length: int = LENGTH, *, window: int = 1 << 30, selects: bool = False) -> CausalMask:
    indices, seconds = torch.arange(length), torch.tensor(SECOND_DOCUMENTS).unsqueeze(1)
    starts = (indices >= seconds) * seconds
    selected = (torch.rand(2, length, length) < 0.5) | torch.eye(length, dtype=torch.bool) if selects else None
    return CausalMask(starts, starts.maximum(indices - window + 1), selected)


def attend_plainly(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: CausalMask,
    *,
    scaling: float,
    softcap: float | None = None,
    sinks: Tensor | None = None,
) -> Tensor:
    key, value = (x.repeat_interleave(query.shape[1] // x.shape[1], dim=1) for x in (key, value))
    scores = query @ key.mT * scaling
    if softcap is not None:
        scores = softcap * torch.tanh(scores / softcap)
    indices = torch.arange(key.shape[2])
    is_visible = (indices >= mask.first_keys.unsqueeze(2)) & (indices <= indices[:, None])
    if mask.selected is not None:
        is_visible &= mask.selected
    scores = scores.masked_fill(~is_visible.unsqueeze(1), -math.inf)
    if sinks is not None:
        scores = torch.cat([scores, sinks.view(-1, 1, 1).expand_as(scores[..., :1])], dim=-1)
    return (scores.softmax(dim=-1)[..., : key.shape[2]] @ value).transpose(1, 2)


def compute_errors(inputs: list[Tensor], mask: CausalMask, **options: Any) -> list[float]:
    """Return the error of the output, and of the gradient of each input. A fourth input is the sinks."""
    results = []
    for function, dtype in ((attend, torch.float32), (attend_plainly, torch.float64)):
        leaves = [x.to(dtype, copy=True).requires_grad_() for x in inputs]
        gradient = torch.arange(leaves[0].numel()).square().remainder(13).to(dtype) - 6
        with portable_arithmetic() if function is attend else torch.enable_grad():
            output = function(*leaves[:3], mask, scaling=0.25, sinks=[*leaves, None][3], **options)
            results.append([output.detach(), *torch.autograd.grad(output, leaves, gradient.view(output.shape))])
    return list(map(relative_error, *results, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("mask", [{}, {"window": 40}, {"window": 9}, {"selects": True}])
@pytest.mark.parametrize(("softcap", "has_sinks"), [(None, False), (1.5, True)])
def test_attention_and_its_gradients_are_close_to_fp64(mask: dict, softcap: float | None, has_sinks: bool) -> None:
    query, key, value = make_inputs()
    inputs = [query, key + 0.5, value, *[torch.arange(4.0)] * has_sinks]
    assert max(compute_errors(inputs, make_mask(**mask), softcap=softcap)) < 0.02


@pytest.mark.slow
def test_many_query_heads_are_split_into_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The gradient of a key sums over 16 * 270 queries here, which is too many for one exact product."""
    num_terms = []

    def count_terms(a: Tensor, b: Tensor) -> Tensor:
        num_terms.append(a.shape[-1])
        return torch.bmm(a, b)

    monkeypatch.setattr(products, "integer_matmul", count_terms)
    assert max(compute_errors(make_inputs(270, num_heads=32), make_mask(270))) < 0.02
    assert max(num_terms) == products.MAX_TERMS


def test_a_large_bias_of_the_keys_costs_no_accuracy() -> None:
    query, key, value = make_inputs()
    assert max(compute_errors([query, key + 900 / 4, value], make_mask())) < 0.01


def test_neither_later_tokens_nor_other_documents_change_a_bit() -> None:
    inputs, changed = make_inputs(), make_inputs()
    for tensor in changed:
        tensor[:, :, :70] *= -1000
        tensor[:, :, 530:] *= -1000
    with portable_arithmetic():
        first, second = (attend(*tensors, make_mask(), scaling=0.25) for tensors in (inputs, changed))
    assert same_bits(first[0, 300:530], second[0, 300:530])
    assert same_bits(first[1, 70:530], second[1, 70:530])
    assert (first[:, 530:] != second[:, 530:]).all()


def test_a_query_that_sees_no_key_gives_zeros() -> None:
    zeros = torch.zeros(2, 3, dtype=torch.int64)
    mask = CausalMask(zeros, zeros, torch.ones(2, 3, 3, dtype=torch.bool).tril(-1))
    inputs = make_inputs(3)
    with portable_arithmetic():
        output = attend(*inputs, mask, scaling=1.0)
    assert not output[:, 0].any()
    assert output[:, 1:].any(dim=-1).all()


@pytest.mark.slow
def test_hidden_tiles_are_skipped_and_no_scores_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    length, window = 4096, 128
    attend_tile, scores, saved = attention._attend_tile, [], []

    def count_scores(maxima: Tensor, query: Tensor, key: Tensor, *others: Any) -> Any:
        scores.append(maxima.numel() * key.shape[1])
        return attend_tile(maxima, query, key, *others)

    monkeypatch.setattr(attention, "_attend_tile", count_scores)
    inputs = [x.requires_grad_() for x in make_inputs(length, num_heads=2)]
    with portable_arithmetic(), torch.autograd.graph.saved_tensors_hooks(lambda x: saved.append(x.numel()), id):
        attend(*inputs, make_mask(length, window=window), scaling=1.0)
    assert sum(scores) <= 4 * length * (window + 256)
    assert sum(saved) < 5 * inputs[0].numel()


def test_a_hidden_tile_gives_what_a_skipped_one_gives_even_with_infinite_values() -> None:
    """The second row cannot see the first tile from its token 290 on. The first row keeps it from being skipped."""
    query, key, value = torch.ones(3, 2, 1, 300, 4)
    value[1, 0, 0] = torch.inf
    starts, first_keys = torch.zeros((2, 2, 300), dtype=torch.int64)
    first_keys[1, 290:] = 290
    with portable_arithmetic():
        hidden = attend(query, key, value, CausalMask(starts, first_keys), scaling=1.0)[1:]
        skipped = attend(query[1:], key[1:], value[1:], CausalMask(starts[1:], first_keys[1:]), scaling=1.0)
    assert torch.equal(hidden[:, 290:], skipped[:, 290:])
