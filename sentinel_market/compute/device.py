"""Checks that a torch device works, and measures its free memory."""

from __future__ import annotations

import torch

from sentinel_market.utils.errors import ConfigError


def require_device(name: str) -> None:
    """Check that a device works.

    Raises:
        ConfigError: This machine has no such device.
    """
    try:
        torch.ones(1, device=name).cpu()
    except (RuntimeError, AssertionError, TypeError, ImportError) as error:
        reason = str(error).splitlines()[0][:120]
        raise ConfigError(f"--device {name} does not work on this machine ({reason}); use --device cpu") from None


def free_device_memory(name: str) -> int | None:
    """Return the bytes that this process can still use on a CUDA device, or None for any other device."""
    if torch.device(name).type != "cuda":
        return None
    free, _ = torch.cuda.mem_get_info(name)
    return free + torch.cuda.memory_reserved(name) - torch.cuda.memory_allocated(name)
