"""A product equals an integer reference for any finite operands, in any order, and on a truncating tensor core."""

import math
from collections.abc import Callable

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from sentinel_market.engine.compute import products
from sentinel_market.engine.compute.products import MAX_TERMS, MAX_TOKENS, integer_matmul, to_codes, to_token_codes
from tests.support.variants import soak
from tests.unit.engine.compute.support import same_bits

NUM_ROWS = 4
FP32_MAX = torch.finfo(torch.float32).max
# Each gives rows of a shape, with elements from -1 to 1.
PATTERNS: dict[str, Callable[[Tensor], Tensor]] = {
    "uniform": lambda x: x,
    "zeros": lambda x: x * 0,
    "equal": torch.ones_like,
    "equal rows": lambda x: x[:1].expand_as(x),
    "signs": torch.sign,
    "outliers": lambda x: torch.where(x.abs() > 0.998, x, x / 3000),
    "few equal": lambda x: (torch.arange(x.shape[1]) < torch.arange(2, 2 + len(x)).unsqueeze(1)).float(),
    "heavy tails": lambda x: x**31,
    "all exponents": lambda x: x.sign() * 2 ** (-150 * x.abs()),
    # Rounding to codes raises each of the small elements by almost a half.
    "rounds up": lambda x: torch.where(torch.arange(x.shape[1]) < 3, 1.0, (0.5 + (x * 12).abs().floor()) / 2047),
}
SIZES = st.sampled_from([1e-45, 1e-39, 2.0**-100, 1.0, 3e38, FP32_MAX]) | st.floats(2.0**-149, FP32_MAX, width=32)


def lengths(limit: int) -> st.SearchStrategy[int]:
    return st.integers(1, limit) | st.integers(limit - 2, limit)


@st.composite
def hostile_rows(draw: st.DrawFn, num_rows: int, length: int) -> Tensor:
    generator = torch.Generator().manual_seed(draw(st.integers(0, 2**32)))
    pattern = PATTERNS[draw(st.sampled_from(list(PATTERNS)))]
    return pattern(2 * torch.rand(num_rows, length, generator=generator) - 1) * draw(SIZES)


def truncating_tensor_core(a: Tensor, b: Tensor) -> Tensor:
    """Multiply in fp16. Eight products and the accumulator are aligned to the largest, and truncated to 24 bits."""
    terms = a.half().double().unsqueeze(2) * b.half().double()  # [M, K, N]
    total = torch.zeros(len(a), 1, b.shape[1], dtype=torch.float64)
    for group in terms.split(8, dim=1):
        addends = torch.cat([total, group], dim=1)
        unit = 2.0 ** (addends.abs().amax(dim=1, keepdim=True).frexp().exponent - 24)
        total = ((addends / unit).trunc() * unit).sum(dim=1, keepdim=True).float().double()
    return total.squeeze(1).float()


def assert_exact(a: Tensor, b: Tensor) -> Tensor:
    """Check that the product of these codes is exact however it is computed, and return it."""
    assert torch.equal(a.half().float(), a.round())
    assert torch.equal(b.half().float(), b.round())
    assert (a.long().abs() @ b.long().abs()).max() < 2**24
    expected, order = a.long() @ b.long(), torch.randperm(len(b))
    assert torch.equal(integer_matmul(a[None], b[None])[0].long(), expected)
    assert torch.equal(integer_matmul(a[None, :, order], b[None, order])[0].long(), expected)
    assert torch.equal(truncating_tensor_core(a, b).long(), expected)
    return expected.float()


@pytest.mark.slow
@settings(max_examples=30)
@given(st.data(), lengths(MAX_TERMS))
def test_a_product_equals_the_integer_reference(data: st.DataObject, length: int) -> None:
    a = data.draw(hostile_rows(NUM_ROWS, length))
    b = torch.cat([a, data.draw(hostile_rows(NUM_ROWS, length))]).T  # A row times itself reaches the bound.
    (a_codes, a_scales), (b_codes, b_scales) = to_codes(a, 1), to_codes(b, 0)
    expected = assert_exact(a_codes, b_codes) * a_scales * b_scales + 0.0
    order = torch.randperm(length)
    for left, right in ((a, b), (a[:, order], b[order])):
        assert same_bits(products.multiply(left[None], right[None])[0], expected)


@pytest.mark.slow
@settings(max_examples=100)
@given(st.data(), lengths(MAX_TOKENS))
def test_a_sum_of_tokens_equals_the_integer_reference(data: st.DataObject, length: int) -> None:
    weights, values = data.draw(hostile_rows(NUM_ROWS, length)), data.draw(hostile_rows(length, 6))
    value_codes, value_scales = to_token_codes(values)
    if (weights * value_scales.T).isfinite().all():
        weight_codes, scales = to_codes(weights * value_scales.T, 1)
        expected = assert_exact(weight_codes, value_codes) * scales + 0.0
        assert same_bits(products.multiply_tokens(weights[None], values[None])[0], expected)
    else:
        assert products.multiply_tokens(weights[None], values[None]).isnan().any()


@pytest.mark.parametrize("pattern", PATTERNS)
@pytest.mark.parametrize("stride", [31, soak(1)])
def test_the_codes_are_within_their_bounds_at_every_length(pattern: str, stride: int) -> None:
    """Zeros change no code, so one call holds rows of many lengths."""
    lengths = torch.cat([torch.arange(1, 101), torch.arange(MAX_TERMS, 100, -stride)])
    rows = PATTERNS[pattern](2 * torch.rand(4, MAX_TERMS) - 1)[torch.arange(len(lengths)) % 4]
    codes, _ = to_codes(rows * (torch.arange(MAX_TERMS) < lengths.unsqueeze(1)), 1)
    assert codes.abs().max() <= 2**11
    assert codes.double().square().sum(dim=1).max() < 2**24
    assert torch.equal(codes[99, :100], to_codes(rows[99, :100], 0)[0])


def test_many_small_elements_count_fully_in_the_norm_of_a_row() -> None:
    """On the grid that bounds the norm, the square of each small element lies just below an integer."""
    codes, _ = to_codes(torch.tensor([1.0] + [0.0317] * (MAX_TERMS - 1)), 0)
    assert codes.double().square().sum() < 2**24


def test_a_library_whose_zero_sums_are_negative_gives_the_same_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(products, "integer_matmul", lambda a, b: -torch.bmm(-a, b))
    assert same_bits(products.matmul(torch.tensor([[1.0, -1.0]]), torch.ones(2, 3)), torch.zeros(1, 3))


def test_sums_beyond_the_bound_are_not_exact_on_the_tensor_core() -> None:
    a = torch.full((1, 64), 2047.0)
    assert not torch.equal(truncating_tensor_core(a, a.T).long(), a.long() @ a.T.long())


def test_a_long_sum_is_split_at_fixed_places() -> None:
    a, b = torch.randn(3, 2 * MAX_TERMS + 5), torch.randn(2 * MAX_TERMS + 5, 4)
    first, second, third = map(products.matmul, a.split(MAX_TERMS, dim=1), b.split(MAX_TERMS), strict=True)
    assert same_bits(products.matmul(a, b), first + second + third)
    assert (first + second + third - a @ b).norm() < 0.01 * (a @ b).norm()


@pytest.mark.parametrize("num_rows", [1, 5])
@pytest.mark.parametrize("chunk_size", [1, 7, 33])
def test_the_chunks_of_a_stored_matrix_change_no_bit(chunk_size: int, num_rows: int) -> None:
    a, b, center = torch.randn(num_rows, MAX_TERMS + 9), torch.randn(MAX_TERMS + 9, 33).bfloat16(), torch.randn(33)
    scales: dict[tuple[int, int], Tensor] = {}
    for _ in range(2):
        result = products.matmul_stored(
            a, lambda *block: b[block], center, num_columns=33, known_scales=scales, chunk_size=chunk_size
        )
        assert same_bits(result, products.matmul(a, b - center))
    assert sum(map(len, scales.values())) == 2 * 33


@pytest.mark.parametrize("columns", [1, 5])
@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_a_product_with_zeros_keeps_nan_and_has_no_negative_zero(value: float, columns: int) -> None:
    result = products.matmul(torch.tensor([[value, 1.0], [-1.0, -2.0]]), torch.zeros(2, columns))
    assert result[0].isnan().all()
    assert same_bits(result[1], torch.zeros(columns))


def test_an_outer_product_is_rounded_once() -> None:
    a, b = torch.randn(50, 1), torch.randn(1, 60)
    assert same_bits(products.matmul(a, b), a * b)
