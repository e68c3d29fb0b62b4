"""The constants of a deployment. Amounts are in base units, and periods in seconds."""

from __future__ import annotations

from dataclasses import dataclass

from sentinel_market.chain.reader import ChainReader


@dataclass(frozen=True, kw_only=True)
class Bounds:
    """The upper bounds of the terms of all jobs. `max_duration` runs from the posting to the deadline."""

    max_stages: int
    max_slots: int
    max_steps: int
    max_duration: int
    max_allowed_workers: int
    max_price: int
    max_stake: int


@dataclass(frozen=True, kw_only=True)
class Deployment:
    """What nobody can change after the deployment.

    Attributes:
        arbitrators: Their accounts, in ascending order.
        bond: The stake that a report locks.
        min_stake: The least stake that a job may ask for a slot.
        coordinator: The account that gets the coordinator's fee.
        coordinator_fee_bps: The fee in hundredths of a percent, on top of all pay.
    """

    arbitrators: tuple[str, ...]
    arbitrator_threshold: int
    arbitration_fee: int
    bond: int
    min_stake: int
    ruling_period: int
    grace_period: int
    slashable_period: int
    coordinator: str
    coordinator_fee_bps: int
    bounds: Bounds


def read_deployment(reader: ChainReader) -> Deployment:
    """Read the constants from the contracts."""
    block = reader.block_number()
    bounds = reader.call("Market", "bounds", block=block)
    return Deployment(
        arbitrators=tuple(reader.call("Court", "getArbitrators", block=block)),
        arbitrator_threshold=reader.call("Court", "threshold", block=block),
        arbitration_fee=reader.call("Court", "fee", block=block),
        bond=reader.call("Court", "bond", block=block),
        min_stake=reader.call("Market", "minStake", block=block),
        ruling_period=reader.call("Court", "rulingPeriod", block=block),
        grace_period=reader.call("Market", "gracePeriod", block=block),
        slashable_period=reader.call("Market", "slashablePeriod", block=block),
        coordinator=reader.call("Market", "coordinator", block=block),
        coordinator_fee_bps=reader.call("Market", "coordinatorFeeBps", block=block),
        bounds=Bounds(
            max_stages=bounds["maxStages"],
            max_slots=bounds["maxSlots"],
            max_steps=bounds["maxSteps"],
            max_duration=bounds["maxDuration"],
            max_allowed_workers=bounds["maxAllowedWorkers"],
            max_price=bounds["maxPrice"],
            max_stake=bounds["maxStake"],
        ),
    )
