"""Device backends: CPUs, NVIDIA and AMD GPUs, and Apple's GPUs.

Each kind is a `Backend` in BACKENDS. To add one, subclass it here, and add its kind to `config.spec.ClassKind`.
Only the CPU was ever tested. The command line imports this module at its start, so torch is imported where it is used.
"""

from __future__ import annotations

import ctypes
import gc
import logging
import os
import platform
import re
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.memory import free_memory, is_wsl
from sentinel_market.utils.text import first_line

if TYPE_CHECKING:
    from sentinel_market.engine.config.spec import ClassKind

log = logging.getLogger(__name__)

_CPU_MODEL_KEYS: Final = ("vendor_id", "cpu family", "model", "CPU implementer", "CPU part")
_VECTOR_EXTENSIONS: Final = re.compile(r"(avx|amx|fma|f16c|asimd|sve|bf16|i8mm).*|sme2?")
# These environment variables select other kernels, so their values are part of a compute class.
_KERNEL_OVERRIDES: Final = ("MKL_CBWR", "MKL_ENABLE_INSTRUCTIONS", "ONEDNN_MAX_CPU_ISA", "DNNL_MAX_CPU_ISA")
_DRIVER_BY_CUDA_VERSION: Final = {12: 525, 13: 580}
"""The oldest NVIDIA driver for each major version of CUDA."""
_NO_DEVICE_ERRORS: Final = (34, 100)
"""CUDA_ERROR_STUB_LIBRARY and CUDA_ERROR_NO_DEVICE. An empty CUDA_VISIBLE_DEVICES gives the latter."""
_KERNEL_PACKAGES: Final = re.compile(
    r"kernels|flash.attn.*|triton|nvidia.(cublas|cudnn|cuda.runtime).*|.*rocm.*", re.IGNORECASE
)


class Backend(ABC):
    """A kind of device. The methods take a torch device name, such as `cuda:1`.

    Attributes:
        kind: The kind of its native compute classes.
        label: Its display name.
        device_type: Its name in torch, and in `--device`.
        is_tested: Whether this project's tests have ever run on it.
        is_auditable: Whether its steps can be replayed bit for bit. If not, only a local run can select it.
        collectives: The backend of torch.distributed for several devices, or None if a program can use only one.
    """

    kind: ClassKind
    label: str
    device_type: str
    is_tested = False
    is_auditable = True
    collectives: str | None = None

    @abstractmethod
    def is_available(self) -> bool:
        """Return whether torch sees such a device."""

    @abstractmethod
    def class_fields(self, device: str) -> dict[str, str]:
        """Return the facts about the hardware and its driver that decide a step's bits.

        The key "device" holds the name of the hardware model.
        """

    @abstractmethod
    def free_memory(self, device: str) -> int | None:
        """Return the bytes that this process can still use on a GPU, or None for the CPU."""

    def select(self, device: str) -> None:  # noqa: B027
        """Make a device this process's current device, if its torch backend has a current device."""

    def has_tensor_cores(self, device: str) -> bool:
        """Return whether the self-test should try fp16 products with fp32 accumulation."""
        return False

    def has_bf16(self, device: str) -> bool:
        """Return whether it has fused attention in bf16. Without that, a step takes far more memory than is planned."""
        return True

    def identify_unit(self, device: str) -> str:
        """Return the device's UUID and exact driver version, which a class ignores. Do not publish them."""
        return ""


class _Cpu(Backend):
    kind = "cpu"
    label = "CPU"
    device_type = "cpu"
    is_tested = True
    collectives = "gloo"

    def is_available(self) -> bool:
        return True

    def class_fields(self, device: str) -> dict[str, str]:
        import torch

        info = {}
        with suppress(OSError):
            for line in Path("/proc/cpuinfo").read_text().partition("\n\n")[0].splitlines():
                key, _, value = line.partition(":")
                info[key.strip()] = value.strip()
        flags = (info.get("flags") or info.get("Features") or "").split()
        name = info.get("model name") or platform.processor() or platform.machine()
        return {
            "device": " ".join(re.sub(r"\((R|TM)\)|Processor|CPU", "", name).split()) or "CPU",
            "cpu model": " ".join([platform.machine(), *(info[key] for key in _CPU_MODEL_KEYS if key in info)]),
            "extensions": " ".join(sorted(filter(_VECTOR_EXTENSIONS.fullmatch, flags))),
            "kernels": torch.backends.cpu.get_cpu_capability(),
            "threads": str(torch.get_num_threads()),
            "libc": " ".join(platform.libc_ver()),  # Some scalar kernels call its libm.
            **{name: os.environ[name] for name in _KERNEL_OVERRIDES if name in os.environ},
        }

    def free_memory(self, device: str) -> None:
        return None


class _Cuda(Backend):
    kind: ClassKind = "cuda"
    label = "NVIDIA CUDA"
    device_type = "cuda"
    collectives = "nccl"

    def is_available(self) -> bool:
        import torch

        built_for = "cuda" if torch.version.hip is None else "rocm"
        return torch.cuda.is_available() and built_for == self.kind

    def class_fields(self, device: str) -> dict[str, str]:
        import torch

        gpu = torch.cuda.get_device_properties(device)
        packages = {package.name: package.version for package in metadata.distributions() if package.name}
        return {
            "device": gpu.name,
            "multiprocessors": str(gpu.multi_processor_count),
            **self._vendor_fields(gpu),
            **{name.lower(): version for name, version in packages.items() if _KERNEL_PACKAGES.fullmatch(name)},
        }

    def free_memory(self, device: str) -> int:
        import torch

        free, _ = torch.cuda.mem_get_info(device)
        return free + torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)

    def select(self, device: str) -> None:
        import torch

        torch.cuda.set_device(torch.ones(1, device=device).device)

    def has_tensor_cores(self, device: str) -> bool:
        return True

    def has_bf16(self, device: str) -> bool:
        import torch

        # NVIDIA's cards have bf16 since Ampere (compute capability 8.0). All AMD cards report a higher capability.
        # `torch.cuda.is_bf16_supported` would count Turing's emulation, and knows only the current device.
        return torch.cuda.get_device_capability(device) >= (8, 0)

    def identify_unit(self, device: str) -> str:
        import torch

        driver = platform.release()  # AMD's driver is a part of the kernel.
        with suppress(OSError):
            driver = Path("/proc/driver/nvidia/version").read_text()
        return f"{getattr(torch.cuda.get_device_properties(device), 'uuid', device)} {driver}"

    def _vendor_fields(self, gpu: Any) -> dict[str, str]:
        driver = ctypes.c_int(0)  # The newest CUDA version that a driver supports identifies its branch.
        with suppress(OSError):
            ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(driver))
        return {"compute capability": f"{gpu.major}.{gpu.minor}", "driver branch": str(driver.value)}


class _Rocm(_Cuda):
    """torch's build for ROCm offers AMD's GPUs through the interface and the device names of CUDA."""

    kind = "rocm"
    label = "AMD ROCm"

    def has_tensor_cores(self, device: str) -> bool:
        import torch

        # The matrix cores of RDNA3 keep too few bits of a sum.
        return not torch.cuda.get_device_properties(device).gcnArchName.startswith("gfx11")

    def _vendor_fields(self, gpu: Any) -> dict[str, str]:
        import torch

        override = os.environ.get("HSA_OVERRIDE_GFX_VERSION", "")  # It selects the kernels of another GPU.
        return {"architecture": f"{gpu.gcnArchName} {override}".strip(), "hip": str(torch.version.hip)}


class _Mps(Backend):
    """Some of its kernels are not deterministic, and it flushes subnormal numbers to zero."""

    kind = "mps"
    label = "Apple MPS"
    device_type = "mps"
    is_auditable = False

    def is_available(self) -> bool:
        import torch

        return torch.backends.mps.is_available()

    def class_fields(self, device: str) -> dict[str, str]:
        import torch

        return {"device": torch.backends.mps.get_name()}

    def free_memory(self, device: str) -> int:
        import torch

        # The GPU shares the main memory, and Metal allows it only a part.
        return max(0, min(torch.mps.recommended_max_memory() - torch.mps.current_allocated_memory(), free_memory()))


BACKENDS: Final[Mapping[str, Backend]] = {backend.kind: backend for backend in (_Cuda(), _Rocm(), _Mps(), _Cpu())}
"""The backends by their kind."""


def find_backend(device: str) -> Backend:
    """Return the backend of a torch device name. Raises ConfigError if this machine has none for it."""
    for backend in BACKENDS.values():
        if backend.device_type == device.partition(":")[0] and backend.is_available():
            return backend
    if device.partition(":")[0] == "cuda":
        _require_no_unusable_card()
    choices = " or ".join(f"--device {backend.device_type}" for backend in BACKENDS.values() if backend.is_available())
    raise ConfigError(f"--device {device} has no compute class on this machine; use {choices}")


def choose_device() -> str:
    """Return the default device: an NVIDIA or AMD GPU if the machine has one, and `cpu` otherwise.

    Raises:
        ConfigError: The machine has an NVIDIA GPU that torch cannot use.
    """
    import torch

    device = "cuda" if torch.cuda.is_available() else "cpu"
    if is_cpu(device):
        _require_no_unusable_card()
    return device


def list_devices(option: str | None) -> tuple[str, ...]:
    """Return the devices of a local run from its option `device`: one name, several with commas, `all`, or None.

    Raises:
        ConfigError: Several names are neither different GPUs of this machine, nor all the CPU.
    """
    import torch

    gpus = tuple(f"cuda:{index}" for index in range(torch.cuda.device_count()))
    if option == "all":
        return gpus or (choose_device(),)
    requested = option or choose_device()
    names = tuple(name.strip() for name in requested.split(","))
    are_gpus = len(set(names).intersection(gpus)) == len(names)
    if len(names) > 1 and not (are_gpus or all(map(is_cpu, names))):
        raise ConfigError(
            f"--device {option:.100} must name different GPUs of this machine, which has {', '.join(gpus) or 'none'}; "
            "use --device all"
        )
    return names


def use_loopback() -> None:
    """Keep `torch.distributed` on this machine. Its processes trust all input, so other hosts must not connect."""
    loopback = "lo0" if sys.platform == "darwin" else "lo"
    os.environ.update(GLOO_SOCKET_IFNAME=loopback, NCCL_SOCKET_IFNAME=loopback)


def _require_no_unusable_card() -> None:
    """Raise ConfigError if the NVIDIA driver offers a GPU that torch does not see."""
    import torch

    if torch.cuda.is_available():
        return
    supported = _read_driver_version()
    if supported is None:
        return
    needed = int((torch.version.cuda or "0").partition(".")[0])
    if torch.version.cuda is None:
        problem = f"torch {torch.__version__} is built without CUDA; install the CUDA build of torch"
    elif supported[0] < needed:
        oldest = _DRIVER_BY_CUDA_VERSION.get(needed)
        driver = f"driver {oldest} or later" if oldest else "a newer driver"
        problem = (
            f"its driver supports only CUDA {supported[0]}.{supported[1]}, and torch needs {torch.version.cuda}; "
            f"install {driver}"
        )
    else:
        problem = "torch cannot initialize CUDA; check the driver with `nvidia-smi`"
    raise ConfigError(f"this machine has an NVIDIA GPU, but {problem}, or use --device cpu")


def _read_driver_version() -> tuple[int, int] | None:
    """Return the newest CUDA version that the NVIDIA driver supports, or None if it shows this process no GPU."""
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return None
    version = ctypes.c_int(0)
    if driver.cuInit(0) in _NO_DEVICE_ERRORS or driver.cuDriverGetVersion(ctypes.pointer(version)):
        return None
    # CUDA encodes a version as 1000 * major + 10 * minor.
    return version.value // 1000, version.value % 1000 // 10


def describe_untested(device: str) -> str | None:
    """Return the warning for a device of a kind that was never tested, or else None. Raises ConfigError."""
    backend = find_backend(device)
    if backend.is_tested:
        return None
    return f"{backend.label} is untested. Check this device with `sentinel doctor --device {device}` first."


def require_device(name: str) -> None:
    """Check that a device works, and configure its allocator. Raises ConfigError."""
    import torch

    try:
        if name.startswith("cuda") and torch.version.hip is None:
            _use_expandable_segments(name)
        probe = torch.ones(1, device=name)
        probe.cpu()
        if probe.is_cuda and is_wsl():
            # WSL would spill into main memory instead of raising OutOfMemoryError, and no fallback would start.
            free, total = torch.cuda.mem_get_info(name)
            usable = free + torch.cuda.memory_reserved(name)
            torch.cuda.set_per_process_memory_fraction(min(1.0, usable / total), probe.device)
    except (RuntimeError, AssertionError, TypeError, ImportError) as error:
        if name.partition(":")[0] == "cuda":
            _require_no_unusable_card()
        reason = first_line(error)[:120]
        raise ConfigError(f"--device {name} does not work on this machine ({reason}); use --device cpu") from None


def _use_expandable_segments(device: str) -> None:
    """Keep CUDA's memory from fragmenting as the lengths of batches change, unless the allocator has settings already.

    Setting PYTORCH_ALLOC_CONF would come too late in a caller's process that has used CUDA.
    """
    import torch

    if torch._C._accelerator_getAllocatorSettings():
        return
    torch.cuda.mem_get_info(device)  # A missing device fails here, and is not blamed on the setting.
    torch._C._accelerator_setAllocatorSettings("expandable_segments:True")
    try:
        torch.ones(1, device=device)
    except RuntimeError:  # Some virtual GPUs cannot map memory.
        torch._C._accelerator_setAllocatorSettings("expandable_segments:False")
        log.warning("Expandable segments do not work on %s, so its memory may fragment.", device)


def free_device_memory(name: str) -> int | None:
    """Return the bytes that this process can still use on a GPU, or None for the CPU. Raises ConfigError."""
    if not is_cpu(name):
        gc.collect()  # A module whose `forward` was replaced is a reference cycle, so a dropped model may still exist.
    return find_backend(name).free_memory(name)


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
        types_with_ranks = {backend.device_type for backend in BACKENDS.values() if backend.collectives}
        if self.count > 1 and self.name not in types_with_ranks:
            raise ConfigError(f"--device {self.name} names one device; use --device cuda and CUDA_VISIBLE_DEVICES")

    def rank_names(self, count: int) -> list[str]:
        """Return the torch device of each of the first `count` ranks."""
        if count == 1 or is_cpu(self.name):
            return [self.name] * count
        return [f"{self.name.partition(':')[0]}:{rank}" for rank in range(count)]
