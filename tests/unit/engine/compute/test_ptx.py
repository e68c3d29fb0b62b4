"""Compiled for an RTX 4090, the kernels of the portable class have only instructions that IEEE 754 defines."""

import re
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.compute import attention, fusion  # noqa: F401 (this registers all kernels)
from testbed.simulated_cuda import Gpu, call_on_gpu
from testbed.simulated_cuda.inductor import compile_to_ptx, generate_triton, require_triton

pytestmark = [pytest.mark.compiler, pytest.mark.timeout(1200)]

# Without `.rn`, the assembler may fuse a product and a sum. Atomic additions flush subnormal numbers.
INEXACT = re.compile(
    r"\b(?:fma\.[\w.]+|mad\.[\w.]*f\d\d|[\w.]+\.(?:approx|full|ftz)\.[\w.]+|(?:add|sub|mul)\.f\d\d|(?:atom|red)\.[\w.]*f\d\d)\b"
)
# Inductor passes each size as such an argument. It must be used only for indices.
SIZE_AS_FLOAT = re.compile(r"ks\d+\)*\.to\(tl\.float|= ks\d+\n")
SLOW = ("attend_tile", "differentiate_tile", "multiply")


@pytest.fixture(scope="module", autouse=True)
def _triton() -> None:
    require_triton()


def find_faults(compile_graphs: Callable[..., None], *args: Any) -> set[str]:
    """On the simulated device, return all that is inexact in the Triton kernels which a function generates."""
    fusion.use_implementation(fusion.Implementation(tensor_cores=True, compiled=True))
    with generate_triton() as sources:
        compile_graphs(*args)
        assert sources
        faults = {fault for source in sources for fault in INEXACT.findall(compile_to_ptx(source))}
    return faults | {"a size as a float" for source in sources if SIZE_AS_FLOAT.search(source)}


def compile_kernel(name: str) -> None:
    for example in fusion.KERNELS[name].examples("cuda"):
        fusion.KERNELS[name].compile(example)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.soak] if name in SLOW else []) for name in fusion.KERNELS]
)
def test_a_kernel_has_no_inexact_instruction(name: str) -> None:
    assert not call_on_gpu(Gpu(has_values=False), find_faults, compile_kernel, name)


def compile_with_defaults() -> None:
    def compute(x: Tensor) -> Tensor:
        return (x * x + 1) / x * len(x)

    torch.use_deterministic_algorithms(False)  # This mode alone makes inductor keep products and sums apart.
    torch.compile(compute, dynamic=True)(torch.empty(9999, device="cuda"))


def test_the_defaults_of_inductor_are_inexact() -> None:
    faults = call_on_gpu(Gpu(has_values=False), find_faults, compile_with_defaults)
    assert faults >= {"fma.rn.f32", "div.full.f32", "a size as a float"}
