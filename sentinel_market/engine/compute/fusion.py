"""Eager or `torch.compile`-fused execution of the portable kernels.

A kernel's eager form is its specification, and fusion never changes a bit. For that, a kernel obeys two rules:

- No scalar is computed from a tensor's shape. Triton would compute it in fp32, whereas Python uses fp64.
- No divisor is a constant. The compiler would multiply by its inverse.

Such numbers are passed as tensors on the device. Each graph is compiled from a fixed example, with symbolic sizes,
and a call that matches no graph runs eagerly. So the self-test can check every graph that training will use.
"""

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

import torch
from torch import Tensor

from sentinel_market.utils.errors import ConfigError

log = logging.getLogger(__name__)


INDUCTOR_OPTIONS: Final[dict[str, Any]] = {
    # Only operations of IEEE 754: no fused multiply-add, no approximate division, and no flushing of subnormals.
    "emulate_precision_casts": True,
    "eager_numerics.division_rounding": True,
    "eager_numerics.disable_ftz": True,
    "cpp.enable_floating_point_contract_flag": "off",
    "cpp.enable_unsafe_math_opt_flag": False,
    # The operations stay as they are written.
    "pattern_matcher": False,
    "shape_padding": False,
    # Folding would remove the `+ 0.0` with which the kernels turn -0 into +0.
    "joint_graph_constant_folding": False,
    # A value with several uses is stored. By default, each use would compute the series of `exp` again.
    "realize_reads_threshold": 1,
    # One binary serves every number of threads, and no pool of compiler processes stays alive after compiling.
    "cpp.dynamic_threads": True,
    "compile_threads": 1,
    "size_asserts": False,  # The guards have checked the sizes.
}
_MAX_GRAPHS: Final = 64
# A graph is guarded by the active dispatch keys, which differ between a dispatch mode and an autograd function.
_KEY: Final = torch._C.DispatchKey
_INCLUDED_KEYS: Final = torch._C._dispatch_tls_local_include_set()
_EXCLUDED_KEYS: Final = (
    torch._C._dispatch_tls_local_exclude_set().add(_KEY.AutogradFunctionality).add(_KEY.ADInplaceOrView)
)


class CompileError(ConfigError):
    """The compiler is missing, or has failed."""


@dataclass(frozen=True)
class Implementation:
    """An execution strategy for the portable class. On a sound machine, all give the same bits.

    Attributes:
        tensor_cores: Whether a GPU multiplies matrices in fp16 with fp32 accumulation. Otherwise it uses the fp32 GEMM.
        compiled: Whether `torch.compile` fuses each kernel.
    """

    tensor_cores: bool = False
    compiled: bool = False


KERNELS: Final[dict[str, Kernel[..., Any]]] = {}
"""All kernels by name. Importing `engine.compute.attention` fills it."""
_implementation = Implementation()
_device_type: str | None = None


def use_implementation(implementation: Implementation, device: str | None = None) -> None:
    """Choose the implementation of this process. Call it again after changing torch's settings or threads.

    Args:
        device: The tested device. Kernels stay eager on other device types, such as the CPU beside a GPU.
    """
    global _implementation, _device_type  # noqa: PLW0603
    _implementation = implementation
    _device_type = None if device is None else torch.device(device).type
    for kernel in KERNELS.values():
        kernel.forget_graphs()


def get_implementation() -> Implementation:
    """Return the implementation of this process."""
    return _implementation


class Kernel[**P, R]:
    """A function of tensors without autograd, which runs fused if the implementation of this process is compiled.

    Args:
        function: The eager form. Its arguments are positional. Each is None, a contiguous tensor, the transpose of
            one, or a view with the same layout as that argument has in `examples`. The first argument is never None.
        examples: Returns one tuple of arguments for each graph to compile on a device. Any two examples must differ
            in their `_signature`. A call runs eagerly if it has a dimension of size 1 where its example does not.
    """

    def __init__(
        self, function: Callable[P, R], examples: Callable[[str | torch.device], Sequence[tuple[Any, ...]]]
    ) -> None:
        self.function = function
        self.examples = examples
        self._seen: set[tuple[object, ...]] = set()
        self._run: Callable[..., R] = function
        KERNELS[function.__name__.lstrip("_")] = self

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        if torch.compiler.is_compiling() or not _implementation.compiled:
            return self.function(*args, **kwargs)
        if _device_type not in (None, cast(Tensor, args[0]).device.type):
            return self.function(*args, **kwargs)
        assert not kwargs
        signature = _signature(args)
        if signature not in self._seen:
            self._seen.add(signature)
            self._compile_like(args)
        with torch._C._ForceDispatchKeyGuard(_INCLUDED_KEYS, _EXCLUDED_KEYS), torch.no_grad():
            return self._run(*_detach(args))

    def compile(self, example: tuple[Any, ...]) -> None:
        """Compile the graph of one of `examples`. Raises CompileError."""
        import torch._dynamo
        from torch.fx.experimental import _config as shape_config

        with (
            torch._C._ForceDispatchKeyGuard(_INCLUDED_KEYS, _EXCLUDED_KEYS),
            torch.no_grad(),
            torch._dynamo.config.patch(recompile_limit=_MAX_GRAPHS, specialize_float=True),
            # By default, equal sizes in the example share one symbol, and the graph then requires them to be equal.
            shape_config.patch(use_duck_shape=False),  # type: ignore[attr-defined]
        ):
            try:
                options = INDUCTOR_OPTIONS | {"guard_filter_fn": _choose_guards}
                fused: Any = torch.compile(self.function, fullgraph=True, dynamic=True, options=options)
                fused(*_detach(example))
            except Exception as error:
                reason = " ".join(str(error).split())[:200]
                raise CompileError(f"torch.compile cannot compile {self.function.__name__} ({reason})") from error
        self._seen.add(_signature(example))
        self._run = torch._dynamo.run(self.function)

    def forget_graphs(self) -> None:
        """Make the next calls revalidate their graphs against the settings of this process."""
        self._seen.clear()

    def _compile_like(self, args: tuple[Any, ...]) -> None:
        """Compile the graph for these arguments, if there is an example for it. A failure only costs speed."""
        for example in self.examples(args[0].device):
            if _signature(example) == _signature(args):
                try:
                    self.compile(example)
                except CompileError as error:
                    log.warning("%s, so it runs more slowly.", error)


def kernel[**P, R](
    examples: Callable[[str | torch.device], Sequence[tuple[Any, ...]]],
) -> Callable[[Callable[P, R]], Kernel[P, R]]:
    """Return a decorator that turns a function into a `Kernel`."""
    return lambda function: Kernel(function, examples)


def example(device: str | torch.device, *shape: int, dtype: torch.dtype = torch.float32) -> Tensor:
    """Return an argument for a kernel's example, which is the same on every machine.

    Its numbers are from -4 to 4. The first three rows begin with NaN, Inf and -Inf. The last four rows are scaled to
    subnormal, tiny and huge numbers, and to zeros of both signs. In a vector, each element counts as a row.
    """
    index = torch.arange(math.prod(shape))
    # A hash of the index gives pseudo-random integers below 2^24, which fp32 holds exactly. Both moduli are primes.
    hashes = index * 40_503 % 65_521 * index % 16_777_213
    values = (hashes.float() * 2.0**-21 - 4).view(shape)
    rows = values.view(-1, shape[-1] if len(shape) > 1 else 1)
    rows[:3, 0] = torch.tensor([math.nan, math.inf, -math.inf])
    rows[-4:] *= torch.tensor([[2.0**-130], [2.0**-105], [2.0**40], [0.0]])
    return values.to(device, dtype)


def constant(value: float, like: Tensor, dtype: torch.dtype = torch.float32) -> Tensor:
    """Return a number as a tensor of shape [1] on the device of `like`, without waiting for that device."""
    return torch.full((1,), value, dtype=dtype, device=like.device)


def _choose_guards(guards: Sequence[Any]) -> list[bool]:
    """Drop dynamo's guards on globals to speed up calls. Keep the guards on `_implementation`, which can change."""
    return [not guard.is_global or "_implementation" in guard.name for guard in guards]


def _signature(args: tuple[Any, ...]) -> tuple[object, ...]:
    """Return what selects a graph: the device, whether the batch size is 1, and each argument's dtype and layout."""
    layouts = (None if value is None else (value.dtype, value.stride(-1) == 1) for value in args)
    return args[0].device, args[0].shape[0] == 1, *layouts


def _detach(args: tuple[Any, ...]) -> list[Any]:
    """Return plain tensors, because the guards of a graph also see `requires_grad`, parameters and views."""
    return [None if value is None else value.detach() for value in args]
