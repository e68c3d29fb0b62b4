"""Describes this machine for a job whose parties all run on it."""

from __future__ import annotations

from functools import cache
from typing import Final

import torch

from sentinel_market.node.job_process import native_class
from sentinel_market.node.measurement import measure_portable_flops, measure_speeds
from sentinel_market.protocol.costs.hardware import JobMachines
from sentinel_market.protocol.listing import MAX_BYTES, MAX_RATE, Machine
from sentinel_market.submitter.quoting.bids import is_requested
from sentinel_market.train.compute.classes import class_settings, identify_class, portable_class
from sentinel_market.train.compute.device import Devices, free_device_memory
from sentinel_market.train.config.options import PORTABLE, Options
from sentinel_market.train.config.spec import ComputeClass
from sentinel_market.train.engine.self_test import require_implementation
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.memory import free_memory

_speeds_by_device: Final[dict[str, tuple[int, int]]] = {}


def local_class(options: Options, num_slots: int, *, in_process: bool) -> ComputeClass:
    """Return the job's compute class, in which the slots share the threads of the CPU.

    Args:
        in_process: Whether this process computes. Otherwise it is the class of a program's child process.

    Raises:
        ConfigError: The options name a class that this machine lacks.
    """
    if options.compute_class == PORTABLE:
        require_implementation(options.local_device)
        return portable_class()
    if in_process:
        own = _identify_own_class(options.local_device, torch.get_num_threads())
    else:
        own = native_class(Devices(options.local_device), threads=max(1, torch.get_num_threads() // num_slots))
    if not is_requested(own, options):
        raise ConfigError(
            f"this machine has the compute class {own}, and not {options.compute_class!r:.120}; "
            "use --compute-class native or portable"
        )
    return own


@cache
def _identify_own_class(device: str, threads: int) -> ComputeClass:
    with class_settings(threads):
        return identify_class(device)


def local_machines(device: str, num_slots: int, *, portable: bool, disk_speed: int = MAX_RATE) -> JobMachines:
    """Return this machine with its free memory, and a slot's share of its speed. That is measured once a process.

    Args:
        portable: Whether the job is in the portable class. Otherwise that speed is not measured, and is 0.
    """
    if device not in _speeds_by_device:
        _speeds_by_device[device] = measure_speeds(device)
    fp32_flops, half_flops = _speeds_by_device[device]
    share = Machine(
        device="this machine",
        gpu_bytes=free_device_memory(device) or 0,
        host_bytes=free_memory(),
        disk_bytes=MAX_BYTES,
        fp32_flops=fp32_flops // num_slots,
        half_flops=half_flops // num_slots,
        portable_flops=measure_portable_flops(device) // num_slots if portable else 0,
        uplink=MAX_RATE,
        disk_speed=disk_speed,
    )
    return JobMachines(local=True, worker=share, verifier=share)
