"""Assumptions about a machine that it does not measure: its downlink and its usual price."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import Machine
from sentinel_market.train.config.hardware import MAX_RATE
from sentinel_market.utils.amounts import parse_amount

_DOWNLINK_PER_UPLINK: Final = 5
_HOURLY_PRICE_OF_CPU: Final = "0.10"
_HOURLY_PRICE_BY_GPU_GIB: Final = {8: "0.20", 24: "0.75", 80: "2.60"}
"""These assume a currency whose unit is about one US dollar."""


def slowest_machine(machines: Sequence[Machine], spec: JobSpec) -> Machine:
    """Return the machine that computes a job most slowly, with the slowest link and disk of them all."""
    portable = spec.compute_class.kind == "portable"
    slowest = min(machines, key=lambda machine: machine.flops(spec.training.precision, portable=portable))
    rates = {name: min(getattr(machine, name) for machine in machines) for name in ("uplink", "disk_speed")}
    if limits := [machine.max_downlink for machine in machines if machine.max_downlink is not None]:
        rates["max_downlink"] = min(limits)
    return slowest.model_copy(update=rates | {"round_trip_ms": max(machine.round_trip_ms for machine in machines)})


def downlink(machine: Machine) -> int:
    """Return the assumed download speed in bits a second. Only the uplink is measured."""
    return min(_DOWNLINK_PER_UPLINK * machine.uplink, machine.max_downlink or MAX_RATE)


def usual_hourly_price(gpu_bytes: int) -> int:
    """Return the default of `--min-pay` in base units, for a GPU with this much memory, or with 0 for a CPU."""
    if not gpu_bytes:
        return parse_amount(_HOURLY_PRICE_OF_CPU)
    nearest = min(_HOURLY_PRICE_BY_GPU_GIB, key=lambda gib: abs((gib << 30) - gpu_bytes))
    return parse_amount(_HOURLY_PRICE_BY_GPU_GIB[nearest])
