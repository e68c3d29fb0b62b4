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
from typing import Final

import torch

from sentinel_market.compute.classes import apply_settings
from sentinel_market.compute.device import Devices, find_backend, free_device_memory, is_cpu
from sentinel_market.config.job import ModelSection, Precision
from sentinel_market.costs.hardware import CPU_SLOWDOWN_IN_16_BITS
from sentinel_market.costs.workload import forward_flops
from sentinel_market.models.architecture import with_architecture
from sentinel_market.models.store import list_downloaded_models, store_folder
from sentinel_market.protocol.listing import MAX_ROUND_TRIP_MS, Machine
from sentinel_market.runtime.isolation import START_SECONDS, run_isolated
from sentinel_market.runtime.job_process import list_classes
from sentinel_market.runtime.participant import Participant
from sentinel_market.runtime.policy import DEFAULT_MAX_DISK_BYTES
from sentinel_market.training.batches import Microbatch
from sentinel_market.training.config import TrainingConfig
from sentinel_market.training.memory import GPU_RUNTIME_BYTES, PROGRAM_BYTES
from sentinel_market.training.model import StageModel
from sentinel_market.transport.api import MAX_SPEED_TEST_BYTES
from sentinel_market.transport.client import CoordinatorClient
from sentinel_market.utils.errors import ConfigError, MalformedError, ProcessFailedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.memory import free_memory

# These are the width of the timed model, and the sequences and the tokens of its microbatch.
_SIZES_ON_CPU: Final = (512, 2, 128)
_SIZES_ON_GPU: Final = (2048, 4, 1024)
_REPEATS: Final = 3
_SMALL_UPLOAD_BYTES: Final = 256 << 10
_UPLOAD_SECONDS: Final = 2.0
_DISK_TEST_BYTES: Final = 64 << 20
_PASSES_OF_FULL_TRAINING: Final = 3
_MIN_UPLINK: Final = 1000  # The unit is bit/s.


def measure_machine(
    participant: Participant, *, reuse: bool = False, max_disk_bytes: int = DEFAULT_MAX_DISK_BYTES
) -> Machine:
    """Measure this machine. That takes a few seconds. For the upload test, the account needs the minimum stake.

    Args:
        reuse: Keep the speeds of an earlier measurement of the same device. A verifier's price for a job follows from
            them, and must not rise between a quote and the job's end.
        max_disk_bytes: The owner's limit for downloaded base models.

    Raises:
        ConfigError: The device cannot train.
        CoordinatorUnavailableError: The coordinator does not take the upload.
    """
    devices = participant.devices
    classes = list_classes(devices)
    path = participant.directory / "machine.json"
    earlier = None
    if reuse:
        with suppress(OSError, MalformedError):
            earlier = Machine.from_bytes(path.read_bytes())

    try:
        name, free_on_gpu, fp32_flops, half_flops = run_isolated(_measure_devices, devices, timeout=START_SECONDS)
    except ProcessFailedError as error:
        raise ConfigError(
            f"--device {devices.name} cannot train a small model ({error}); run `sentinel doctor`"
        ) from None
    if earlier is not None and earlier.device == name:
        fp32_flops, half_flops = earlier.fp32_flops, earlier.half_flops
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
        portable_flops=fp32_flops // 2 if any(item.kind == "portable" for item in classes) else 0,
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


def _measure_flops(device: str, precision: Precision) -> int:
    """Return the FLOP/s in the forward and backward pass of a small Llama. FLOPs are counted as in a job's quote."""
    width, num_sequences, length = _SIZES_ON_CPU if is_cpu(device) else _SIZES_ON_GPU
    settings = {
        "model_type": "llama",
        "hidden_size": width,
        "intermediate_size": 3 * width,
        "num_hidden_layers": 2,
        "num_attention_heads": width // 64,
        "vocab_size": 1024,
    }
    section = with_architecture(ModelSection(name="measurement", method="full", seq_len=length), settings)
    config = TrainingConfig(steps=1, learning_rate=1e-4, batch_size=num_sequences, precision=precision)
    tokens, targets = torch.randint(section.vocab_size, (2, num_sequences, length))
    model = StageModel(section, device=device, precision=precision)
    model.load_weights(model.initial_weights(config.seed))
    # The losses return to the CPU, so a pass ends only when the device has finished.
    seconds = _time_fastest_run(lambda: model.run_microbatch(Microbatch(tokens, targets), config, targets.numel()))
    return round(num_sequences * _PASSES_OF_FULL_TRAINING * forward_flops(section, length) / seconds)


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
