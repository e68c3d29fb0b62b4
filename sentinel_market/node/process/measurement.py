"""Measures this machine for its listing: the trainer's benchmarks, its uplink and its free capacity.

Workers and verifiers call `measure_machine` at startup. The result goes into their listing, from which submitters
get their quotes.
"""

import logging
import threading
import time
from contextlib import AbstractContextManager, suppress
from functools import cache, partial
from typing import Final

import torch

from sentinel_market.engine.compute.classes import apply_settings
from sentinel_market.engine.compute.device import Devices, find_backend, free_device_memory, is_cpu
from sentinel_market.engine.conformance.self_test import require_implementation, run_self_test
from sentinel_market.engine.models.store import usable_disk_bytes
from sentinel_market.estimates.hardware import Hardware
from sentinel_market.estimates.memory import GPU_RUNTIME_BYTES, PROGRAM_BYTES
from sentinel_market.estimates.speed import (
    measure_disk_speed,
    measure_in_child,
    measure_portable_flops,
    measure_speeds,
    time_fastest_run,
)
from sentinel_market.network.transport.api import MAX_SPEED_TEST_BYTES
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.network.transport.http import ConnectionFailedError
from sentinel_market.node.job.kept_states import KeptStates
from sentinel_market.node.machine.policy import DEFAULT_MAX_DISK_BYTES
from sentinel_market.node.participant import Participant
from sentinel_market.node.process.job_process import list_classes, native_class
from sentinel_market.protocol.listing import MAX_ROUND_TRIP_MS, ListedRole, Machine
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.files import cache_folder, lock_file, write_atomically
from sentinel_market.utils.memory import free_memory
from sentinel_market.utils.text import format_count, format_speed

log = logging.getLogger(__name__)

_SMALL_UPLOAD_BYTES: Final = 256 << 10
_UPLOAD_SECONDS: Final = 2.0
_MIN_UPLINK: Final = 1000  # The unit is bit/s.
_REMEMBERED_SECONDS: Final = 24 * 3600
"""Speeds are measured again after this time, because other programs may have slowed down the benchmarks."""
_EAGER_SLOWDOWN: Final = 4
"""On a GPU, eager portable kernels take about this many times as long as compiled ones."""


def choose_listed_devices(devices: Devices, role: ListedRole) -> Devices:
    """Return the devices that share a step, whose classes and speeds are listed. A replay runs on a single device."""
    return Devices(devices.name) if role == "verifier" and not devices.tensor_parallel else devices


def measure_machine(
    participant: Participant, *, role: ListedRole = "worker", max_disk_bytes: int = DEFAULT_MAX_DISK_BYTES
) -> Machine:
    """Measure this machine. For the upload test, the account needs the minimum stake.

    A program that has work to resume must start at once. So it gets its last measurement, unless its native compute
    class has changed. Only the disk is always measured, so that a higher limit takes effect at once.

    Args:
        role: A verifier keeps the speeds that it last listed for the same device. Its default price follows from
            its speeds, and must not rise between a quote and the job's acceptance.
        max_disk_bytes: The owner's limit for downloaded base models, and for a job's files.

    Raises:
        ConfigError: The device cannot train.
        CoordinatorUnavailableError: The coordinator does not take the upload.
    """
    native = native_class(participant.devices)  # This also checks that all devices are equal.
    devices = choose_listed_devices(participant.devices, role)
    num_devices = participant.devices.count // devices.count
    path = participant.directory / "machine.json"
    last = None
    with suppress(OSError, MalformedError):
        last = Machine.from_bytes(path.read_bytes())
    kept_bytes = KeptStates(participant.directory).count_bytes()  # A job reuses or evicts them.
    disk_bytes = min(usable_disk_bytes() + kept_bytes, max_disk_bytes)
    if last is not None and _has_work(participant) and native in last.classes:
        return last.model_copy(update={"disk_bytes": disk_bytes, "num_devices": num_devices})

    hardware = measure_for_listing(devices, participant.stopping)
    if hardware.portable_flops:  # Each GPU has a self-test of its own, without which its kernels are not compiled.
        for name in participant.devices.rank_names(num_devices)[1:]:
            require_implementation(name, participant.stopping, compiles=not is_cpu(name))
    if role == "verifier" and last is not None and last.device == hardware.device:
        speeds = {"fp32_flops": last.fp32_flops, "half_flops": last.half_flops, "disk_speed": last.disk_speed}
        if hardware.portable_flops:  # This speed rises once the kernels are compiled.
            speeds["portable_flops"] = max(last.portable_flops, hardware.portable_flops)
        hardware = hardware.model_copy(update=speeds)
    with _measuring_alone(participant.stopping):
        round_trip = time_fastest_run(lambda: participant.coordinator.send_speed_test(1))
        uplink = _measure_uplink(participant.coordinator)
    machine = Machine(
        **hardware.model_dump(),
        disk_bytes=disk_bytes,
        uplink=uplink,
        round_trip_ms=min(MAX_ROUND_TRIP_MS, round(1000 * round_trip)),
        classes=list_classes(devices, participant.stopping),
        num_devices=num_devices,
    )
    write_atomically(path, machine.to_bytes())
    return machine


def measure_for_listing(devices: Devices, stopping: threading.Event | None = None) -> Hardware:
    """Return `measure_devices` with the kernels that jobs will use. It raises the errors of `run_self_test`.

    A GPU first compiles its portable kernels, which takes minutes, once. Otherwise it would list a fraction of its
    speed, and a job would interrupt the compiler. A CPU gains less, so it compiles later, while it is idle.
    """
    if is_cpu(devices.name) or devices.count > 1:
        return measure_devices(devices, stopping)
    implementation = run_self_test(devices.name, stopping, compiles=True).implementation
    hardware = measure_devices(devices, stopping)
    if implementation is not None and not implementation.compiled:
        _warn_of_eager_kernels(devices.name, hardware.portable_flops)
    return hardware


@cache  # `join` measures twice, and should warn once.
def _warn_of_eager_kernels(device: str, flops: int) -> None:
    log.warning(
        "Without compiled kernels, this GPU lists only %s in the portable class, so few of those jobs pay enough. "
        "Compiled kernels should earn about %d times as much. They need gcc and Python's headers, and "
        "TORCH_COMPILE_DISABLE must be unset. Then run `sentinel doctor --device %s`, and restart this program.",
        format_speed(flops),
        _EAGER_SLOWDOWN,
        device,
    )


def measure_devices(devices: Devices, stopping: threading.Event | None = None) -> Hardware:
    """Return the speeds of these devices, and the memory that is free now. That needs neither a key nor stake.

    The benchmarks take seconds. All programs of this user share their result for a day.

    Raises:
        ConfigError: The device cannot train.
    """
    with _measuring_alone(stopping):
        native = native_class(devices)
        implementation = run_self_test(devices.name, stopping).implementation if devices.count == 1 else None
        free_on_gpu = measure_in_child(devices.name, free_device_memory, devices.name)
        # Memory estimates of jobs include the libraries, so add back what the libraries have taken already.
        gpu_bytes = 0 if free_on_gpu is None else devices.count * free_on_gpu + GPU_RUNTIME_BYTES
        host_bytes = PROGRAM_BYTES + free_memory()

        key = digest_blob(f"{devices} {native.id} {implementation}".encode())
        path = cache_folder() / "speeds" / f"{key}.json"
        with suppress(OSError, MalformedError):
            if 0 <= time.time() - path.stat().st_mtime < _REMEMBERED_SECONDS:
                remembered = Hardware.from_bytes(path.read_bytes())
                return remembered.model_copy(update={"gpu_bytes": gpu_bytes, "host_bytes": host_bytes})

        log.info("Measuring this machine's speed ...")
        name, fp32_flops, half_flops = measure_in_child(devices.name, _benchmark_devices, devices)
        hardware = Hardware(
            device=name,
            gpu_bytes=gpu_bytes,
            host_bytes=host_bytes,
            fp32_flops=fp32_flops,
            half_flops=half_flops,
            portable_flops=0 if implementation is None else measure_portable_flops(devices.name),
            disk_speed=measure_disk_speed(),
        )
        write_atomically(path, hardware.to_bytes())
        return hardware


def _measuring_alone(stopping: threading.Event | None) -> AbstractContextManager[None]:
    """Make programs take turns. If two measured at the same time, each would find half of the speed."""
    return lock_file(cache_folder() / "speeds" / "lock", stopping=stopping)


def _has_work(participant: Participant) -> bool:
    """Return whether the account holds a slot, or is the verifier of a job that has not ended."""
    chain, account = participant.chain, participant.account
    if chain.registry.is_admitted(account):
        jobs = map(chain.market.get_job, chain.market.list_jobs())
        if any(job.terms.verifier == account and not job.has_ended for job in jobs):
            return True
    return bool(chain.market.list_held_leases(account))


def _benchmark_devices(devices: Devices) -> tuple[str, int, int]:
    """In a child process, return the devices' name, and their FLOP/s in fp32 and bf16."""
    apply_settings()
    fp32_flops, half_flops = (devices.count * flops for flops in measure_speeds(devices.name))
    return _describe_devices(devices.name, devices.count), fp32_flops, half_flops


def describe_machine(machine: Machine) -> str:
    """Return one line with a machine's speed, memory and uplink."""
    if machine.gpu_bytes:
        figures = f"{machine.half_flops / 1e12:,.1f} TFLOP/s, {machine.gpu_bytes / 1e9:.1f} GB on the GPU"
    else:
        figures = f"{machine.fp32_flops / 1e9:,.0f} GFLOP/s, {machine.host_bytes / 1e9:.1f} GB of memory"
    count = f" (each of {machine.num_devices} devices)" if machine.num_devices > 1 else ""
    return f"{machine.device}{count}: {figures}, uplink {machine.uplink / 1e6:,.0f} Mbit/s"


def _describe_devices(device: str, count: int) -> str:
    """Return a name such as `2 x Tesla T4`, in at most 64 ASCII characters."""
    if not is_cpu(device):
        name = find_backend(device).class_fields(device)["device"]
    else:
        name = f"CPU, {format_count(torch.get_num_threads(), 'thread')}"
    if count > 1:
        name = f"{count} x {name}"
    return name.encode("ascii", "replace").decode()[:64]


def _measure_uplink(coordinator: CoordinatorClient) -> int:
    """Return the upload speed in bit/s. A small upload first finds the size that takes about two seconds."""
    small_seconds = time_fastest_run(lambda: coordinator.send_speed_test(_SMALL_UPLOAD_BYTES), 1)
    size = min(MAX_SPEED_TEST_BYTES, int(_SMALL_UPLOAD_BYTES * max(1, _UPLOAD_SECONDS / small_seconds)))
    while True:
        try:
            seconds = time_fastest_run(partial(coordinator.send_speed_test, size), 1)
        except ConnectionFailedError:
            if size <= _SMALL_UPLOAD_BYTES:
                raise
            size //= 2  # A link that cuts long connections can still work, because blobs are sent in parts.
        else:
            return max(_MIN_UPLINK, round(8 * size / seconds))
