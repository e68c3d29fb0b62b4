"""Matrix products that are exact in one ordinary GEMM, so that they give the same bits on every machine.

Each row of the left operand and each column of the right one is divided by a *scale*, and rounded to *codes*: integers
of at most 2^11 whose L2 norm is below 2^12. By the Cauchy-Schwarz inequality, every partial sum of every dot product is
then an integer below 2^24, which fp32 holds exactly. So neither the order of the sum nor fused multiply-adds, tiling or
threads can change a bit. The codes also fit into fp16, so a GPU can use its tensor cores.

A NaN or an Inf makes its scale NaN, so every result that uses this scale is NaN too.
"""

from collections.abc import Callable, Iterator
from functools import reduce
from typing import Any, Final

import torch
from torch import Tensor

from sentinel_market.engine.compute.device import find_backend
from sentinel_market.engine.compute.fusion import example, get_implementation, kernel
from sentinel_market.engine.compute.kernels import sqrt

MAX_TERMS: Final = 4096
"""A longer sum is split at the multiples of this, and its parts are added in order."""
MAX_TOKENS: Final = 256
"""The most terms of `multiply_tokens`."""

_MAX_CODE: Final = 2048
# Rounding adds at most sqrt(MAX_TERMS) / 2 = 32 to a norm. The remaining 4 cover the errors of fp32.
_MAX_NORM: Final = 4096 - 32 - 4
# The largest code in `multiply_tokens`. `MAX_TOKENS` such codes have a norm of 4,080, which is below 2^12.
_MAX_TOKEN_CODE: Final = 255
# To bound a vector's norm, its largest element is scaled to this value. `MAX_TERMS` squares then sum to below 2^24.
_NORM_STEPS: Final = 63
# Vectors count as at least this large, so that no scale is zero or subnormal.
_MIN_SIZE: Final = 2.0**-100


def find_scales(x: Tensor, dim: int) -> Tensor:
    """Return the scale of each vector along `dim`, which has at most `MAX_TERMS` elements. `dim` keeps a size of 1."""
    sizes = x.abs()
    largest = sizes.amax(dim, keepdim=True).clamp(min=_MIN_SIZE)
    sizes.mul_(largest.reciprocal() * _NORM_STEPS)
    # The squares are rounded up to integers, so their sum is exact in any order, and is an upper bound.
    norm = sqrt(sizes.mul_(sizes).ceil_().sum(dim, keepdim=True))
    return largest * (norm * (1 / (_NORM_STEPS * _MAX_NORM))).clamp(min=1 / _MAX_CODE)


def to_codes(x: Tensor, dim: int) -> tuple[Tensor, Tensor]:
    """Return the codes of the vectors along `dim` in fp32, and their scales. `x` is about `codes * scales`."""
    scales = find_scales(x, dim)
    return (x / scales).round_(), scales


def to_token_codes(x: Tensor) -> tuple[Tensor, Tensor]:
    """Return codes of at most 255 for the rows of [B, K, N], and the scale of each row: [B, K, 1].

    With at most `MAX_TOKENS` rows, the columns of the codes have a norm below 2^12.
    The same holds for the rows if N is at most `MAX_TOKENS`.
    """
    scales = x.abs().amax(-1, keepdim=True).clamp(min=_MIN_SIZE) * (1 / _MAX_TOKEN_CODE)
    return (x / scales).round_(), scales


def integer_matmul(a: Tensor, b: Tensor) -> Tensor:
    """Return [B, M, K] @ [B, K, N] for codes in fp32. It is exact, but for the sign of a zero."""
    if get_implementation().tensor_cores and a.is_cuda:
        return torch.bmm(a.half(), b.half(), out_dtype=torch.float32)
    return torch.bmm(a, b)


def multiply_codes(a: Tensor, b_codes: Tensor, b_scales: Tensor | None) -> Tensor:
    """Return [B, M, K] @ [B, K, N], where the right operand is codes with the scales [B, 1, N], or without any."""
    a_codes, a_scales = to_codes(a, -1)
    result = integer_matmul(a_codes, b_codes).mul_(a_scales)
    if b_scales is not None:
        result.mul_(b_scales)
    return result.add_(0.0)  # This turns -0 into +0, because libraries differ in the sign of a zero sum.


def _operands(device: str | torch.device) -> list[tuple[Any, ...]]:
    """Return the layouts of a linear layer's forward pass, and of the gradients of its input and its weight."""
    examples = []
    for batch, m, k, n in ((1, 1040, 1100, 1030), (130, 70, 140, 150)):
        a = example(device, batch, m, k)
        b = example(device, batch, k, n)
        transposed_a = example(device, batch, k, m).mT
        transposed_b = example(device, batch, n, k).mT
        examples += [(a, transposed_b), (a, b), (transposed_a, b)]
    return examples


@kernel(_operands)
def multiply(a: Tensor, b: Tensor) -> Tensor:
    """Return [B, M, K] @ [B, K, N] for K up to `MAX_TERMS`."""
    return multiply_codes(a, *to_codes(b, -2))


@kernel(lambda device: [(example(device, 70, 250, MAX_TOKENS), example(device, 70, MAX_TOKENS, 130))])
def multiply_tokens(weights: Tensor, values: Tensor) -> Tensor:
    """Return the weighted sums [B, M, K] @ [B, K, N] of up to `MAX_TOKENS` tokens.

    Each token's value is rounded on its own, and its scale moves into its weights. So a finite token whose weight is
    zero changes no bit, and masked future tokens cannot affect the result.
    """
    codes, scales = to_token_codes(values)
    return multiply_codes(weights * scales.mT, codes, None)


def _frozen_operands(device: str | torch.device) -> list[tuple[Any, ...]]:
    inputs = example(device, 1040, 1100)
    center = example(device, 1030) * 2.0**-4
    # Inductor cannot compile for bf16 on a Turing card, so that card multiplies such a matrix eagerly.
    has_bf16 = find_backend(str(device)).has_bf16(str(device))
    dtypes = [torch.bfloat16, torch.float32] if has_bf16 else [torch.float32]
    examples = []
    for dtype in dtypes:
        contiguous = example(device, 1100, 1030, dtype=dtype)
        transposed = example(device, 1030, 1100, dtype=dtype).mT
        for matrix in (contiguous, transposed):
            scales = find_scales(matrix - center, 0).squeeze(0)
            examples.append((inputs, matrix, center, scales))
    return examples


@kernel(_frozen_operands)
def _multiply_frozen(a: Tensor, matrix: Tensor, center: Tensor, scales: Tensor) -> Tensor:
    """Return [M, K] @ ([K, N] - center), where `center` and the scales of the columns have the shape [N]."""
    codes = (matrix - center).div_(scales).round_()
    return multiply_codes(a.unsqueeze(0), codes.unsqueeze(0), scales).squeeze(0)


def matmul(a: Tensor, b: Tensor) -> Tensor:
    """Return [M, K] @ [K, N], or [B, M, K] @ [B, K, N], in fp32."""
    if a.ndim == 2:
        return matmul(a.unsqueeze(0), b.unsqueeze(0)).squeeze(0)
    if not (a.numel() and b.numel()):
        return a.new_zeros((*a.shape[:-1], b.shape[-1]))
    if a.shape[-1] == 1:
        return (a * b).add_(0.0)  # The angles of rotary embeddings are such a product, and need all their digits.
    if b.stride(-1) != 1 and a.stride(-1) != 1:
        b = b.contiguous()  # No compiled graph takes two transposed operands.
    if a.shape[-1] <= MAX_TERMS:
        return multiply(_dense(a), _dense(b))
    return _add_in_order(
        multiply(_dense(a[..., terms]), _dense(b[:, terms])) for terms in split(a.shape[-1], MAX_TERMS)
    )


def matmul_stored(
    a: Tensor,
    decode: Callable[[slice, slice], Tensor],
    center: Tensor | None,
    *,
    num_columns: int,
    known_scales: dict[tuple[int, int], Tensor],
    chunk_size: int,
) -> Tensor:
    """Return [M, K] @ ([K, N] - center) for a matrix that is decoded a block at a time. It rounds like `matmul`.

    Args:
        decode: Returns the block of these rows and columns, in bf16 or fp32.
        center: fp32, shape [N], or None for zeros.
        known_scales: A cache of the matrix's scales, which the first call fills. Reuse it only with the same
            matrix, `center` and `chunk_size`.
        chunk_size: The columns of a block. It changes no bit.
    """
    num_rows = len(a)
    if num_rows == 1:
        # No compiled graph takes a single row, so the row is doubled. That costs little next to reading the matrix.
        a = a.repeat(2, 1)

    def multiply_block(terms: slice, columns: slice) -> Tensor:
        key = (terms.start, columns.start)
        inputs = a[:, terms].contiguous()
        block = _dense(decode(terms, columns))
        own_center = a.new_zeros(block.shape[1]) if center is None else center[columns]
        if key not in known_scales:
            known_scales[key] = find_scales(block - own_center, 0).squeeze(0)
        return _multiply_frozen(inputs, block, own_center, known_scales[key])

    def multiply_chunk(columns: slice) -> Tensor:
        return _add_in_order(multiply_block(terms, columns) for terms in split(a.shape[1], MAX_TERMS))

    if num_columns <= chunk_size:
        return multiply_chunk(slice(0, num_columns))[:num_rows]
    result = a.new_empty((len(a), num_columns))
    for columns in split(num_columns, chunk_size):
        result[:, columns] = multiply_chunk(columns)
    return result[:num_rows]


def _dense(x: Tensor) -> Tensor:
    """Return a contiguous or transposed-contiguous tensor, the two layouts that kernels accept."""
    if x.stride(-1) != 1:
        return x.mT.contiguous().view(x.mT.shape).mT
    # The view resets the strides of dimensions of size 1, because the guards of `torch.compile` compare them.
    return x.contiguous().view(x.shape)


def _add_in_order(parts: Iterator[Tensor]) -> Tensor:
    return reduce(Tensor.add_, parts)


def split(length: int, size: int) -> Iterator[slice]:
    """Yield the consecutive slices of at most `size` that cover `range(length)`."""
    for start in range(0, length, size):
        yield slice(start, min(start + size, length))
