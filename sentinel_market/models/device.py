"""Where this process computes its stages. Tensors that go in and out of a stage stay on the CPU."""

from __future__ import annotations

import torch

from sentinel_market.errors import ConfigError

_device = "cpu"


def use_device(name: str) -> None:
    """Compute on this torch device from now on, in plain fp32. ConfigError where this machine has no such device."""
    global _device  # noqa: PLW0603
    try:
        torch.ones(1, dtype=torch.float64, device=name).cpu()  # the second look before a conviction is in fp64
    except (RuntimeError, AssertionError, TypeError, ImportError) as error:
        reason = str(error).splitlines()[0][:120]
        raise ConfigError(f"--device {name} does not work on this machine ({reason}); use --device cpu") from None
    # TF32 keeps 10 bits of each factor. That is far outside the tolerance, so an honest worker would be convicted.
    torch.set_float32_matmul_precision("highest")
    if torch.device(name).type == "cuda":
        torch.backends.cuda.enable_mem_efficient_sdp(False)  # its backward adds in an order that changes
    _device = name


def device() -> str:
    """What ``use_device`` chose; the CPU before that."""
    return _device
