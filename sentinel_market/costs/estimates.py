"""Estimates how long a step of a job keeps a worker or a verifier busy on a given machine.

Workers and verifiers use these times to decide whether to take a job, and the quote uses them to predict that decision.
Unlike `rates`, these functions find out whether the job needs activation checkpointing. That needs torch.
"""

from __future__ import annotations

from sentinel_market.config.job import JobSpec
from sentinel_market.costs import rates
from sentinel_market.protocol.listing import Machine
from sentinel_market.training.memory import needs_activation_checkpointing


def worker_seconds(spec: JobSpec, machine: Machine) -> float:
    """Return how long a step keeps a worker busy. Raises ConfigError for a model that cannot be built."""
    checkpointing = needs_activation_checkpointing(spec, stage=0)
    return rates.worker_step_seconds(spec, machine, activation_checkpointing=checkpointing)


def verifier_seconds(spec: JobSpec, machine: Machine) -> float:
    """Return how long a step keeps a verifier busy. Raises ConfigError for a model that cannot be built."""
    checkpointing = needs_activation_checkpointing(spec, stage=0)
    return rates.verifier_step_seconds(spec, machine, activation_checkpointing=checkpointing)


def is_fast_enough(spec: JobSpec, machine: Machine) -> bool:
    """Return whether a worker computes and uploads a step in half the time after which the job would drop it."""
    checkpointing = needs_activation_checkpointing(spec, stage=0)
    workload = rates.workload_on(spec, machine, activation_checkpointing=checkpointing)
    return 2 * workload.step_seconds(spec.training.batch_size, spec.training.bits) <= spec.rounds.step_seconds
