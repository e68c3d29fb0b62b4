"""Kernels for fp32 tensors that give the same bits on every IEEE 754 device, with any number of threads.

They rest on two facts. A single `+`, `-`, `*` or `/` is rounded in the same way everywhere, and each runs as its own
operation of torch, so that none is fused with another. And a sum whose terms lie on a common grid is exact in fp64, so
its order does not matter. No float is converted to an integer, because the result for NaN depends on the processor.

The signatures are those of the aten operators that `portable` replaces with them. An Inf in a sum or in a matrix
product gives NaN.
"""

from __future__ import annotations

import decimal
import math
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

_FP64_DIGITS: Final = 53
_FP64_EXPONENT_MASK: Final = 0x7FF << 52
_MAX_GRID_BITS: Final = 50
# A matrix product converts this many elements of its right operand to fp64 at a time. That does not change its bits.
_PRODUCT_CHUNK: Final = 1 << 21

_LN_2: Final = 0.6931471805599453
_LN_2_HIGH: Final = 355 / 512  # It has so few digits that its product with an exponent is exact.
# Adding this to an fp32 number rounds it to an integer, and leaves that integer's biased exponent in the lowest bits.
_EXPONENT_SHIFTER: Final = 1.5 * 2**23 + 127
_EXPM1_SERIES: Final = tuple(1 / math.factorial(k) for k in range(1, 7))
_ATANH_SERIES: Final = tuple(1 / k for k in range(1, 15, 2))
_SINE_SERIES: Final = tuple((-1) ** k / math.factorial(2 * k + 1) for k in range(11))
# Abramowitz and Stegun, "Handbook of Mathematical Functions", formula 26.2.17. Its error is below 7.5e-8.
_NORMAL_TAIL_SCALE: Final = 0.2316419
_NORMAL_TAIL_SERIES: Final = (0.319381530, -0.356563782, 1.781477937, -1.821255978, 1.330274429)
# The tanh form of GELU is x * sigmoid(_GELU_LINEAR * x + _GELU_CUBIC * x**3).
_GELU_LINEAR: Final = 2 * math.sqrt(2 / math.pi)
_GELU_CUBIC: Final = 0.044715 * _GELU_LINEAR

# Its `ln` and `exp` are correctly rounded, unlike those of libm. Outside their domain they return NaN.
_DECIMAL: Final = decimal.Context(prec=30, rounding=decimal.ROUND_HALF_EVEN, traps=[])


def _spare_bits(num_terms: int) -> int:
    """Return how many bits each term may have, so that every partial sum of `num_terms` terms is exact in fp64."""
    return _FP64_DIGITS - (num_terms - 1).bit_length()


def _round_to_grid(x: Tensor, dims: list[int], bits: int) -> Tensor:
    """Return x in fp64, where the elements along `dims` are integers of at most 2**bits times one power of two."""
    if not x.numel():
        return x.double()
    largest = torch.maximum(x.amax(dims, keepdim=True), -x.amin(dims, keepdim=True)).double()
    leading_bit = (largest.view(torch.int64) & _FP64_EXPONENT_MASK).view(torch.float64)  # This is Inf for NaN or Inf.
    # The last digit of `shifter` is the grid's spacing, so adding it rounds away all that is finer.
    shifter = leading_bit * (1.5 * 2 ** (_FP64_DIGITS - min(bits, _MAX_GRID_BITS)))
    return x.double().add_(shifter).sub_(shifter)


def _to_fp32(exact: Tensor) -> Tensor:
    """Round an exact sum. Adding 0 turns -0 into 0, because libraries start their sums with either."""
    return exact.float().add_(0.0)


def matmul(a: Tensor, b: Tensor) -> Tensor:
    """Return [..., M, K] @ [..., K, N].

    Each row of `a` and each column of `b` is rounded relative to its largest element: to 21 bits for K = 2,048, and to
    17 bits for K = 524,288. Their product has no error, and is then rounded once.
    """
    bits = _spare_bits(a.shape[-1]) // 2
    rows = _round_to_grid(a, [-1], bits)
    chunks = torch.split(b, max(1, _PRODUCT_CHUNK // max(1, b.shape[-2])), dim=-1)
    parts = [_to_fp32(rows @ _round_to_grid(columns, [-2], bits)) for columns in chunks]
    return parts[0] if len(parts) == 1 else torch.cat(parts, dim=-1)


def total(x: Tensor, dims: Sequence[int] | None = None, keepdim: bool = False) -> Tensor:
    """Return the sum over `dims`, or over all dimensions."""
    dims = list(dims or range(x.ndim))
    terms = _round_to_grid(x, dims, _spare_bits(_count(x, dims)))
    return _to_fp32(terms.sum(dims, keepdim=keepdim))


def mean(x: Tensor, dims: Sequence[int] | None = None, keepdim: bool = False) -> Tensor:
    """Return the mean over `dims`, or over all dimensions."""
    return divide(total(x, dims, keepdim), _count(x, dims or range(x.ndim)))


def _count(x: Tensor, dims: Sequence[int]) -> int:
    return math.prod(x.shape[dim] for dim in dims) if x.ndim else 1


def index_add(x: Tensor, dim: int, index: Tensor, source: Tensor) -> Tensor:
    """Return `x.index_add(dim, index, source)`. Indices may repeat."""
    distinct, positions = torch.unique(index, return_inverse=True)
    old = x.index_select(dim, distinct)
    terms = _round_to_grid(source, [dim], _spare_bits(len(index)))
    sums = torch.zeros_like(old, dtype=torch.float64).index_add_(dim, positions, terms)
    return x.index_copy(dim, distinct.long(), old + _to_fp32(sums))


def divide(x: Tensor, divisor: Tensor | float) -> Tensor:
    """Return x / divisor. CUDA would multiply by the inverse of a divisor that is not on the device."""
    return x / torch.as_tensor(divisor, dtype=torch.float32, device=x.device)


def clamp(x: Tensor, low: float | None = None, high: float | None = None) -> Tensor:
    """Return `x.clamp(low, high)`. Between 0 and -0, torch's own kernel chooses by the width of its vectors."""
    if low is not None:
        x = x.masked_fill(x < low, low)
    return x if high is None else x.masked_fill(x > high, high)


def sqrt(x: Tensor) -> Tensor:
    """Return the correctly rounded root. torch's can be off by one bit, which in fp64 is too little to reach fp32."""
    return x.double().sqrt().float()


def rsqrt(x: Tensor) -> Tensor:
    """Return 1 / sqrt(x)."""
    return sqrt(x).reciprocal_()


def scalar_log(x: float) -> float:
    """Return the natural logarithm of a number."""
    return float(_DECIMAL.ln(decimal.Decimal(x)))


def scalar_power(base: float, exponents: Tensor) -> Tensor:
    """Return `base ** exponents` for a positive base. It is meant for short tables, such as rotary frequencies."""
    log_base = _DECIMAL.ln(decimal.Decimal(base))
    logs = [_DECIMAL.multiply(log_base, decimal.Decimal(exponent)) for exponent in exponents.flatten().tolist()]
    powers = torch.tensor([float(_DECIMAL.exp(value)) for value in logs], dtype=torch.float64)
    return powers.float().view(exponents.shape).to(exponents.device)


def _polynomial(x: Tensor, coefficients: Sequence[float]) -> Tensor:
    """Return the sum of coefficients[k] * x**k by Horner's rule."""
    result = x * coefficients[-1]
    for coefficient in reversed(coefficients[1:-1]):
        result.add_(coefficient).mul_(x)
    return result.add_(coefficients[0])


def _split_exp(x: Tensor) -> tuple[Tensor, Tensor]:
    """Return `fraction` and `scale`, a power of two, with exp(x) = (1 + fraction) * scale."""
    x = x.clamp(-88, 89)  # At these two ends, the bits of `scale` are those of 0 and of Inf.
    shifted = (x * (1 / _LN_2)).add_(_EXPONENT_SHIFTER)
    scale = (shifted.view(torch.int32) << 23).view(torch.float32)
    exponent = shifted.sub_(_EXPONENT_SHIFTER)
    rest = x.sub_(exponent * _LN_2_HIGH).sub_(exponent.mul_(_LN_2 - _LN_2_HIGH))
    return _polynomial(rest, _EXPM1_SERIES).mul_(rest), scale


def exp(x: Tensor) -> Tensor:
    """Return exp(x). It is 0 below -87.7, and Inf above 88.4."""
    fraction, scale = _split_exp(x)
    return fraction.add_(1).mul_(scale)


def _log_ratio(z: Tensor) -> Tensor:
    """Return log((1 + z) / (1 - z)) for |z| <= 1/3."""
    return _polynomial(z * z, _ATANH_SERIES).mul_(z).mul_(2)


def log(x: Tensor) -> Tensor:
    """Return the natural logarithm."""
    bits = x.double().view(torch.int64)  # In fp64, no fp32 number is subnormal.
    exponent = (bits - (0x3FE8 << 48)) >> 52  # These are the bits of 0.75, so the mantissa lies from 0.75 to 1.5.
    mantissa = (bits - (exponent << 52)).view(torch.float64)
    result = (_log_ratio((mantissa - 1) / (mantissa + 1)) + exponent.double() * _LN_2).float()
    return torch.where(x.isfinite(), result, x).masked_fill_(x == 0, -math.inf).masked_fill_(x < 0, math.nan)


def sin(x: Tensor, phase: float = 0.0) -> Tensor:
    """Return sin(x + 2 * pi * phase)."""
    turns = x.double() * (1 / math.tau) + phase
    angle = (turns - turns.round()) * math.tau
    return (_polynomial(angle * angle, _SINE_SERIES) * angle).float()


def tanh(x: Tensor) -> Tensor:
    """Return tanh(x). It is computed from exp(2x) - 1, which keeps its digits near 0."""
    fraction, scale = _split_exp(x.clamp(-20, 20).mul_(2))
    expm1 = fraction.mul_(scale).add_(scale - 1)
    return expm1 / (expm1 + 2)


def sigmoid(x: Tensor) -> Tensor:
    """Return 1 / (1 + exp(-x))."""
    return exp(-x).add_(1).reciprocal_()


def silu(x: Tensor) -> Tensor:
    """Return x * sigmoid(x)."""
    return sigmoid(x).mul_(x)


def silu_backward(gradient: Tensor, x: Tensor) -> Tensor:
    """Return the gradient of the input of `silu`."""
    gate = sigmoid(x)
    return (1 - gate).mul_(x).add_(1).mul_(gate).mul_(gradient)


def softplus(x: Tensor) -> Tensor:
    """Return log(1 + exp(x))."""
    small = exp(-x.abs())
    return clamp(x, 0) + _log_ratio(small / (small + 2))


def _gelu_gate(x: Tensor, approximate: str) -> Tensor:
    """Return the normal distribution function, or its approximation by tanh."""
    if approximate == "tanh":
        return sigmoid(_polynomial(x * x, (_GELU_LINEAR, _GELU_CUBIC)).mul_(x))
    t = x.abs().mul_(_NORMAL_TAIL_SCALE).add_(1).reciprocal_()
    tail = _polynomial(t, _NORMAL_TAIL_SERIES).mul_(t).mul_(_normal_density(x))
    return torch.where(x < 0, tail, 1 - tail)


def _normal_density(x: Tensor) -> Tensor:
    return exp((x * x).mul_(-0.5)).mul_(1 / math.sqrt(math.tau))


def gelu(x: Tensor, *, approximate: str = "none") -> Tensor:
    """Return the GELU activation."""
    return _gelu_gate(x, approximate).mul_(x)


def gelu_backward(gradient: Tensor, x: Tensor, *, approximate: str = "none") -> Tensor:
    """Return the gradient of the input of `gelu`."""
    gate = _gelu_gate(x, approximate)
    if approximate == "tanh":
        slope = _polynomial(x * x, (_GELU_LINEAR, 3 * _GELU_CUBIC)).mul_(gate).mul_(1 - gate)
    else:
        slope = _normal_density(x)
    return slope.mul_(x).add_(gate).mul_(gradient)


def _shifted_exp(x: Tensor, dims: list[int]) -> tuple[Tensor, Tensor]:
    """Return exp(x - shift), and the shift that keeps it from overflowing."""
    shift = x.amax(dims, keepdim=True)
    shift.masked_fill_(shift == -math.inf, 0)
    return exp(x - shift), shift


def logsumexp(x: Tensor, dims: list[int], keepdim: bool = False) -> Tensor:
    """Return log(sum(exp(x))) over `dims`."""
    terms, shift = _shifted_exp(x, dims)
    result = log(total(terms, dims, keepdim=True)) + shift
    return result if keepdim else result.squeeze(tuple(dims))


def softmax(x: Tensor, dim: int, *, is_safe: bool = False) -> Tensor:
    """Return the softmax over `dim`. A row that is -Inf throughout gives NaN, or 0 with `is_safe`."""
    terms, _ = _shifted_exp(x.contiguous(), [dim])
    sums = total(terms, [dim], keepdim=True)
    return terms.div_(sums.masked_fill_(sums == 0, 1) if is_safe else sums)


def softmax_backward(gradient: Tensor, output: Tensor, dim: int) -> Tensor:
    """Return the gradient of the input of `softmax`."""
    return output * (gradient - total(gradient * output, [dim], keepdim=True))


def layer_norm(
    x: Tensor, shape: Sequence[int], weight: Tensor | None, bias: Tensor | None, eps: float
) -> tuple[Tensor, Tensor, Tensor]:
    """Normalize the last dimensions, which have this shape. Also return their mean and inverse standard deviation."""
    dims = range(-len(shape), 0)
    center = mean(x, dims, keepdim=True)
    deviation = x.contiguous() - center
    inverse_std = rsqrt(mean(deviation * deviation, dims, keepdim=True) + eps)
    output = deviation.mul_(inverse_std)
    if weight is not None:
        output.mul_(weight)
    if bias is not None:
        output.add_(bias)
    return output, center, inverse_std


def layer_norm_backward(
    gradient: Tensor,
    x: Tensor,
    shape: Sequence[int],
    center: Tensor,
    inverse_std: Tensor,
    weight: Tensor | None,
    _bias: Tensor | None,
    is_needed: Sequence[bool],
) -> tuple[Tensor | None, Tensor | None, Tensor | None]:
    """Return the gradients of the input, the weight and the bias of `layer_norm`, as far as they are needed."""
    dims = range(-len(shape), 0)
    gradient = gradient.contiguous()
    normalized = (x.contiguous() - center).mul_(inverse_std)
    scaled = gradient if weight is None else gradient * weight
    along_input = normalized * mean(scaled * normalized, dims, keepdim=True)
    input_gradient = (scaled - mean(scaled, dims, keepdim=True)).sub_(along_input).mul_(inverse_std)
    return (
        input_gradient if is_needed[0] else None,
        total((gradient * normalized).view(-1, *shape), [0]) if is_needed[1] else None,
        total(gradient.view(-1, *shape), [0]) if is_needed[2] else None,
    )
