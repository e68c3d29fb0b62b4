"""The arithmetic of the portable compute class, which gives the same bits on every machine.

Under `portable_arithmetic`, each aten operator on floats is handled in one of three ways. It runs as it is, if it only
moves or compares numbers, or is one operation that IEEE 754 rounds. Or it is replaced by one of `kernels` or
`products`. Or it is refused. So a model with an unknown operator fails, and its bits never depend on the machine.
Attention and frozen matrices have autograd functions of their own, in `attention` and in `layers.base_weights`.

Operators on integers run as they are. Only the bits of a NaN may differ between machines. Those bits never affect
a result that is not NaN.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, Final, NoReturn

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from sentinel_market.engine.compute import kernels, products
from sentinel_market.utils.errors import ConfigError

_MAX_INTEGER_POWER: Final = 4
_RECURRENT_CHUNK: Final = 64
"""The recurrent layers of `transformers` work on chunks of this many tokens."""


class UnsupportedOperationError(ConfigError):
    """A model needs an operation that the portable class cannot compute. `operation` names it."""

    operation = ""


@contextmanager
def portable_arithmetic() -> Iterator[None]:
    """Compute in fp32 with the same bits on every machine. Both the forward and the backward pass must run inside.

    Raises:
        UnsupportedOperationError: An operation has no portable form.
    """
    with _PortableMode():  # type: ignore[no-untyped-call]
        yield


def _refuse(operation: object) -> NoReturn:
    error = UnsupportedOperationError(
        f"the portable class cannot compute {operation}; choose another model or another compute class"
    )
    error.operation = str(operation)
    raise error


def _require(condition: bool, operation: object) -> None:
    if not condition:
        _refuse(operation)


def _add(x: Tensor, other: Tensor | float, alpha: float = 1) -> Tensor:
    """Add without FMA. With `alpha`, torch's kernel fuses the product and the sum on some processors."""
    return x + (other if alpha == 1 else other * alpha)


def _subtract(x: Tensor, other: Tensor | float, alpha: float = 1) -> Tensor:
    return x - (other if alpha == 1 else other * alpha)


def _addmm(bias: Tensor, a: Tensor, b: Tensor, *, beta: float = 1, alpha: float = 1) -> Tensor:
    _require(beta == alpha == 1, f"addmm with beta = {beta} and alpha = {alpha}")
    return products.matmul(a, b).add_(bias)


def _bmm(a: Tensor, b: Tensor) -> Tensor:
    """Run `bmm`. In a causal product, later tokens do not affect the rounding of earlier outputs.

    A recurrent layer sums the tokens of a chunk with a lower triangular matrix. That product can only be recognized
    by the matrix's values. The values are equal on all machines, so all machines choose the same rounding.
    """
    if a.shape[1:] == (_RECURRENT_CHUNK, _RECURRENT_CHUNK) and not a.triu(1).any():
        return products.multiply_tokens(a.contiguous(), b.contiguous())
    return products.matmul(a, b)


def _solve_triangular(a: Tensor, b: Tensor, *, upper: bool, left: bool = True, unitriangular: bool = False) -> Tensor:
    is_known = left and unitriangular and a.shape[:-1] == b.shape[:-1] and a.shape[-1] <= products.MAX_TOKENS
    _require(is_known, "this form of solve_triangular")
    inverse = kernels.invert_unit_triangle(a.mT).mT if upper else kernels.invert_unit_triangle(a)
    operands = (x.contiguous().view(-1, *x.shape[-2:]) for x in (inverse, b))
    return products.multiply_tokens(*operands).view(b.shape).add_(b)


def _require_depthwise(x: Tensor, weight: Tensor, layout: Sequence[Any]) -> int:
    """Return the padding of a convolution. `layout` has the arguments of `aten.convolution` from `stride` on."""
    stride, padding, dilation, transposed, _, groups = layout
    is_depthwise = x.ndim == 3 and groups == x.shape[1] == len(weight) and padding[0] < weight.shape[-1]
    _require(is_depthwise and list(stride) == list(dilation) == [1] and not transposed, "this form of convolution")
    return int(padding[0])


def _convolution(x: Tensor, weight: Tensor, bias: Tensor | None, *layout: Any) -> Tensor:
    _require(bias is None, "a convolution with a bias")
    return kernels.depthwise_conv(x, weight, _require_depthwise(x, weight, layout))


def _convolution_backward(
    gradient: Tensor, x: Tensor, weight: Tensor, _bias_shape: object, *options: Any
) -> tuple[Tensor | None, Tensor | None, None]:
    *layout, is_needed = options
    padding = _require_depthwise(x, weight, layout)
    return (
        kernels.depthwise_conv(gradient, weight.flip(-1), weight.shape[-1] - 1 - padding) if is_needed[0] else None,
        kernels.depthwise_conv_weight_gradient(gradient, x, padding) if is_needed[1] else None,
        None,
    )


def _power(x: Tensor, exponent: float) -> Tensor:
    if exponent in (-0.5, -1.5):  # These are `rsqrt` and its derivative.
        return _power(kernels.rsqrt(x), -2 * exponent)
    _require(exponent in range(1, _MAX_INTEGER_POWER + 1), f"a power with the exponent {exponent}")
    result = x.clone() if exponent == 1 else x * x
    for _ in range(int(exponent) - 2):
        result.mul_(x)
    return result


def _scalar_power(base: float, exponents: Tensor) -> Tensor:
    _require(base > 0, f"a power with the base {base}")
    return kernels.scalar_power(base, exponents)


def _softplus(x: Tensor, beta: float = 1, threshold: float = 20) -> Tensor:
    _require((beta, threshold) == (1, 20), f"softplus with beta = {beta} and threshold = {threshold}")
    return kernels.softplus(x)


def _gelu(x: Tensor, *, approximate: str = "none") -> Tensor:
    return (kernels.tanh_gelu if approximate == "tanh" else kernels.gelu)(x)


def _gelu_backward(gradient: Tensor, x: Tensor, *, approximate: str = "none") -> Tensor:
    return (kernels.tanh_gelu_backward if approximate == "tanh" else kernels.gelu_backward)(gradient, x)


def _topk(x: Tensor, k: int, dim: int = -1, largest: bool = True, _is_sorted: bool = True) -> tuple[Tensor, Tensor]:
    _require(largest, "topk of the smallest elements")
    return kernels.topk(x, k, dim)


def _index_add(x: Tensor, dim: int, index: Tensor, source: Tensor, *, alpha: float = 1) -> Tensor:
    return kernels.index_add(x, dim, index, source * alpha)


def _index_copy(x: Tensor, dim: int, index: Tensor, source: Tensor) -> Tensor:
    _require(torch.unique(index).numel() == index.numel(), "index_copy with a repeated index")
    return x.index_copy(dim, index, source)


def _scatter(x: Tensor, dim: int, index: Tensor, source: Tensor) -> Tensor:
    """Run `scatter` for the backward pass of `topk`. Repeated indices are refused: a GPU would keep either value."""
    are_distinct = bool(index.sort(dim).values.diff(dim=dim).all())
    _require(are_distinct, "scatter.src with a repeated index")
    return x.scatter(dim, index, source)


def _scatter_add(x: Tensor, dim: int, index: Tensor, source: Tensor) -> Tensor:
    _require(index.shape == source.shape, "scatter_add with a source that is larger than its index")
    return kernels.scatter_add(x, dim, index, source)


def _embedding_backward(gradient: Tensor, ids: Tensor, num_rows: int, padding_id: int, by_frequency: bool) -> Tensor:
    _require(not by_frequency, "an embedding with scale_grad_by_freq")
    ids = ids.flatten()
    rows = gradient.reshape(len(ids), -1).masked_fill((ids == padding_id).unsqueeze(1), 0)
    return kernels.index_add(rows.new_zeros(num_rows, rows.shape[1]), 0, ids, rows)


# These move, compare or fill in numbers of any type. A name without a dot stands for all overloads of an operator.
_MOVES: Final = frozenset(
    {
        *("clone", "_unsafe_view", "squeeze_", "unsqueeze_", "detach_", "lift_fresh", "_local_scalar_dense"),
        *(
            "cat",
            "stack",
            "repeat",
            "flip",
            "roll",
            "tril",
            "triu",
            "constant_pad_nd",
            "slice_backward",
            "select_backward",
        ),
        *("embedding", "index", "index_select", "gather", "scatter.value", "where", "masked_fill", "masked_fill_"),
        *("index_fill.int_Scalar", "index_fill_.int_Scalar", "eq", "ne", "lt", "le", "gt", "ge", "isnan", "isinf"),
        *("empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided", "scalar_tensor", "fill_", "zero_"),
        *("zeros", "zeros_like", "new_zeros", "ones", "ones_like", "new_ones", "full", "full_like", "new_full"),
    }
)
# In fp32, each of these is one operation of IEEE 754. The same holds for `_SUMS` without `alpha`.
_IEEE_OPERATIONS: Final = frozenset({"mul", "mul_", "neg", "abs", "reciprocal", "floor"})
_SUMS: Final = frozenset({"add", "add_", "sub", "sub_", "rsub"})
_CASTS: Final = frozenset({"_to_copy", "copy_"})

# An operator that works in place, such as `clamp_`, uses the rule of `clamp`.
_RULES: Final[dict[str, Callable[..., Any]]] = {
    "add": _add,
    "sub": _subtract,
    "div.Tensor": kernels.divide,
    "div.Scalar": kernels.divide,
    "clamp.default": kernels.clamp,
    "mm": products.matmul,
    "bmm": _bmm,
    "addmm": _addmm,
    "linalg_solve_triangular": _solve_triangular,
    "convolution": _convolution,
    "convolution_backward": _convolution_backward,
    "sum": kernels.total,
    "cumsum": kernels.cumsum,
    "topk": _topk,
    "mean": kernels.mean,
    "index_add": _index_add,
    "index_copy": _index_copy,
    "scatter.src": _scatter,
    "scatter_add": _scatter_add,
    "embedding_dense_backward": _embedding_backward,
    "pow.Tensor_Scalar": _power,
    "pow.Scalar": _scalar_power,
    "sqrt": kernels.sqrt,
    "rsqrt": kernels.rsqrt,
    "exp": kernels.exp,
    "log": kernels.log,
    "sin": kernels.sin,
    "cos": partial(kernels.sin, phase=0.25),
    "relu": partial(kernels.clamp, low=0),
    "threshold_backward": lambda gradient, x, threshold: gradient.masked_fill(x <= threshold, 0),
    "tanh": kernels.tanh,
    "tanh_backward": lambda gradient, output: gradient * (1 - output * output),
    "sigmoid": kernels.sigmoid,
    "sigmoid_backward": lambda gradient, output: gradient * (1 - output) * output,
    "silu": kernels.silu,
    "silu_backward": kernels.silu_backward,
    "gelu": _gelu,
    "gelu_backward": _gelu_backward,
    "softplus": _softplus,
    "softplus_backward": lambda gradient, x, _beta, _threshold: gradient * kernels.sigmoid(x),
    "logsumexp": kernels.logsumexp,
    "_softmax": lambda x, dim, _half_to_float: kernels.softmax(x, dim),
    "_softmax_backward_data": lambda gradient, output, dim, _dtype: kernels.softmax_backward(gradient, output, dim),
    "native_layer_norm": kernels.layer_norm,
    "native_layer_norm_backward": kernels.layer_norm_backward,
}
_KNOWN_OPTIONS: Final = frozenset({"alpha", "beta", "approximate", "upper", "left", "unitriangular"})


class _PortableMode(TorchDispatchMode):  # type: ignore[no-untyped-call]
    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Disable torch's per-operator dynamo wrapper, because no model is compiled under this mode."""
        return False

    def __torch_dispatch__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        return _choose_handler(func)(*args, **(kwargs or {}))


@cache
def _choose_handler(func: Any) -> Callable[..., Any]:
    """Return the handler of an aten operator. It is cached, because Python's overhead would stall a GPU."""
    name = func.overloadpacket.__name__
    if func.is_view or name in _MOVES or func.__name__ in _MOVES:
        return func  # type: ignore[no-any-return]
    return partial(_run_cast if name in _CASTS else _run_arithmetic, func, name)


def _run_cast(func: Any, name: str, *args: Any, **kwargs: Any) -> Any:
    source = args[1] if name == "copy_" else args[0]
    result = func(*args, **kwargs)
    # Processors differ in how they convert NaN to an integer, and subnormal numbers to 16 bits.
    if result.dtype not in (source.dtype, torch.float32, torch.float64, torch.bool):
        _require(not _float_types(args), f"a cast from {source.dtype} to {result.dtype}")
    return result


def _run_arithmetic(func: Any, name: str, *args: Any, **kwargs: Any) -> Any:
    dtypes = _float_types([*args, *kwargs.values()])
    if dtypes - {torch.float32}:
        _refuse(f"{func} in another type than fp32")
    is_plain_sum = name in _SUMS and len(args) == 2 and kwargs.get("alpha", 1) == 1
    if name in _IEEE_OPERATIONS or is_plain_sum:
        return func(*args, **kwargs)
    # An operator on integers runs as it is. Division needs a rule, because its result is a float.
    if not dtypes and func.__name__ != "div.Tensor":
        result = func(*args, **kwargs)
        _require(not _float_types([result]), func)  # This refuses factories of floats, such as `rand` or `linspace`.
        return result

    base_name = name.removesuffix("_")
    rule = _RULES.get(base_name) or _RULES.get(f"{base_name}.{func._overloadname}")
    options = {key: value for key, value in kwargs.items() if (key, value) != ("dtype", torch.float32)}
    if rule is None or not options.keys() <= _KNOWN_OPTIONS:
        _refuse(func)
    result = rule(*args, **options)
    is_in_place = name != base_name
    return args[0].copy_(result) if is_in_place else result


def _float_types(values: Any) -> set[torch.dtype]:
    """Return the dtypes of all floating-point and complex tensors in nested lists."""
    dtypes = set()
    for value in values:
        if isinstance(value, list | tuple):
            dtypes |= _float_types(value)
        elif isinstance(value, Tensor) and (value.is_floating_point() or value.is_complex()):
            dtypes.add(value.dtype)
    return dtypes
