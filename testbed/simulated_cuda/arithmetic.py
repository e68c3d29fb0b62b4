"""The ways in which the simulated device rounds unlike the CPU. All tensors here are on the CPU.

Any process may import this module, for example to use `tensor_core_matmul`.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

aten: Final = torch.ops.aten
_TERMS_PER_STEP: Final = 8
_INTEGER_TYPES: Final = {2: torch.int16, 4: torch.int32, 8: torch.int64}

# These operators move, compare or fill in numbers, or are one operation that IEEE 754 defines.
_DEFINED: Final = frozenset(
    {
        *("mul", "reciprocal", "neg", "abs", "sign", "sgn", "copysign", "nextafter", "frexp", "fmod", "nan_to_num"),
        *("round", "floor", "ceil", "trunc", "clamp", "clamp_min", "clamp_max", "relu", "threshold_backward"),
        *("cat", "flip", "roll", "tril", "triu", "where", "masked_fill", "masked_select", "masked_scatter"),
        *("index", "index_select", "index_copy", "index_fill", "gather", "take", "fill", "zero", "eye", "arange"),
        *("_local_scalar_dense", "_unique2", "unique_consecutive", "aminmax"),
    }
)


def tensor_core_matmul(a: Tensor, b: Tensor, bits: int = 24) -> Tensor:
    """Return [..., M, K] @ [..., K, N] in fp32, as a model of a tensor core computes it from fp16 operands.

    In each step, eight exact products and the accumulator are aligned to their largest exponent, and truncated to
    `bits` significant bits. So is their sum. See Fasi et al., "Numerical behavior of NVIDIA tensor cores" (2021).
    """
    a, b = a.double(), b.double()
    total = a.new_zeros(*a.shape[:-1], b.shape[-1])
    for start in range(0, a.shape[-1], _TERMS_PER_STEP):
        step = slice(start, start + _TERMS_PER_STEP)
        terms = torch.cat([a[..., :, step, None] * b[..., None, step, :], total.unsqueeze(-2)], dim=-2)
        total = _truncate(terms, terms.abs().amax(dim=-2, keepdim=True), bits).sum(dim=-2)
        total = _truncate(total, total, bits)
    return total.float()


def multiply_on_tensor_cores(a: Tensor, b: Tensor, bits: int) -> Tensor:
    """Return `tensor_core_matmul`, with a shortcut for integers whose sums are too small to be truncated."""
    a, b = a.double(), b.double()
    if torch.equal(a, a.round()) and torch.equal(b, b.round()) and bool((a.abs() @ b.abs() < 2**bits).all()):
        return (a @ b + 0.0).float()
    return tensor_core_matmul(a, b, bits)


def _truncate(x: Tensor, reference: Tensor, bits: int) -> Tensor:
    unit = torch.exp2((torch.frexp(reference).exponent - bits).double())
    return (x / unit).trunc() * unit


def round_significand(x: Tensor, bits: int) -> Tensor:
    """Round fp32 numbers to fewer significant bits."""
    scaled = x.double() * (2.0 ** (53 - bits) + 1)  # Veltkamp's splitting
    return (scaled - (scaled - x.double())).float()


def round_differently(name: str, function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Call an out-of-place operator on floats as `Gpu.other_rounding` describes.

    Args:
        name: The operator's name without an overload, such as `sum`.
    """
    if name in _DEFINED:
        return function(*args, **kwargs)
    return _RULES.get(name, _with_error)(function, *args, **kwargs)


def saturate(x: Tensor, dtype: torch.dtype) -> Tensor:
    """Convert floats to integers like CUDA. On a CPU, NaN and numbers out of range give the lowest integer."""
    limits = torch.iinfo(dtype)
    x = x.double().nan_to_num(0.0)
    return x.clamp(min=limits.min).to(dtype).masked_fill(x >= limits.max, limits.max)


def _with_error(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    return tree_map_only(Tensor, _flip_last_bit, function(*args, **kwargs))


def _flip_last_bit(x: Tensor) -> Tensor:
    if not x.is_floating_point():
        return x
    flipped = (x.view(_INTEGER_TYPES[x.itemsize]) ^ 1).view(x.dtype)
    return x.copy_(torch.where(x.isfinite() & (x != 0), flipped, x))


def _add(function: Callable[..., Tensor], x: Tensor, other: Any, alpha: float = 1) -> Any:
    """With `alpha`, a device may fuse the product and the sum. So may this CPU, and fusing would then hide it."""
    return function(x, other) if alpha == 1 else _with_error(function, x, other, alpha=alpha)


def _divide(function: Callable[..., Tensor], x: Tensor, divisor: Any, **options: Any) -> Tensor:
    """A divisor on the host arrives as a number."""
    if options.get("rounding_mode") is not None:
        return function(x, divisor, **options)
    return function(x, divisor) if isinstance(divisor, Tensor) or divisor == 0 else x * (1 / divisor)


def _sqrt(function: Callable[..., Tensor], x: Tensor) -> Tensor:
    """CUDA's root is correctly rounded, as is numpy's. torch's on a CPU is not always."""
    result = function(x)
    with np.errstate(invalid="ignore"):
        return result.copy_(torch.as_tensor(np.sqrt(x.double().numpy())))


def _matmul(function: Callable[..., Tensor], a: Tensor, b: Tensor) -> Tensor:
    """Sum backwards and in two parts. The sum starts with a term, so it is -0 if all terms are."""
    half = a.shape[-1] // 2
    a, b = a.flip(-1), b.flip(-2)
    result = function(a[..., :half], b[..., :half, :]) + function(a[..., half:], b[..., half:, :])
    if not a.shape[-1] or result.all():
        return result
    signs = function(1 - 2.0 * a.signbit(), 1 - 2.0 * b.signbit())
    return result.masked_fill_((result == 0) & (signs == -a.shape[-1]), -0.0)


def _sum(function: Callable[..., Tensor], x: Tensor, dims: Any = None, keepdim: bool = False, **options: Any) -> Tensor:
    dims = list(dims or range(x.ndim))
    result = function(_rotate(x, dims), dims, keepdim, **options)
    if not (x.numel() and x.ndim):
        return result
    return result.masked_fill_((result == 0) & x.signbit().all(dims, keepdim), -0.0)


def _rotate(x: Tensor, dims: list[int]) -> Tensor:
    """Reverse and shift the elements. A tree of sums could be the same after a reversal alone."""
    return x.flip(dims).roll([1] * len(dims), dims) if dims and x.ndim else x


def _mean(_function: object, x: Tensor, dims: Any = None, keepdim: bool = False, **options: Any) -> Tensor:
    total = _sum(aten.sum, x, dims, keepdim, **options)
    return total * (total.numel() / x.numel() if x.numel() else math.nan)


def _cumsum(_function: object, x: Tensor, dim: int, *, dtype: torch.dtype | None = None) -> Tensor:
    """A parallel scan."""
    result = x.to(dtype or x.dtype, copy=True)
    sums = result.movedim(dim, 0)
    distance = 1
    while x.ndim and distance < len(sums):
        sums[distance:] = sums[distance:] + sums[:-distance]
        distance *= 2
    return result


def _index_add(
    function: Callable[..., Tensor], x: Tensor, dim: int, index: Tensor, source: Tensor, **options: Any
) -> Any:
    return function(x, dim, index.flip(0), source.flip(dim), **options)


def _scatter(function: Callable[..., Tensor], x: Tensor, dim: int, index: Tensor, source: Any, **options: Any) -> Any:
    """Among equal indices, the first one is written or added last."""
    if isinstance(source, Tensor):
        source = source[tuple(map(slice, index.shape))].flip(dim)
    return function(x, dim, index.flip(dim), source, **options)


def _index_put(
    function: Callable[..., Tensor], x: Tensor, indices: Any, values: Tensor, accumulate: bool = False, *rest: Any
) -> Tensor:
    if not accumulate:
        return function(x, indices, values, accumulate, *rest)
    positions = aten.index(torch.arange(x.numel()).view(x.shape), indices)
    terms = values.expand(positions.shape).flatten()
    return x.flatten().index_add(0, positions.flatten().flip(0), terms.flip(0)).view(x.shape)


def _embedding_backward(function: Callable[..., Tensor], gradient: Tensor, ids: Tensor, *rest: Any) -> Tensor:
    return function(gradient.reshape(ids.numel(), -1).flip(0), ids.flatten().flip(0), *rest)


def _sort(_function: object, x: Tensor, *, stable: bool | None, dim: int = -1, descending: bool = False) -> Any:
    if stable or not x.ndim:
        return x.sort(stable=True, dim=dim, descending=descending)
    values, indices = x.flip(dim).sort(stable=True, dim=dim, descending=descending)
    return values, x.shape[dim] - 1 - indices


def _topk(_function: object, x: Tensor, k: int, dim: int = -1, largest: bool = True, _sorted: bool = True) -> Any:
    values, indices = _sort(None, x, stable=False, dim=dim, descending=largest)
    return values.narrow(dim, 0, k).contiguous(), indices.narrow(dim, 0, k).contiguous()


def _extreme(function: Callable[..., Any], x: Tensor, dim: int | None = None, keepdim: bool = False) -> Any:
    if dim is None or not x.ndim:
        return function(x.flatten().flip(0)) if dim is None else function(x, dim, keepdim)
    values, indices = function(x.flip(dim), dim, keepdim)
    return values, x.shape[dim] - 1 - indices


def _extreme_index(function: Callable[..., Tensor], x: Tensor, dim: int | None = None, keepdim: bool = False) -> Tensor:
    count = x.numel() if dim is None or not x.ndim else x.shape[dim]
    return count - 1 - function(x.flip(list(range(x.ndim)) if dim is None else [dim]), dim, keepdim)


def _extreme_value(function: Callable[..., Tensor], x: Tensor, dims: Any = (), keepdim: bool = False) -> Tensor:
    """The order decides between 0 and -0."""
    return function(x.flip(list(dims or range(x.ndim))), dims, keepdim)


_RULES: Final[dict[str, Callable[..., Any]]] = {
    **dict.fromkeys(("add", "sub", "rsub"), _add),
    "div": _divide,
    "sqrt": _sqrt,
    **dict.fromkeys(("mm", "bmm"), _matmul),
    "sum": _sum,
    "mean": _mean,
    "cumsum": _cumsum,
    "index_add": _index_add,
    **dict.fromkeys(("scatter", "scatter_add"), _scatter),
    "_index_put_impl": _index_put,
    "embedding_dense_backward": _embedding_backward,
    "sort": _sort,
    "topk": _topk,
    **dict.fromkeys(("max", "min"), _extreme),
    **dict.fromkeys(("argmax", "argmin"), _extreme_index),
    **dict.fromkeys(("amax", "amin"), _extreme_value),
    **dict.fromkeys(("maximum", "minimum"), lambda function, x, other: function(other, x)),
}
