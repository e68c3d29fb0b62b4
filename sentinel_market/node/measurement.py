"""Benchmarks this machine's training throughput, disk and uplink, and measures its free capacity.

Workers and verifiers call `measure_machine` at startup. The result goes into their listing, and gives the step time
from which they derive their minimum price.
"""

from __future__ import annotations

import fcntl
import math
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, Final, TypeVar

import torch

from sentinel_market.network.transport.api import MAX_SPEED_TEST_BYTES
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.node.job_process import list_classes
from sentinel_market.node.participant import Participant
from sentinel_market.node.policy import DEFAULT_MAX_DISK_BYTES
from sentinel_market.protocol.costs.hardware import CPU_SLOWDOWN_IN_16_BITS
from sentinel_market.protocol.costs.workload import forward_flops
from sentinel_market.protocol.listing import MAX_ROUND_TRIP_MS, Machine
from sentinel_market.train.compute.classes import apply_settings, portable_class
from sentinel_market.train.compute.device import Devices, find_backend, free_device_memory, is_cpu
from sentinel_market.train.compute.fusion import Implementation
from sentinel_market.train.config.spec import ModelSection, Precision
from sentinel_market.train.engine.batches import Microbatch
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.memory import GPU_RUNTIME_BYTES, PROGRAM_BYTES
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.self_test import COMPILE_SECONDS, enter_implementation, prepare_child, run_self_test
from sentinel_market.train.engine.vectors import StepCase, temporary_store
from sentinel_market.train.models.architecture import with_architecture
from sentinel_market.train.models.store import list_downloaded_models, store_folder
from sentinel_market.utils.errors import ConfigError, MalformedError, ProcessFailedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.isolation import run_isolated
from sentinel_market.utils.memory import free_memory

T = TypeVar("T")

# These are the width of the timed model, and the sequences and the tokens of its microbatch.
_SIZES_ON_CPU: Final = (512, 2, 128)
_SIZES_ON_GPU: Final = (2048, 4, 1024)
_REPEATS: Final = 3
_SMALL_UPLOAD_BYTES: Final = 256 << 10
_UPLOAD_SECONDS: Final = 2.0
_DISK_TEST_BYTES: Final = 64 << 20
_PASSES_OF_FULL_TRAINING: Final = 3
_PASSES_OF_LORA: Final = 2
_MIN_UPLINK: Final = 1000  # The unit is bit/s.


def measure_machine(
    participant: Participant, *, reuse: bool = False, max_disk_bytes: int = DEFAULT_MAX_DISK_BYTES
) -> Machine:
    """Measure this machine. For the upload test, the account needs the minimum stake.

    That takes seconds, or minutes if the self-test has to compile.

    Args:
        reuse: Keep the speeds of an earlier measurement of the same device. A verifier's price for a job follows from
            them, and must not rise between a quote and the job's end.
        max_disk_bytes: The owner's limit for downloaded base models.

    Raises:
        ConfigError: The device cannot train.
        CoordinatorUnavailableError: The coordinator does not take the upload.
    """
    devices = participant.devices
    classes = list_classes(devices, participant.stopping)
    path = participant.directory / "machine.json"
    earlier = None
    if reuse:
        with suppress(OSError, MalformedError):
            earlier = Machine.from_bytes(path.read_bytes())

    name, free_on_gpu, fp32_flops, half_flops = _measure_in_child(devices.name, _measure_devices, devices)
    if earlier is not None and earlier.device == name:
        fp32_flops, half_flops = earlier.fp32_flops, earlier.half_flops
    portable_flops = 0
    if portable_class() in classes:
        kept_flops = earlier.portable_flops if earlier is not None and earlier.device == name else 0
        portable_flops = kept_flops or measure_portable_flops(devices.name)
    store_folder().mkdir(parents=True, exist_ok=True)
    # Earlier downloads are deleted when a job needs their room.
    disk_bytes = shutil.disk_usage(store_folder()).free + sum(download.size for download in list_downloaded_models())
    round_trip = _time_fastest_run(lambda: participant.coordinator.send_speed_test(1))
    # Memory estimates of jobs include the libraries, so add back what those have taken already.
    machine = Machine(
        device=name,
        gpu_bytes=0 if free_on_gpu is None else devices.count * free_on_gpu + GPU_RUNTIME_BYTES,
        host_bytes=PROGRAM_BYTES + free_memory(),
        disk_bytes=min(disk_bytes, max_disk_bytes),
        fp32_flops=fp32_flops,
        half_flops=half_flops,
        portable_flops=portable_flops,
        uplink=_measure_uplink(participant.coordinator),
        round_trip_ms=min(MAX_ROUND_TRIP_MS, round(1000 * round_trip)),
        disk_speed=measure_disk_speed() if earlier is None else earlier.disk_speed,
        classes=classes,
    )
    if reuse:
        write_atomically(path, machine.to_bytes())
    return machine


def _measure_devices(devices: Devices) -> tuple[str, int | None, int, int]:
    """In a child process, return the devices' name, the free bytes of one GPU, and their FLOP/s in fp32 and bf16."""
    apply_settings()
    free_on_gpu = free_device_memory(devices.name)
    fp32_flops, half_flops = (devices.count * flops for flops in measure_speeds(devices.name))
    return _describe_devices(devices.name, devices.count), free_on_gpu, fp32_flops, half_flops


def measure_speeds(device: str) -> tuple[int, int]:
    """Return the FLOP/s with which this process trains on a device, in fp32 and in bf16."""
    fp32_flops = _measure_flops(device, "fp32")
    if is_cpu(device):  # Some CPUs take minutes for a pass in bf16, so it is not measured.
        return fp32_flops, fp32_flops // CPU_SLOWDOWN_IN_16_BITS
    return fp32_flops, _measure_flops(device, "bf16")


@cache
def measure_portable_flops(device: str) -> int:
    """Return the FLOP/s of LoRA on a frozen base in the portable class, or 0 if the device fails the self-test.

    It needs no stake, and is measured once a process, in a child.

    Raises:
        ConfigError: The device cannot train.
    """
    if (implementation := run_self_test(device).implementation) is None:
        return 0
    return _measure_in_child(device, _measure_portable_flops, device, implementation)


def measure_native_flops(devices: Devices, precision: Precision) -> int:
    """Return the FLOP/s of these devices with their own kernels. It needs no stake. Raises ConfigError."""
    return devices.count * _measure_in_child(devices.name, _measure_native_flops, devices.name, precision)


def _measure_in_child(device: str, function: Callable[..., T], *args: object) -> T:
    try:
        return run_isolated(function, *args, timeout=COMPILE_SECONDS)
    except ProcessFailedError as error:
        raise ConfigError(
            f"--device {device} cannot train a small model ({error}); run `sentinel doctor --device {device}`"
        ) from None


def _measure_native_flops(device: str, precision: Precision) -> int:
    prepare_child(device)
    return _measure_flops(device, precision)


def _measure_portable_flops(device: str, implementation: Implementation) -> int:
    prepare_child(device)
    enter_implementation(device, implementation)
    settings, num_sequences, length = choose_timed_model(device)
    case = StepCase(model=settings, method="lora", stored_type="bfloat16", seq_len=length)
    with temporary_store():
        (model,) = case.build_stages(portable=True, device=device)
        return _time_passes(model, num_sequences, "fp32", num_passes=_PASSES_OF_LORA)


def measure_disk_speed() -> int:
    """Return the bytes a second with which a file beside the base models is read, past the page cache."""
    store_folder().mkdir(parents=True, exist_ok=True)
    content = bytearray(os.urandom(_DISK_TEST_BYTES))  # A file system may compress zeros.
    with tempfile.TemporaryFile(dir=store_folder()) as file:
        if sys.platform == "darwin":
            fcntl.fcntl(file, fcntl.F_NOCACHE, 1)
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
        if sys.platform == "linux":
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return round(len(content) / _time_fastest_run(lambda: os.preadv(file.fileno(), [content], 0), 1))


def describe_machine(machine: Machine) -> str:
    """Return one line with a machine's speed, memory and uplink."""
    if machine.gpu_bytes:
        figures = f"{machine.half_flops / 1e12:,.1f} TFLOP/s in 16 bits, {machine.gpu_bytes / 1e9:.1f} GB on the GPU"
    else:
        figures = f"{machine.fp32_flops / 1e9:,.0f} GFLOP/s, {machine.host_bytes / 1e9:.1f} GB of memory"
    return f"{machine.device}: {figures}, uplink {machine.uplink / 1e6:,.0f} Mbit/s"


def _describe_devices(device: str, count: int) -> str:
    """Return a name such as `2 x Tesla T4`, in at most 64 ASCII characters."""
    if not is_cpu(device):
        name = find_backend(device).class_fields(device)["device"]
    elif (threads := torch.get_num_threads()) > 1:
        name = f"CPU, {threads} threads"
    else:
        name = "CPU, 1 thread"
    if count > 1:
        name = f"{count} x {name}"
    return name.encode("ascii", "replace").decode()[:64]


def choose_timed_model(device: str) -> tuple[dict[str, Any], int, int]:
    """Return the `config.json` of a small Llama, and the sequences and the tokens of a batch that fills the device."""
    width, num_sequences, length = _SIZES_ON_CPU if is_cpu(device) else _SIZES_ON_GPU
    settings = {
        "model_type": "llama",
        "hidden_size": width,
        "intermediate_size": 3 * width,
        "num_hidden_layers": 2,
        "num_attention_heads": width // 64,
        "vocab_size": 1024,
    }
    return settings, num_sequences, length


def _measure_flops(device: str, precision: Precision) -> int:
    settings, num_sequences, length = choose_timed_model(device)
    section = with_architecture(ModelSection(name="measurement", method="full", seq_len=length), settings)
    model = StageModel(section, device=device, precision=precision)
    return _time_passes(model, num_sequences, precision, num_passes=_PASSES_OF_FULL_TRAINING)


def _time_passes(model: StageModel, num_sequences: int, precision: Precision, *, num_passes: int) -> int:
    """Return the FLOP/s in a forward and a backward pass, which a quote counts as `num_passes` forward passes."""
    section, length = model.section, model.section.seq_len
    config = TrainingConfig(steps=1, learning_rate=1e-4, batch_size=num_sequences, precision=precision)
    tokens, targets = torch.randint(section.vocab_size, (2, num_sequences, length))
    model.load_weights(model.initial_weights(config.seed))
    # The losses return to the CPU, so a pass ends only when the device has finished.
    seconds = _time_fastest_run(lambda: model.run_microbatch(Microbatch(tokens, targets), config, targets.numel()))
    return round(num_sequences * num_passes * forward_flops(section, length) / seconds)


def _time_fastest_run(task: Callable[[], object], repeats: int = _REPEATS) -> float:
    fastest = math.inf
    for _ in range(repeats):
        start = time.perf_counter()
        task()
        fastest = min(fastest, time.perf_counter() - start)
    return fastest


def _measure_uplink(coordinator: CoordinatorClient) -> int:
    """Return the upload speed in bit/s. A small upload first finds the size that takes about two seconds."""
    small_seconds = _time_fastest_run(lambda: coordinator.send_speed_test(_SMALL_UPLOAD_BYTES), 1)
    size = min(MAX_SPEED_TEST_BYTES, int(_SMALL_UPLOAD_BYTES * max(1, _UPLOAD_SECONDS / small_seconds)))
    seconds = _time_fastest_run(lambda: coordinator.send_speed_test(size), 1)
    return max(_MIN_UPLINK, round(8 * size / seconds))
