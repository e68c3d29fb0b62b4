"""Measures this machine for its listing: the trainer's benchmarks, its uplink and its free capacity.

Workers and verifiers call `measure_machine` at startup. The result goes into their listing, and gives the step time
from which they derive their minimum price.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

import torch

from sentinel_market.network.transport.api import MAX_SPEED_TEST_BYTES
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.node.job_process import list_classes, native_class
from sentinel_market.node.participant import Participant
from sentinel_market.node.policy import DEFAULT_MAX_DISK_BYTES
from sentinel_market.protocol.listing import MAX_ROUND_TRIP_MS, Machine
from sentinel_market.train.compute.classes import apply_settings, portable_class
from sentinel_market.train.compute.device import Devices, find_backend, free_device_memory, is_cpu
from sentinel_market.train.estimates.memory import GPU_RUNTIME_BYTES, PROGRAM_BYTES
from sentinel_market.train.models.store import usable_disk_bytes
from sentinel_market.train.planning.speed import (
    measure_disk_speed,
    measure_in_child,
    measure_portable_flops,
    measure_speeds,
    time_fastest_run,
)
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.memory import free_memory

log = logging.getLogger(__name__)

_SMALL_UPLOAD_BYTES: Final = 256 << 10
_UPLOAD_SECONDS: Final = 2.0
_MIN_UPLINK: Final = 1000  # The unit is bit/s.


def measure_machine(
    participant: Participant, *, reuse: bool = False, max_disk_bytes: int = DEFAULT_MAX_DISK_BYTES
) -> Machine:
    """Measure this machine. For the upload test, the account needs the minimum stake.

    That takes seconds, or minutes if the self-test has to compile. So a program that has work to resume gets its last
    measurement instead, unless its compute classes have changed.

    Args:
        reuse: Keep the speeds of an earlier measurement of the same device. A verifier's price for a job follows from
            them, and must not rise between a quote and the job's end.
        max_disk_bytes: The owner's limit for downloaded base models.

    Raises:
        ConfigError: The device cannot train.
        CoordinatorUnavailableError: The coordinator does not take the upload.
    """
    devices = participant.devices
    path = participant.directory / "machine.json"
    last = None
    with suppress(OSError, MalformedError):
        last = Machine.from_bytes(path.read_bytes())
    if last is not None and _has_work(participant) and {*last.classes} - {portable_class()} == {native_class(devices)}:
        return last.model_copy(update={"disk_bytes": min(last.disk_bytes, max_disk_bytes)})

    # The link comes first, so that a wait for the coordinator repeats no benchmark.
    round_trip = time_fastest_run(lambda: participant.coordinator.send_speed_test(1))
    log.info("Measuring this machine and its link ...")
    classes = list_classes(devices, participant.stopping)
    earlier = last if reuse else None
    name, free_on_gpu, fp32_flops, half_flops = measure_in_child(devices.name, _measure_devices, devices)
    if earlier is not None and earlier.device == name:
        fp32_flops, half_flops = earlier.fp32_flops, earlier.half_flops
    portable_flops = 0
    if portable_class() in classes:
        kept_flops = earlier.portable_flops if earlier is not None and earlier.device == name else 0
        portable_flops = kept_flops or measure_portable_flops(devices.name)
    # Memory estimates of jobs include the libraries, so add back what those have taken already.
    machine = Machine(
        device=name,
        gpu_bytes=0 if free_on_gpu is None else devices.count * free_on_gpu + GPU_RUNTIME_BYTES,
        host_bytes=PROGRAM_BYTES + free_memory(),
        disk_bytes=min(usable_disk_bytes(), max_disk_bytes),
        fp32_flops=fp32_flops,
        half_flops=half_flops,
        portable_flops=portable_flops,
        uplink=_measure_uplink(participant.coordinator),
        round_trip_ms=min(MAX_ROUND_TRIP_MS, round(1000 * round_trip)),
        disk_speed=measure_disk_speed() if earlier is None else earlier.disk_speed,
        classes=classes,
    )
    write_atomically(path, machine.to_bytes())
    return machine


def _has_work(participant: Participant) -> bool:
    """Return whether the account holds a slot, or is a verifier of a job that has not ended."""
    chain, account = participant.chain, participant.account
    jobs = map(chain.market.get_job, chain.market.list_jobs() if chain.registry.is_admitted(account) else ())
    is_verifying = any(account in job.terms.verifiers and not job.has_ended for job in jobs)
    return is_verifying or bool(chain.market.list_held_leases(account))


def _measure_devices(devices: Devices) -> tuple[str, int | None, int, int]:
    """In a child process, return the devices' name, the free bytes of one GPU, and their FLOP/s in fp32 and bf16."""
    apply_settings()
    free_on_gpu = free_device_memory(devices.name)
    fp32_flops, half_flops = (devices.count * flops for flops in measure_speeds(devices.name))
    return _describe_devices(devices.name, devices.count), free_on_gpu, fp32_flops, half_flops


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


def _measure_uplink(coordinator: CoordinatorClient) -> int:
    """Return the upload speed in bit/s. A small upload first finds the size that takes about two seconds."""
    small_seconds = time_fastest_run(lambda: coordinator.send_speed_test(_SMALL_UPLOAD_BYTES), 1)
    size = min(MAX_SPEED_TEST_BYTES, int(_SMALL_UPLOAD_BYTES * max(1, _UPLOAD_SECONDS / small_seconds)))
    seconds = time_fastest_run(lambda: coordinator.send_speed_test(size), 1)
    return max(_MIN_UPLINK, round(8 * size / seconds))
