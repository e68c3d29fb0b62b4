"""Estimates the bytes that a job moves, for members with a data cap and operators who pay for egress.

The figures assume that all slots are staffed and that nobody leaves. They leave out messages, and base models, which
come from the Hub.
"""

import math
from dataclasses import dataclass
from typing import Final

from sentinel_market.engine.config.boundaries import boundary_bytes
from sentinel_market.engine.config.spec import GradientBits, ParallelismSection, TrainSpec, shard_rows
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.pay_waits import count_rounds
from sentinel_market.utils.text import format_size

DAY_SECONDS: Final = 86_400
_WEIGHT_BYTES: Final = 4


@dataclass(frozen=True, kw_only=True)
class Traffic:
    """The bytes that one machine downloads and uploads."""

    down: float
    up: float

    def describe(self, seconds: float) -> str:
        """Return the traffic of a day if it is spread over this time, or all of it if the time is shorter."""
        days = max(1.0, seconds / DAY_SECONDS)
        period = "a day" if seconds >= DAY_SECONDS else "in all"
        return f"{format_size(self.down / days)} down and {format_size(self.up / days)} up {period}"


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


def update_bytes(spec: TrainSpec, bits: GradientBits) -> float:
    """Return the size of the largest stage's update. Each block of 256 elements has a scale of 32 bits."""
    return spec.model.trained_in_stage(spec.parallelism.stages) * (bits + 32 / 256) / 8


def state_bytes(spec: TrainSpec) -> int:
    """Return the size of the largest stage's checkpoint, which has the weights and the outer momentum."""
    return 2 * _WEIGHT_BYTES * spec.model.trained_in_stage(spec.parallelism.stages)


def count_neighbours(parallelism: ParallelismSection) -> int:
    """Return the most stages to which one stage sends tensors: activations forward, and gradients backward."""
    return min(2, parallelism.stages - 1)


def boundary_bytes_of(spec: TrainSpec, num_sequences: int) -> int:
    """Return the size of these sequences' activations between two stages. Their gradients are no larger."""
    rows = min(num_sequences, spec.training.microbatch_size)
    shape = rows, spec.data.mean_length or spec.model.seq_len, spec.boundary_dim
    return boundary_bytes(spec.training, shape, "forward") * num_sequences // rows


def estimate_traffic(spec: JobSpec) -> JobTraffic:
    """Return the traffic of a job whose workers keep the planned pace."""
    training = spec.training
    shape = spec.parallelism
    num_rounds = count_rounds(spec, shape.replicas)
    merged = num_rounds * update_bytes(spec, training.merged_bits)
    updates = num_rounds * update_bytes(spec, training.bits)
    boundary = training.steps * boundary_bytes_of(spec, training.batch_size)
    own_boundaries = count_neighbours(shape) * boundary / shape.replicas
    # The verifier reads one microbatch of each step.
    read_boundaries = 2 * (shape.stages - 1) * boundary / training.num_microbatches

    num_shards = math.ceil(training.steps * training.batch_size / shard_rows(spec.model.seq_len))
    shards = num_shards * spec.data.shard_bytes
    start = state_bytes(spec) if spec.start.checkpoint else 0
    num_checkpoints = min(num_rounds, math.ceil(training.steps / spec.rounds.checkpoint_steps) + spec.num_saves)

    worker = Traffic(
        down=spec.data.size + start + shards / shape.replicas + merged + own_boundaries, up=updates + own_boundaries
    )
    verifier = Traffic(
        down=spec.data.size + shape.stages * start + shards + spec.num_slots * updates + read_boundaries,
        up=shape.stages * (merged + num_checkpoints * state_bytes(spec)),
    )
    submitter = Traffic(
        down=(1 + spec.num_saves) * _WEIGHT_BYTES * spec.model.trained_in_stage(stages=1),
        up=spec.data.size + min(num_shards, spec.data.shards) * spec.data.shard_bytes,
    )
    egress = spec.num_slots * worker.down + verifier.down + submitter.down
    return JobTraffic(worker=worker, verifier=verifier, submitter=submitter, egress=egress)
