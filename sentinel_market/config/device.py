"""The devices on which a program computes, for code that must not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from sentinel_market.utils.errors import ConfigError


def with_deterministic_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a process that computes steps. The libraries read it when they are loaded."""
    return {
        # MKL's conditional numerical reproducibility. An owner may pin an older instruction set, such as AVX2.
        "MKL_CBWR": "AUTO",
        **environment,
        # The number of threads must not follow the machine's load.
        "MKL_DYNAMIC": "FALSE",
        "OMP_DYNAMIC": "FALSE",
        "ONEDNN_DEFAULT_FPMATH_MODE": "STRICT",
        "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
        "NVIDIA_TF32_OVERRIDE": "0",
    }


def is_cpu(device: str) -> bool:
    """Return whether a device name such as `cpu`, `cpu:0` or `cuda:1` means the CPU."""
    return device.partition(":")[0] == "cpu"


@dataclass(frozen=True)
class Devices:
    """One device, or several equal ones in one machine.

    Attributes:
        name: A torch device name. With several GPUs it is `cuda`, and rank r uses `cuda:r`.
        count: The number of devices. They shard the model with FSDP2, which does not change a step's bits.
        tensor_parallel: Whether they use tensor parallelism instead, which is a compute class of its own.

    Raises:
        ConfigError: The values do not fit together.
    """

    name: str = "cpu"
    count: int = 1
    tensor_parallel: bool = False

    def __post_init__(self) -> None:
        if self.tensor_parallel and self.count == 1:
            raise ConfigError("--tensor-parallel needs several devices; add --num-devices 2")
        if self.count > 1 and self.name not in ("cpu", "cuda"):
            raise ConfigError(f"--device {self.name} names one device; use --device cuda and CUDA_VISIBLE_DEVICES")
