"""Adapts the trainer's default hyperparameters to the workers' links and to the verifier's speed."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from sentinel_market.node.estimates.workload import JobWorkload
from sentinel_market.submitter.options import Options
from sentinel_market.train.config.boundaries import ActivationBits
from sentinel_market.train.config.spec import GradientBits, TrainingSection
from sentinel_market.train.planning.hyperparameters import OVERHEAD_SHARE, plan_training
from sentinel_market.train.planning.plan import DataShape

_COMPUTE_PER_WAIT: Final = 4


def plan_job_training(workload: JobWorkload, data: DataShape, options: Options) -> TrainingSection:
    """Return the training settings. On a slow uplink the steps get larger, and then the tensors get fewer bits."""
    upload_seconds = workload.upload_seconds(options.bits or 8)
    if workload.is_swarm:  # Its transfers and its record do not overlap with compute. Local steps share them already.
        waiting = workload.pace_seconds(1, options.bits or 8) - workload.compute_seconds(1)
        upload_seconds = _COMPUTE_PER_WAIT * waiting if workload.local_steps == 1 else 0.0
    training = plan_training(
        workload,
        data,
        options,
        upload_seconds=upload_seconds,
        evaluation_speed=min(1, workload.flops(workload.verifier) / workload.flops(workload.worker)),
    )
    bits = options.bits or choose_bits(workload, training.batch_size)
    activation_bits = options.activation_bits or choose_activation_bits(workload, training.batch_size, bits)
    return replace(training, bits=bits, activation_bits=activation_bits)


def choose_bits(workload: JobWorkload, batch_size: int) -> GradientBits:
    """Pick the widest gradient bit width whose upload overlaps with compute, or hardly slows a swarm."""
    candidates: tuple[GradientBits, ...] = (8, 4)
    if workload.is_swarm:
        acceptable = (1 + OVERHEAD_SHARE) * workload.pace_seconds(batch_size, 2)
        return next((bits for bits in candidates if workload.pace_seconds(batch_size, bits) <= acceptable), 2)
    for bits in candidates:
        if 0.9 * workload.upload_seconds(bits) <= workload.compute_seconds(batch_size):
            return bits
    return 2


def choose_activation_bits(workload: JobWorkload, batch_size: int, bits: GradientBits) -> ActivationBits | None:
    """Pick the widest activation bit width with which a step is nearly as fast as with 4 bits."""
    candidates: tuple[ActivationBits | None, ...] = (None, 8)
    acceptable = (1 + OVERHEAD_SHARE) * replace(workload, activation_bits=4).pace_seconds(batch_size, bits)
    for activation_bits in candidates:
        if replace(workload, activation_bits=activation_bits).pace_seconds(batch_size, bits) <= acceptable:
            return activation_bits
    return 4
