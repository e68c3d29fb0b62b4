"""Estimates the bytes that a job moves, for members with a data cap and operators who pay for egress.

The figures assume that all slots are staffed and that nobody leaves. They leave out messages, and base models, which
come from the Hub. No price and no limit depends on them.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from sentinel_market.engine.config.spec import shard_rows
from sentinel_market.node.estimates.machines import worker_seconds, workload_on
from sentinel_market.node.estimates.swarm import SwarmWorkload
from sentinel_market.node.estimates.workload import JobWorkload, downlink
from sentinel_market.protocol.costs.storage import count_neighbours
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import Machine
from sentinel_market.utils.text import format_gigabytes

_DAY_SECONDS: Final = 86_400
_WEIGHT_BYTES: Final = 4


@dataclass(frozen=True, kw_only=True)
class Traffic:
    """The bytes that one machine downloads and uploads."""

    down: float
    up: float

    def describe(self, seconds: float) -> str:
        """Return the traffic of a day if it is spread over this time, or all of it if the time is shorter."""
        days = max(1.0, seconds / _DAY_SECONDS)
        period = "a day" if seconds >= _DAY_SECONDS else "in all"
        return f"{format_gigabytes(self.down / days)} down and {format_gigabytes(self.up / days)} up {period}"


@dataclass(frozen=True, kw_only=True)
class JobTraffic:
    """The traffic of a whole job, in bytes.

    Attributes:
        worker: That of one slot.
        verifier: That of the verifier.
        submitter: The upload of the data, and the download of the weights.
        egress: All downloads together, which the coordinator or its store sends.
    """

    worker: Traffic
    verifier: Traffic
    submitter: Traffic
    egress: float


def estimate_traffic(spec: JobSpec, workload: JobWorkload) -> JobTraffic:
    """Return the traffic of a job whose workers have the pace of this workload."""
    training = spec.training
    shape = spec.parallelism
    replica_steps = training.steps / shape.replicas
    num_updates = training.steps
    merged = 0.0
    if isinstance(workload, SwarmWorkload):
        num_updates = workload.count_rounds(spec)
        merged = num_updates * workload.update_bits(training.merged_bits) / 8
    updates = num_updates * workload.update_bits(training.bits) / 8
    boundary = replica_steps * workload.boundary_bits(training.batch_size) / 8
    all_boundaries = 2 * (shape.stages - 1) * shape.replicas * boundary
    if training.has_local_steps:  # The verifier reads one microbatch of each step.
        all_boundaries /= training.num_microbatches
    own_boundaries = count_neighbours(shape) * boundary

    num_shards = math.ceil(training.steps * training.batch_size / shard_rows(spec.model.seq_len))
    all_shards = num_shards * spec.data.shard_bytes
    # Only replicas with local steps have shards of their own. Others read a part of the same shards.
    num_readers = 1.0 if training.has_local_steps else 1 + shard_rows(spec.model.seq_len) / training.batch_size
    own_shards = all_shards * min(1.0, num_readers / shape.replicas)
    start = workload.checkpoint_bytes if spec.start.checkpoint else 0
    num_checkpoints = min(num_updates, math.ceil(training.steps / spec.rounds.checkpoint_steps) + spec.num_saves)

    worker = Traffic(down=spec.data.size + start + own_shards + merged + own_boundaries, up=updates + own_boundaries)
    verifier = Traffic(
        down=spec.data.size + shape.stages * start + all_shards + spec.num_slots * updates + all_boundaries,
        up=shape.stages * (merged + num_checkpoints * workload.checkpoint_bytes),
    )
    submitter = Traffic(
        down=(1 + spec.num_saves) * _WEIGHT_BYTES * spec.model.trained_in_stage(stages=1),
        up=spec.data.size + min(num_shards, spec.data.shards) * spec.data.shard_bytes,
    )
    egress = spec.num_slots * worker.down + verifier.down + submitter.down
    return JobTraffic(worker=worker, verifier=verifier, submitter=submitter, egress=egress)


def describe_worker_traffic(spec: JobSpec, machine: Machine) -> str:
    """Return a worker's traffic of a day in a job, if all its workers were like this machine."""
    spec = machine.choose_class(spec)
    workload = workload_on(spec, machine)
    seconds = worker_seconds(spec, machine) * workload.count_worker_steps(spec)
    return estimate_traffic(spec, workload).worker.describe(seconds)


def describe_link_traffic(machine: Machine) -> str:
    """Return the traffic of a day in which a machine's link is always busy."""
    full = Traffic(down=downlink(machine) * _DAY_SECONDS / 8, up=machine.uplink * _DAY_SECONDS / 8)
    return full.describe(_DAY_SECONDS)
