"""Estimates how long the transfers and the audits of a job take, on top of the trainer's `Workload`.

`JobWorkload` has the formulas of a single replica, whose workers train on while the verifier checks. Times are in
seconds. The figures for GPUs are calculated, and were never measured on a GPU.
"""

# ruff: noqa: ARG002 - Some arguments matter only to `SwarmWorkload`.
from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from sentinel_market.engine.config.boundaries import ActivationBits, boundary_bytes
from sentinel_market.engine.config.spec import (
    MAX_BATCH_SIZE,
    ComputeClass,
    GradientBits,
    TrainingSection,
    TrainSpec,
    shard_rows,
)
from sentinel_market.estimates.hardware import MAX_RATE
from sentinel_market.estimates.workload import Streaming, Workload, count_evaluations, loading_seconds
from sentinel_market.protocol.costs.rates import planned_step_seconds
from sentinel_market.protocol.costs.storage import checkpoint_bytes_per_parameter, count_neighbours
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.limits import STALL_TIMEOUT_SECONDS
from sentinel_market.protocol.listing import Listing, Machine
from sentinel_market.protocol.rounds import audited_share, max_round_steps

_DOWNLINK_PER_UPLINK: Final = 5
_FLAGGED_SHARE: Final = 0.03
"""The share of honest steps that the EMA check flags for an audit."""
_BRIEF_SECONDS: Final = 30
"""A record may wait this long for a part of an evaluation, however short the steps are."""
_ROUND_TRIPS_PER_HOP: Final = 3
"""The round trips to pass a tensor on: its upload, its announcement and its download."""


@dataclass(frozen=True, kw_only=True)
class JobWorkload(Workload):
    """A workload on a network, whose workers have links and are audited.

    Attributes:
        hardware: The worker that sets the pace: the slowest, or in a swarm the median.
        paces: The speeds of a swarm's expected workers, relative to that worker.
        max_steps: The most steps in an update of each of those workers, in its class. By default, `local_steps`.
        verifier: The machine of the job's verifier.
        verifier_streaming: None if the verifier holds all layers.
        min_audit_seconds: A lower bound on a step's audit, for an estimate that does not know the verifier's machine.
        shard_bytes: The size of a shard, if the workers and the verifier download the rows of each update.
        chain_seconds: The time until a record that is sent is confirmed, and all parties have polled it.
        is_pool: Whether a pool pays for the job. A swarm's round then never ends before its time.
    """

    hardware: Machine
    verifier: Machine
    activation_bits: ActivationBits | None = None
    verifier_streaming: Streaming | None = None
    min_audit_seconds: float = 0.0
    shard_bytes: int = 0
    chain_seconds: float = 0.0
    is_pool: bool = False
    paces: tuple[float, ...] = (1.0,)
    max_steps: tuple[int, ...] = ()

    @property
    def worker(self) -> Machine:
        """The worker that sets the pace."""
        return self.hardware

    @property
    def checkpoint_bytes(self) -> int:
        """The size of the largest stage's checkpoint."""
        return checkpoint_bytes_per_parameter(self.local_steps) * self.num_trained

    def audit_seconds(self, batch_size: int) -> float:
        """Return how long the verifier replays one step of one stage. An audit replays all local steps."""
        return max(self._replay_seconds(batch_size), loading_seconds(self.verifier_streaming), self.min_audit_seconds)

    def update_audit_seconds(self, training: TrainingSection) -> float:
        """Return how long the verifier replays an update with all its local steps."""
        return training.local_steps * self.audit_seconds(training.batch_size)

    def checkpoint_seconds(self) -> float:
        """Return how long a verifier uploads the checkpoint of all stages."""
        checkpoint_bits = 8 * checkpoint_bytes_per_parameter(self.local_steps) * self.model.trained_in_stage(stages=1)
        return checkpoint_bits / self.verifier.uplink

    def follow_seconds(self, bits: GradientBits) -> float:
        """Return how long a worker downloads and applies one update that it has not computed."""
        return self.update_bits(bits) / downlink(self.worker) + self.optimizer_seconds()

    def catch_up_seconds(self, num_updates: int, bits: GradientBits) -> float:
        """Return how long a new worker downloads its stage's checkpoint, and applies this many updates."""
        return 8 * self.checkpoint_bytes / downlink(self.worker) + num_updates * self.follow_seconds(bits)

    def longest_catch_up_seconds(self, spec: TrainSpec, *, checkpoint_steps: int, round_steps: int) -> float:
        """Return the time to catch up just before the next checkpoint is uploaded, if a single replica is staffed."""
        if self.has_local_steps:  # A swarm that is not full uploads after about as many rounds as a full swarm.
            checkpoint_steps = math.ceil(checkpoint_steps / self.parallelism.replicas)
        steps = min(checkpoint_steps + round_steps, spec.training.steps)
        num_updates = math.ceil(steps / min(round_steps, self.local_steps))
        # The download of the data counts too, because only a worker that holds a slot may read it.
        return self.catch_up_seconds(num_updates, spec.training.bits) + 8 * spec.data.size / downlink(self.worker)

    def update_bits(self, bits: GradientBits) -> float:
        """Return the size of an update. Each block of 256 elements has a scale of 32 bits."""
        return self.num_trained * (bits + 32 / 256)

    def upload_seconds(self, bits: GradientBits) -> float:
        """Return how long the upload of an update takes."""
        return self.update_bits(bits) / self.worker.uplink

    def boundary_bits(self, batch_size: int) -> int:
        """Return the size of the activations that cross one boundary in a step. Their gradients are no larger."""
        shape = min(batch_size, self.microbatch_size), self.mean_length, self.model.dim
        return 8 * boundary_bytes(self, shape, "forward") * batch_size // shape[0]

    def bubble_seconds(self, batch_size: int) -> float:
        """Return how long a stage idles in a step, while the pipeline fills and drains."""
        worker = self.worker
        group = self.streaming.group if self.streaming else 1
        sequences = min(batch_size, group * self.microbatch_size)
        bits = self.boundary_bits(sequences)
        hop = bits / worker.uplink + bits / downlink(worker) + _ROUND_TRIPS_PER_HOP * worker.round_trip_ms / 1000
        return (self.parallelism.stages - 1) * (self.compute_seconds(sequences) + 2 * hop)

    def step_seconds(self, batch_size: int, bits: GradientBits) -> float:
        """Return a worker's time for a step. It uploads each update while it computes the next step."""
        computing = self._stage_seconds(batch_size) + self.optimizer_seconds()
        return max(computing, self._sending_seconds(batch_size) + self.upload_seconds(bits))

    def longest_step_seconds(self, batch_size: int, bits: GradientBits) -> float:
        """Return a worker's time for a step whose rows it has to download first."""
        return self.step_seconds(batch_size, bits) + self._shard_bits(batch_size) / downlink(self.worker)

    def record_seconds(self, batch_size: int, bits: GradientBits) -> float:
        """Return how long the workers wait for a round's record, without audits. A single replica does not wait."""
        return 0.0

    def pace_seconds(self, batch_size: int, bits: GradientBits) -> float:
        """Return the mean time from one step of a replica to the next, without audits."""
        return self.step_seconds(batch_size, bits) + self.record_seconds(batch_size, bits) / self.local_steps

    # The verifier's work.

    def count_audits(self, spec: JobSpec) -> float:
        """Return the expected number of steps that a verifier audits in each stage, at random or after a flag."""
        # Each round has an audit, even if its time limit ends it early.
        round_steps = min(spec.rounds.steps, math.ceil(spec.rounds.seconds / planned_step_seconds(spec)))
        random_share = audited_share(replace(spec, rounds=replace(spec.rounds, steps=round_steps)))
        return spec.training.steps * (random_share + (1 - random_share) * _FLAGGED_SHARE)

    def validation_seconds(self, spec: JobSpec, max_sequences: int = MAX_BATCH_SIZE) -> float:
        """Return how long a verifier needs for one validation loss, or for a part with at most `max_sequences`."""
        training = replace(spec.training, eval_sequences=min(max_sequences, spec.training.eval_sequences))
        return self.evaluation_seconds(training, stage_seconds=self.audit_seconds(training.batch_size))

    def can_evaluate_in_time(self, spec: JobSpec) -> bool:
        """Return whether a part of an evaluation is brief, or takes at most as long as the audits of two steps."""
        allowed = 2 * spec.parallelism.stages * self.audit_seconds(spec.training.batch_size)
        return self.validation_seconds(spec, evaluation_part_size(spec)) <= max(_BRIEF_SECONDS, allowed)

    def start_seconds(self, spec: JobSpec) -> float:
        """Return how long a verifier computes before any step is paid."""
        return self.validation_seconds(spec)

    def round_checking_seconds(self, spec: JobSpec) -> float:
        """Return how long a verifier needs for a round with the qualifying steps of all workers, and an evaluation."""
        steps = min(spec.training.steps, max_round_steps(spec))
        qualifying = spec.parallelism.stages * (1 - audited_share(spec)) * self.audit_seconds(spec.training.batch_size)
        return qualifying + steps * self._step_checking_seconds(spec) + self.validation_seconds(spec)

    def checking_seconds(self, spec: JobSpec) -> float:
        """Return how long a verifier computes in the whole job: audits, optimizer steps, and validation losses."""
        evaluations = count_evaluations(spec.training) * self.validation_seconds(spec)
        return self._step_checking_seconds(spec) * spec.training.steps + evaluations

    def max_checkpoint_seconds(self, spec: JobSpec) -> float:
        """Return how long a checkpoint's upload may take. Workers may wait for it, and they leave a stalled job."""
        return STALL_TIMEOUT_SECONDS / 2

    # The whole job.

    def stepping_seconds(self, spec: JobSpec) -> float:
        """Return how long the workers need for all steps and records, if they never wait for an audit."""
        training = spec.training
        return training.steps * (self.step_seconds(training.batch_size, training.bits) + spec.rounds.record_seconds)

    def count_worker_steps(self, spec: JobSpec) -> float:
        """Return how many steps the worker does in the whole job."""
        return spec.training.steps

    def working_seconds(self, spec: JobSpec) -> float:
        """Return how long the workers are kept in the job. They wait if the verifier cannot check as fast."""
        saving = spec.num_saves * self.checkpoint_seconds()
        return max(self.stepping_seconds(spec), self.checking_seconds(spec)) + saving

    def training_seconds(self, spec: JobSpec) -> float:
        """Return about how long the job takes once all machines are there, and have the base model."""
        training = spec.training
        update_bits = spec.parallelism.stages * self.update_bits(training.bits)
        step_bits = update_bits + self._all_boundary_bits(training.batch_size)
        receiving = training.steps * step_bits / downlink(self.verifier)
        return max(self.working_seconds(spec), receiving) + self._ending_seconds(spec)

    def computing_share(self, spec: JobSpec) -> float:
        """Return the share of the training time in which a worker computes gradients, from 0 to 1."""
        computing = self.count_worker_steps(spec) * self.compute_seconds(spec.training.batch_size)
        return computing / self.training_seconds(spec)

    def _ending_seconds(self, spec: JobSpec) -> float:
        """Return the time that overlaps with no step: an audit of each stage, the last checkpoint and its loss."""
        audits = spec.parallelism.stages * self.audit_seconds(spec.training.batch_size)
        return audits + self.checkpoint_seconds() + self.validation_seconds(spec)

    def _replay_seconds(self, batch_size: int) -> float:
        return self.compute_seconds(batch_size, self.verifier)

    def _step_checking_seconds(self, spec: JobSpec) -> float:
        return self._step_auditing_seconds(spec) + spec.parallelism.stages * self.optimizer_seconds()

    def _step_auditing_seconds(self, spec: JobSpec) -> float:
        share = self.count_audits(spec) / spec.training.steps
        return spec.parallelism.stages * share * self.audit_seconds(spec.training.batch_size)

    def _stage_seconds(self, batch_size: int) -> float:
        """Return the time of a step's passes. A stage computes, reads layers and sends tensors at the same time."""
        # Sending a tensor takes two round trips, but two are sent at a time, so each adds one round trip.
        num_tensors = count_neighbours(self.parallelism) * math.ceil(batch_size / self.microbatch_size)
        latency = num_tensors * self.worker.round_trip_ms / 1000
        sending = max(self._sending_seconds(batch_size), latency)
        busy = max(self.compute_seconds(batch_size), loading_seconds(self.streaming), sending)
        return busy + self.bubble_seconds(batch_size)

    def _sending_seconds(self, batch_size: int) -> float:
        return count_neighbours(self.parallelism) * self.boundary_bits(batch_size) / self.worker.uplink

    def _shard_bits(self, batch_size: int) -> int:
        """Return the size of the data shards that hold the rows of one update."""
        num_shards = math.ceil(self.local_steps * batch_size / shard_rows(self.model.seq_len))
        return 8 * num_shards * self.shard_bytes

    def _all_boundary_bits(self, batch_size: int) -> int:
        return 2 * (self.parallelism.stages - 1) * self.boundary_bits(batch_size)


def downlink(machine: Machine) -> int:
    """Return the assumed download speed in bits a second. Only the uplink is measured."""
    return min(_DOWNLINK_PER_UPLINK * machine.uplink, machine.max_downlink or MAX_RATE)


def slowest_machine(listings: Sequence[Listing], compute_class: ComputeClass, num_skipped: int) -> Machine:
    """Return the machine that computes most slowly in a class, with the slowest link and disk of all these machines.

    Args:
        num_skipped: How many of the worst values of each figure are ignored.
    """
    machines = [listing.machine for listing in listings]
    slowest = sorted(machines, key=lambda machine: machine.class_flops(compute_class))[num_skipped]
    worst = {
        "uplink": sorted(machine.uplink for machine in machines)[num_skipped],
        "max_downlink": sorted(map(downlink, machines))[num_skipped],
        "round_trip_ms": sorted((machine.round_trip_ms for machine in machines), reverse=True)[num_skipped],
        "disk_speed": sorted(machine.disk_speed for machine in machines)[num_skipped],
    }
    return slowest.model_copy(update=worst)


def evaluation_part_size(spec: JobSpec) -> int:
    """Return how many validation sequences a verifier evaluates at a time.

    The verifier evaluates one part for each step. A part is about a batch, or more if the evaluation would otherwise
    last until the next evaluation is due. A part consists of whole passes, so its size does not affect the result.
    """
    training = spec.training
    pass_size = training.microbatch_size
    num_parts = max(1, min(training.eval_steps, training.steps) // spec.parallelism.replicas)
    min_passes = math.ceil(training.eval_sequences / (num_parts * pass_size))
    return pass_size * max(1, min_passes, training.batch_size // pass_size)
