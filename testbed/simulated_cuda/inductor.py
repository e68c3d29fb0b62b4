"""`torch.compile` on the simulated device: inductor generates its Triton kernels for an RTX 4090, and none is run.

A launch only shows in `trace_kernels`, so use a device without values. `compile_to_ptx` gives the instructions that a
card would execute. All this needs Triton, which comes with the CUDA build of torch.
"""

import os
import re
import runpy
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from testbed.simulated_cuda import state
from testbed.simulated_cuda.build import unavailable


def require_triton() -> None:
    """Let later child processes compile, or skip the test without Triton. Call it before the first `call_on_gpu`."""
    if find_spec("triton") is None:
        raise unavailable("compiling for it needs Triton, which comes with the CUDA build of torch")
    os.environ.pop("TORCH_COMPILE_DISABLE", None)


class _TracedKernel:
    """Stands in for a compiled Triton kernel, and records the tensors that a launch reads and writes."""

    def __init__(self, source: str) -> None:
        signature = re.search(r"^def triton_\w+\((.*)\):", source, re.MULTILINE)
        assert signature is not None
        self._names = signature[1].split(", ")
        # A loop along rows finds them in the cache again. A loop along columns reads them from memory each time.
        is_cached = "ReductionHint.INNER" in source
        loads = {name: source.count(f"tl.load({name} ") for name in self._names}
        self._num_reads = {name: min(count, 1) if is_cached else count for name, count in loads.items()}

    def run(self, *args: Any, **_options: object) -> None:
        inputs, outputs = [], []
        for name, value in zip(self._names, args, strict=False):
            if isinstance(value, torch.Tensor):
                operand = state.Operand(tuple(value.shape), value.stride(), value.dtype)
                inputs += [operand] * self._num_reads[name]
                outputs += [operand] * ("out_ptr" in name)
        for trace in state.traces:
            trace.append(state.Launch("triton", tuple(inputs), tuple(outputs)))


@contextmanager
def generate_triton() -> Iterator[list[str]]:
    """In a process that sees the device, let inductor compile for it. Collect the source of each Triton kernel."""
    from torch._inductor.async_compile import AsyncCompile

    sources: list[str] = []

    def load_kernel(_self: object, _name: str, source: str, **_options: object) -> _TracedKernel:
        sources.append(source)
        return _TracedKernel(source)

    def allocate(shape: Any, strides: Any, dtype: torch.dtype) -> torch.Tensor:
        return torch.empty_strided(shape, strides, dtype=dtype, device="cuda")

    with ExitStack() as stack:
        for patcher in (
            patch.object(AsyncCompile, "triton", load_kernel),
            patch.object(torch._C._dynamo.guards, "_empty_strided_cuda", allocate),
            patch.object(torch._C, "_cuda_getCurrentRawStream", lambda _index: 0, create=True),
            patch("torch._inductor.runtime.triton_helpers.set_driver_to_gpu", lambda: None),
            patch("torch.utils._triton.triton_hash_with_backend", lambda: "simulated"),
            torch._inductor.config.patch(force_disable_caches=True),
        ):
            stack.enter_context(patcher)
        yield sources


def compile_to_ptx(source: str) -> str:
    """Return the PTX of a kernel from `generate_triton`, with inductor's options. Call it inside that context."""
    import triton
    from triton.backends.compiler import GPUTarget

    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "kernel.py")  # Triton reads a kernel's source from its file.
        path.write_text(source)
        (tuner,) = (value for value in runpy.run_path(str(path)).values() if hasattr(value, "triton_meta"))
        config = tuner.configs[0]
        meta = tuner._create_compile_meta(config)
        program = triton.compiler.ASTSource(tuner.fn, meta["signature"], meta["constants"], meta["configs"][0])
        card = torch.cuda.get_device_properties()
        target = GPUTarget("cuda", 10 * card.major + card.minor, card.warp_size)
        return triton.compile(program, target=target, options=tuner._create_compile_options(config, meta)).asm["ptx"]
