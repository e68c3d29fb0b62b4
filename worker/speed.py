"""The speed that a worker delivers, which heat or other programs can push far below its benchmark."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Final

from sentinel_market.estimates.hardware import MIN_RATE
from sentinel_market.node.discovery import ListingHeartbeat
from sentinel_market.node.estimates.machines import MIN_STEP_SECONDS, worker_seconds, workload_on
from sentinel_market.node.policy import JobPolicy
from sentinel_market.protocol.job import JobSpec

log = logging.getLogger(__name__)

_TOLERANCE: Final = 1.25
"""A smaller change of the speed is within the error of the estimate, and is ignored."""


class DeliveredSpeed:
    """Corrects a worker's listing by the time that its steps take.

    Attributes:
        slowdown: The benchmark's speed divided by the delivered speed. It is at least 1.
    """

    def __init__(self, policy: JobPolicy, heartbeat: ListingHeartbeat) -> None:
        self.slowdown = 1.0
        self._policy = policy
        self._heartbeat = heartbeat

    def learn(self, spec: JobSpec, compute_seconds: float) -> float:
        """Update the listing from a step's measured compute time. Return the expected step time, including waits."""
        policy, machine = self._policy, self._policy.machine
        assert machine is not None
        workload = workload_on(spec, machine)
        expected = workload.compute_seconds(spec.training.batch_size) + workload.inner_seconds(machine)
        expected += workload.optimizer_seconds() / spec.training.local_steps
        slowdown = max(1, compute_seconds / (expected + MIN_STEP_SECONDS))
        if not 1 / _TOLERANCE < slowdown / self.slowdown < _TOLERANCE:
            self.slowdown = slowdown
            log.warning(
                "A step takes %.1f times as long as this machine's benchmark implies. Its listing follows.", slowdown
            )
        rates = machine.model_dump(include={"fp32_flops", "half_flops", "portable_flops"})
        delivered_rates = {}
        for name, rate in rates.items():
            if rate:
                delivered_rates[name] = max(MIN_RATE, int(rate / self.slowdown))
        machine = machine.model_copy(update=delivered_rates)
        price = int(policy.hourly_price / self.slowdown) if policy.has_default_price else policy.hourly_price
        self._heartbeat.policy = replace(policy, machine=machine, hourly_price=price)
        return max(compute_seconds, worker_seconds(spec, machine))
