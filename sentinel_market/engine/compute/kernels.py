"""Kernels for fp32 tensors that give the same bits on every IEEE 754 device, with any number of threads.

They rest on two facts. A single `+`, `-`, `*` or `/` is rounded in the same way everywhere, as long as no two of them
become a fused multiply-add. And a sum whose terms lie on a common grid is exact in fp64, so its order does not matter.
No float is converted to an integer, because the result for NaN depends on the processor.

Each kernel has the signature of the aten operator that it replaces in `portable`. An Inf in a sum gives NaN. Matrix
products are in `products`.
"""

import decimal
import math
from collections.abc import Callable, Sequence
from functools import wraps
from typing import Final

import torch
from torch import Tensor
from torch.nn import functional

from sentinel_market.engine.compute.fusion import Kernel, constant, example, kernel

_FP64_DIGITS: Final = 53
_FP64_EXPONENT_MASK: Final = 0x7FF << 52
_MAX_GRID_BITS: Final = 50

_LN_2: Final = 0.6931471805599453
_LN_2_HIGH: Final = 355 / 512  # The leading bits of ln 2. Multiplying them by an exponent is exact.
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

# Unlike libm, `decimal` rounds `ln` and `exp` correctly. Outside their domain they return NaN.
_DECIMAL: Final = decimal.Context(prec=30, rounding=decimal.ROUND_HALF_EVEN, traps=[])


def _elementwise(function: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Make a `Kernel` of an elementwise function of equally shaped tensors. It sees them flattened."""
    num_arguments = function.__code__.co_argcount

    def make_examples(device: str | torch.device) -> list[tuple[Tensor, ...]]:
        arguments = tuple(example(device, 99_991) * (3 + index) for index in range(num_arguments))
        return [arguments]

    fused = Kernel(function, make_examples)

    @wraps(function)
    def run(*tensors: Tensor) -> Tensor:
        if torch.compiler.is_compiling():
            return function(*tensors)
        return fused(*(tensor.contiguous().view(-1) for tensor in tensors)).view(tensors[0].shape)

    return run


def grid_factor(num_terms: int) -> float:
    """Return the `factor` of `_round_to_grid` with which every partial sum of `num_terms` terms is exact in fp64."""
    bits = min(_FP64_DIGITS - (num_terms - 1).bit_length(), _MAX_GRID_BITS)
    return 1.5 * 2.0 ** (_FP64_DIGITS - bits)


def _round_to_grid(x: Tensor, largest: Tensor, factor: Tensor | float) -> Tensor:
    """Return x in fp64, rounded to a grid. Its spacing is a power of two, chosen from `largest` and `factor`."""
    # Clearing the mantissa leaves the power of two at or below `largest`. For NaN or Inf it leaves Inf.
    leading_bit = (largest.double().view(torch.int64) & _FP64_EXPONENT_MASK).view(torch.float64)
    # The shifter's last digit is the grid's spacing, so adding and subtracting it rounds away all finer digits.
    shifter = leading_bit * factor
    return x.double().add_(shifter).sub_(shifter)


def _to_fp32(exact: Tensor) -> Tensor:
    """Round an exact sum. Adding 0 turns -0 into +0, because libraries differ in the sign of a zero sum."""
    return exact.float().add_(0.0)


@kernel(lambda device: [(example(device, 2050, 1100), torch.tensor([grid_factor(1100)], device=device).double())])
def total_of_rows(x: Tensor, factor: Tensor | float) -> Tensor:
    """Return the sum over the last dimension. `factor` must be `grid_factor(x.shape[-1])`."""
    return _to_fp32(_round_to_grid(x, x.abs().amax(-1, keepdim=True), factor).sum(-1))


def total(x: Tensor, dims: Sequence[int] | None = None, keepdim: bool = False) -> Tensor:
    """Return the sum over `dims`, or over all dimensions."""
    if not x.numel() or not x.ndim:
        return x.sum(list(dims or ()), keepdim=keepdim) + 0.0
    summed = sorted(dim % x.ndim for dim in dims or range(x.ndim))
    count = _count(x, summed)
    last_dims = list(range(-len(summed), 0))
    rows = x.movedim(summed, last_dims).contiguous().view(-1, count)
    sums = total_of_rows(rows, constant(grid_factor(count), x, torch.float64))
    sums = sums.view([1 if dim in summed else size for dim, size in enumerate(x.shape)])
    return sums if keepdim else sums.squeeze(summed)


def mean(x: Tensor, dims: Sequence[int] | None = None, keepdim: bool = False) -> Tensor:
    """Return the mean over `dims`, or over all dimensions."""
    return divide(total(x, dims, keepdim), _count(x, dims or range(x.ndim)))


def _count(x: Tensor, dims: Sequence[int]) -> int:
    return math.prod(x.shape[dim] for dim in dims) if x.ndim else 1


def index_add(x: Tensor, dim: int, index: Tensor, source: Tensor) -> Tensor:
    """Return `x.index_add(dim, index, source)`. Indices may repeat."""
    if not source.numel():
        return x.clone()
    distinct, positions = torch.unique(index, return_inverse=True)
    old = x.index_select(dim, distinct)
    terms = _round_to_grid(source, source.abs().amax(dim, keepdim=True), grid_factor(len(index)))
    sums = torch.zeros_like(old, dtype=torch.float64).index_add_(dim, positions, terms)
    return x.index_copy(dim, distinct.long(), old + _to_fp32(sums))


def scatter_add(x: Tensor, dim: int, index: Tensor, source: Tensor) -> Tensor:
    """Return `x.scatter_add(dim, index, source)`, where `source` has the shape of `index`. Indices may repeat."""
    if index.shape[dim] == 1:  # CUDA's own kernel adds atomically, which flushes subnormal numbers.
        return x.scatter(dim, index, x.gather(dim, index) + source)
    # Each sum has a grid of its own. Magnitudes are compared by their bits, in which NaN is the largest.
    sizes = source.abs().view(torch.int32) & 0x7FFF_FFFF
    largest = torch.zeros_like(x, dtype=torch.int32).scatter_reduce_(dim, index, sizes, "amax").gather(dim, index)
    terms = _round_to_grid(source, largest.view(torch.float32), grid_factor(index.shape[dim]))
    return x + _to_fp32(torch.zeros_like(x, dtype=torch.float64).scatter_add_(dim, index, terms))


def cumsum(x: Tensor, dim: int) -> Tensor:
    """Return the cumulative sum along `dim`, in the fixed order of Hillis and Steele's scan."""
    length = x.shape[dim]
    sums = x.clone()
    for level in range((length - 1).bit_length()):
        distance = 1 << level
        earlier = sums.narrow(dim, 0, length - distance)
        later = sums.narrow(dim, distance, length - distance)
        later.add_(earlier.clone())  # The two views may overlap.
    return sums


def topk(x: Tensor, k: int, dim: int = -1) -> tuple[Tensor, Tensor]:
    """Return the k largest elements along `dim`, and their indices. Among equal ones, the lowest index comes first."""
    # NaN and -0 are replaced, because a radix sort might order them by their sign bits.
    keys = x.masked_fill(x.isnan(), math.inf).add_(0.0)
    indices = keys.sort(dim=dim, descending=True, stable=True).indices.narrow(dim, 0, k).contiguous()
    return x.gather(dim, indices), indices


def depthwise_conv(x: Tensor, weight: Tensor, padding: int) -> Tensor:
    """Return `conv1d` of [B, C, T] with one filter for each channel: [C, 1, W]. The taps are added in order."""
    padded = functional.pad(x, (padding, padding))
    length = padded.shape[-1] - weight.shape[-1] + 1
    result = padded[..., :length] * weight[..., 0]
    for tap in range(1, weight.shape[-1]):
        result.add_(padded[..., tap : tap + length] * weight[..., tap])
    return result


def depthwise_conv_weight_gradient(gradient: Tensor, x: Tensor, padding: int) -> Tensor:
    """Return the gradient of the weight of `depthwise_conv`."""
    windows = functional.pad(x, (padding, padding)).unfold(-1, gradient.shape[-1], 1)  # [B, C, W, T]
    return torch.stack([total(window * gradient, [0, 2]) for window in windows.unbind(2)], dim=1).unsqueeze(1)


def invert_unit_triangle(matrix: Tensor) -> Tensor:
    """Return inverse(I + L) - I by forward substitution, where L is the part of [..., N, N] below the diagonal."""
    lower = matrix.tril(-1)
    result = -lower
    for row in range(1, matrix.shape[-1] - 1):
        result[..., row + 1 :, :row].sub_(lower[..., row + 1 :, row, None] * result[..., row, None, :row])
    return result


def divide(x: Tensor, divisor: Tensor | float) -> Tensor:
    """Return x / divisor. CUDA would multiply by the inverse of a divisor that is not on the device."""
    if not (isinstance(divisor, Tensor) and divisor.device == x.device):
        divisor = constant(float(divisor), x).squeeze(0)
    return x.float() / divisor.float()


def clamp(x: Tensor, low: float | None = None, high: float | None = None) -> Tensor:
    """Return `x.clamp(low, high)`. With torch's own kernel, the sign of a zero would depend on the SIMD width."""
    if low is not None:
        x = x.masked_fill(x < low, low)
    return x if high is None else x.masked_fill(x > high, high)


def sqrt(x: Tensor) -> Tensor:
    """Return the correctly rounded square root.

    `torch.sqrt` can be off in its last bit. In fp64 that error is too small to survive the rounding to fp32.
    """
    return x.double().sqrt().float()


@_elementwise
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
    x = x.clamp(-88, 89)  # At these two ends, `scale` becomes exactly 0 and Inf.
    shifted = (x * (1 / _LN_2)).add_(_EXPONENT_SHIFTER)
    scale = (shifted.view(torch.int32) << 23).view(torch.float32)
    exponent = shifted.sub_(_EXPONENT_SHIFTER)
    rest = x.sub_(exponent * _LN_2_HIGH).sub_(exponent.mul_(_LN_2 - _LN_2_HIGH))
    return _polynomial(rest, _EXPM1_SERIES).mul_(rest), scale


@_elementwise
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
    exponent = (bits - (0x3FE8 << 48)) >> 52  # The constant encodes 0.75, so the mantissa lies from 0.75 to 1.5.
    mantissa = (bits - (exponent << 52)).view(torch.float64)
    result = (_log_ratio((mantissa - 1) / (mantissa + 1)) + exponent.double() * _LN_2).float()
    return torch.where(x.isfinite(), result, x).masked_fill_(x == 0, -math.inf).masked_fill_(x < 0, math.nan)


def sin(x: Tensor, phase: float = 0.0) -> Tensor:
    """Return sin(x + 2 * pi * phase)."""
    turns = x.double() * (1 / math.tau) + phase
    angle = (turns - turns.round()) * math.tau
    return (_polynomial(angle * angle, _SINE_SERIES) * angle).float()


@_elementwise
def tanh(x: Tensor) -> Tensor:
    """Return tanh(x). It is computed from exp(2x) - 1, which keeps its digits near 0."""
    fraction, scale = _split_exp(x.clamp(-20, 20).mul_(2))
    expm1 = fraction.mul_(scale).add_(scale - 1)
    return expm1 / (expm1 + 2)


@_elementwise
def sigmoid(x: Tensor) -> Tensor:
    """Return 1 / (1 + exp(-x))."""
    return exp(-x).add_(1).reciprocal_()


@_elementwise
def silu(x: Tensor) -> Tensor:
    """Return x * sigmoid(x)."""
    return sigmoid(x).mul_(x)


@_elementwise
def silu_backward(gradient: Tensor, x: Tensor) -> Tensor:
    """Return the gradient of the input of `silu`."""
    gate = sigmoid(x)
    return (1 - gate).mul_(x).add_(1).mul_(gate).mul_(gradient)


def softplus(x: Tensor) -> Tensor:
    """Return log(1 + exp(x))."""
    small = exp(-x.abs())
    return clamp(x, 0) + _log_ratio(small / (small + 2))


def _normal_distribution(x: Tensor) -> Tensor:
    t = x.abs().mul_(_NORMAL_TAIL_SCALE).add_(1).reciprocal_()
    tail = _polynomial(t, _NORMAL_TAIL_SERIES).mul_(t).mul_(_normal_density(x))
    return torch.where(x < 0, tail, 1 - tail)


def _normal_density(x: Tensor) -> Tensor:
    return exp((x * x).mul_(-0.5)).mul_(1 / math.sqrt(math.tau))


@_elementwise
def gelu(x: Tensor) -> Tensor:
    """Return the GELU activation."""
    return _normal_distribution(x).mul_(x)


@_elementwise
def gelu_backward(gradient: Tensor, x: Tensor) -> Tensor:
    """Return the gradient of the input of `gelu`."""
    return _normal_density(x).mul_(x).add_(_normal_distribution(x)).mul_(gradient)


def _tanh_gate(x: Tensor) -> Tensor:
    return sigmoid(_polynomial(x * x, (_GELU_LINEAR, _GELU_CUBIC)).mul_(x))


@_elementwise
def tanh_gelu(x: Tensor) -> Tensor:
    """Return the approximation of GELU by tanh."""
    return _tanh_gate(x).mul_(x)


@_elementwise
def tanh_gelu_backward(gradient: Tensor, x: Tensor) -> Tensor:
    """Return the gradient of the input of `tanh_gelu`."""
    gate = _tanh_gate(x)
    slope = _polynomial(x * x, (_GELU_LINEAR, 3 * _GELU_CUBIC)).mul_(gate).mul_(1 - gate)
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


def softmax(x: Tensor, dim: int) -> Tensor:
    """Return the softmax over `dim`."""
    terms, _ = _shifted_exp(x, [dim])
    return terms.div_(total(terms, [dim], keepdim=True))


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
    """Return the gradients of the input, the weight and the bias of `layer_norm`, where they are needed."""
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
