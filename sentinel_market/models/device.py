"""The check that a torch device can be used."""

from __future__ import annotations

import torch

from sentinel_market.errors import ConfigError


def require_device(name: str) -> None:
    """Make this process compute in plain fp32 on a device. Raises ConfigError if this machine has no such device."""
    try:
        torch.ones(1, device=name).cpu()
    except (RuntimeError, AssertionError, TypeError, ImportError) as error:
        reason = str(error).splitlines()[0][:120]
        raise ConfigError(f"--device {name} does not work on this machine ({reason}); use --device cpu") from None
    # TF32 keeps 10 bits of each factor. That is far outside the tolerance, so an honest worker would fail its audits.
    torch.set_float32_matmul_precision("highest")
    if torch.device(name).type == "cuda":
        torch.backends.cuda.enable_mem_efficient_sdp(False)  # Its backward pass adds in an order that changes.
