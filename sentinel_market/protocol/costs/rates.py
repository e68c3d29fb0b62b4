"""Conversion between per-step prices, which are on the chain, and hourly prices, which people set.

Amounts are in base units. This module needs no torch, so the coordinator can use it.
"""

import math
from typing import Final

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Lease
from sentinel_market.protocol.settlement import StepTotals
from sentinel_market.utils.amounts import parse_amount

STEP_TIMEOUT_FACTOR: Final = 10
"""The timeout of a step is this many times its planned duration."""
_HOUR_MS: Final = 3_600_000
REFERENCE_FLOPS: Final = 81_500_000_000_000
"""The speed that an RTX 4090 is calculated to list in bf16, which is about half of its published peak."""
# These hourly prices assume a currency whose unit is about one US dollar.
_REFERENCE_PRICE: Final = "0.75"
_LOWEST_PRICE: Final = "0.10"
ACCEPTED_PERCENT: Final = 40
"""By default, a worker accepts this share of what it asks, so that a native price suffices in the portable class."""
VERIFIER_ACCEPTED_PERCENT: Final = 80
"""A verifier accepts this share of the price that the job file implies, because releases may differ a little."""


def planned_step_seconds(spec: JobSpec) -> float:
    """Return the time of a worker's step that the job's timeout implies, with the wait for a record."""
    rounds = spec.rounds
    waiting = rounds.wait_seconds / spec.usual_update_steps
    return rounds.step_seconds / STEP_TIMEOUT_FACTOR + waiting


def step_price(hourly: int, step_seconds: float) -> int:
    """Return the lowest price of a step that pays at least `hourly` for an hour."""
    milliseconds = math.ceil(1000 * step_seconds)
    # This integer division rounds up.
    return (hourly * milliseconds + _HOUR_MS - 1) // _HOUR_MS


def hourly_price(price: int, step_seconds: float) -> int:
    """Convert a per-step price to an hourly one, rounded down."""
    return price * _HOUR_MS // math.ceil(1000 * step_seconds)


def planned_hourly_pay(spec: JobSpec, price: int) -> int:
    """Return a slot's pay for an hour, at the pace that the job file states for its median worker."""
    return hourly_price(price * spec.usual_update_steps, spec.rounds.seconds + spec.rounds.wait_seconds)


def measure_hourly_pay(lease: Lease, recorded_at: int, steps: StepTotals) -> int | None:
    """Return a lease's held and released pay for an hour in its slot, with every wait, or None before any record.

    Args:
        recorded_at: The block time of the job's newest record. Later work is not paid yet, so its time does not count.
        steps: The steps of the lease's account, or of the whole job. The chain does not count lost pay by lease, so we
            reduce the lease's pay by the share of these steps that was frozen, burnt or returned.
    """
    if not lease.earned:
        return None
    kept = steps.held + steps.released
    lost = steps.frozen + steps.burnt + steps.returned
    pay = lease.earned * kept // (kept + lost) if lost else lease.earned
    return hourly_price(pay, max(1, min(recorded_at, lease.ends_at) - lease.claimed_at))


def lowest_hourly_price(asked: int, *, is_default: bool) -> int:
    """Return the least pay for an hour that a worker accepts. It never goes below a price that its owner has set."""
    return asked * ACCEPTED_PERCENT // 100 if is_default else asked


def usual_hourly_price(*, flops: int) -> int:
    """Return what a machine with this measured speed in bf16 asks without `--min-pay`, in base units.

    The price is proportional to the speed, so a step costs the same on a slow card as on a fast one. Only a CPU or a
    very slow card asks for more, because the price of an hour has a floor.
    """
    return max(parse_amount(_LOWEST_PRICE), parse_amount(_REFERENCE_PRICE) * flops // REFERENCE_FLOPS)
