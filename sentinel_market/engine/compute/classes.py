"""Compute classes: everything about a machine that decides the bits of a training step.

A native class is the device, the versions of the libraries, and the settings of `apply_settings`. Its id hashes these
fields with the result of a short probe. Neither is enough alone: the fields miss what we have not thought of, and a
probe misses what shows only in some models, such as the number of threads.

The portable class's id hashes the versions and the known digests, so it depends on no device. A device belongs to
the class if it reproduces those digests (see `conformance.self_test`).

For GPUs this rests on the documentation of cuBLAS and of PyTorch's deterministic mode. No GPU has run this code.
"""

import ctypes
import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Final

import blake3
import torch
from torch import Tensor
from torch.nn import functional

from sentinel_market.engine.compute.device import find_backend, is_cpu, require_device
from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.utils.version import NUMERICS_VERSION, PINS

VECTORS_FILE: Final = Path(__file__).with_name("vectors.json")
"""The known digests of `conformance.vectors`."""
_OMP_PAUSE_SOFT: Final = 1
_SELF_TUNING_PACKAGES: Final[tuple[str, ...]] = ("fla", "causal_conv1d")
"""For recurrent layers, transformers would use these packages' autotuned kernels, so their import is blocked."""


def apply_settings(threads: int = 0) -> None:
    """Make this process deterministic. Its environment must come from `utils.startup.with_deterministic_settings`.

    Args:
        threads: The number of intra-op threads. 0 keeps the current number.
    """
    torch.set_num_threads(threads or torch.get_num_threads())
    # This is `use_deterministic_algorithms`, without importing inductor. A Mac only warns, because its GPU has no
    # deterministic `scatter_add`, which the backward pass of every loss uses.
    torch.set_deterministic_debug_mode("warn" if torch.backends.mps.is_built() else "error")
    torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
    torch.set_flush_denormal(False)
    torch.set_float32_matmul_precision("highest")
    torch.backends.cuda.matmul.allow_bf16_reduced_precision_reduction = False
    torch.backends.cuda.matmul.allow_fp16_reduced_precision_reduction = False
    torch.backends.cuda.matmul.allow_fp16_accumulation = False
    torch.backends.cuda.enable_cudnn_sdp(False)  # Its backward pass is not deterministic.
    torch.backends.cudnn.enabled = False  # It chooses a convolution's algorithm by the memory that is free.
    # A None in `sys.modules` makes the import fail.
    sys.modules.update(dict.fromkeys(_SELF_TUNING_PACKAGES))  # type: ignore[arg-type]


def restart_threads() -> None:
    """End OpenMP's threads. In them, MKL keeps an earlier thread count, which changes the bits of attention."""
    with suppress(AttributeError):  # Not every build of torch has OpenMP 5.
        ctypes.CDLL(None).omp_pause_resource_all(_OMP_PAUSE_SOFT)


class _SavedSettings:
    """The global settings in which a step differs from the caller's own code, as they are now."""

    def __init__(self) -> None:
        self._debug_mode = torch.get_deterministic_debug_mode()
        self._uses_cudnn = torch.backends.cudnn.enabled
        self._is_grad_enabled = torch.is_grad_enabled()
        self._default_dtype = torch.get_default_dtype()
        self._modules = {name: sys.modules[name] for name in _SELF_TUNING_PACKAGES if name in sys.modules}

    def restore(self) -> None:
        torch.set_deterministic_debug_mode(self._debug_mode)
        torch.backends.cudnn.enabled = self._uses_cudnn
        torch.set_grad_enabled(self._is_grad_enabled)
        torch.set_default_dtype(self._default_dtype)
        for name in _SELF_TUNING_PACKAGES:
            sys.modules.pop(name, None)
        sys.modules.update(self._modules)


@contextmanager
def class_settings(threads: int) -> Iterator[None]:
    """Use `apply_settings` only in a block, because the caller's own code may need nondeterministic operators."""
    own_threads = torch.get_num_threads()
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # Deterministic mode on CUDA requires this.
    saved = _SavedSettings()
    apply_settings(threads)
    torch.set_grad_enabled(True)
    torch.set_default_dtype(torch.float32)
    try:
        yield
    finally:
        saved.restore()
        torch.set_num_threads(own_threads)


def identify_class(device: str, *, tensor_parallel: int = 1) -> ComputeClass:
    """Return the native class of this process. Call `apply_settings` first.

    Raises:
        ConfigError: The device has no class.
    """
    fields = class_fields(device)
    backend = find_backend(device)
    has_bf16 = backend.has_bf16(device)
    dtypes = [torch.float32, torch.bfloat16] if has_bf16 else [torch.float32]
    class_id = _hash(fields, tensor_parallel, _run_probe(device, dtypes))
    name = fields["device"].encode("ascii", "replace").decode()[:60]
    if tensor_parallel > 1:
        name = f"{name}, tensor parallel {tensor_parallel}"
    if not is_cpu(device):
        return ComputeClass(
            id=class_id, name=name, kind=backend.kind, tensor_parallel=tensor_parallel, has_bf16=has_bf16
        )
    threads = torch.get_num_threads()
    name = f"{name}, {threads} thread{'s' if threads > 1 else ''}"
    return ComputeClass(id=class_id, name=name, kind="cpu", threads=threads, tensor_parallel=tensor_parallel)


def probe_native_class(device: str, threads: int, tensor_parallel: int) -> ComputeClass:
    """Apply the settings to this process, and return the device's native class. Raises ConfigError."""
    apply_settings(threads)
    require_device(device)
    return identify_class(device, tensor_parallel=tensor_parallel)


@cache
def portable_class() -> ComputeClass:
    """Return the portable class of this release. It computes nothing, so any process may call this."""
    class_id = _hash(portable_fields(), json.loads(VECTORS_FILE.read_bytes())["digests"])
    return ComputeClass(id=class_id, name="portable", kind="portable")


def class_fields(device: str) -> dict[str, str]:
    """Return the facts that a native class's id hashes. They name no person and no path. Raises ConfigError."""
    return find_backend(device).class_fields(device) | portable_fields() | {"torch": str(torch.__version__)}


def portable_fields() -> dict[str, str]:
    """Return the versions that the portable class's id hashes. The builds of torch for CPU and CUDA are one class."""
    versions = {name: metadata.version(name) for name in PINS if name != "torch"}
    return {"numerics": str(NUMERICS_VERSION), **versions, "torch": torch.__version__.partition("+")[0]}


def _hash(*parts: object) -> str:
    return blake3.blake3(json.dumps(parts, sort_keys=True).encode()).hexdigest()


def _run_probe(device: str, dtypes: list[torch.dtype]) -> str:
    """Return the digest of a forward and a backward pass through the kernels that a transformer layer uses most."""
    hasher = blake3.blake3()
    for dtype in dtypes:
        inputs = _probe_values("inputs", (1, 67, 512)).to(device, dtype).requires_grad_()
        weight = _probe_values("weight", (512, 512)).to(device, dtype).requires_grad_()
        with torch.enable_grad():
            hidden = functional.silu(functional.linear(inputs, weight))
            hidden = hidden * torch.rsqrt((hidden * hidden).mean(dim=-1, keepdim=True) + 1.0)
            heads = hidden.view(1, 67, 8, 64).transpose(1, 2)
            attended = functional.scaled_dot_product_attention(heads, heads, heads, is_causal=True)
            loss = attended.logsumexp(dim=-1).sum() + attended.sum()
            gradients = torch.autograd.grad(loss, [inputs, weight])
        for tensor in (loss.detach(), *gradients):
            hasher.update(tensor.float().cpu().contiguous().numpy().tobytes())
    return hasher.hexdigest()


def _probe_values(name: str, shape: tuple[int, ...]) -> Tensor:
    """Return fp32 numbers between -0.25 and 0.25 that are the same on every machine."""
    stream = blake3.blake3(name.encode()).digest(length=2 * torch.Size(shape).numel())
    return torch.frombuffer(bytearray(stream), dtype=torch.int16).view(shape).float() * 2.0**-17
