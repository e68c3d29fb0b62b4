"""Estimates how long the transfers and the audits of a job take, on top of the trainer's `Workload`.

All functions are pure, and need no torch. The figures for GPUs are calculated, and were never measured on one.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final

from sentinel_market.protocol.costs.hardware import downlink
from sentinel_market.protocol.costs.rates import planned_step_seconds
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import Machine
from sentinel_market.protocol.rounds import audit_rate, audited_share, count_round_audits, max_round_steps
from sentinel_market.train.config.boundaries import ActivationBits, boundary_bytes
from sentinel_market.train.config.hardware import Hardware
from sentinel_market.train.config.spec import (
    MAX_BATCH_SIZE,
    GradientBits,
    ModelSection,
    TrainingSection,
    merged_bits,
    shard_bytes,
    shard_rows,
)
from sentinel_market.train.planning.workload import Streaming, Workload, count_evaluations, disk_seconds, largest_share
from sentinel_market.train.rewards.sandbox import time_limit_seconds

CHECKPOINT_BYTES_PER_PARAMETER: Final = 12
"""A checkpoint holds each trained weight and its two moments in fp32."""
_FLAGGED_SHARE: Final = 0.03
"""The share of honest steps that the screen flags for an audit."""
_FALSE_ALARMS_PER_ROUND: Final = 0.1
"""The same for a swarm's rounds. Half of them come from the agreement of updates, which takes three replicas."""
_BRIEF_SECONDS: Final = 30
"""A vote may wait this long for a part of an evaluation, however short the steps are."""
_ROUND_TRIPS_PER_HOP: Final = 3
"""A tensor is uploaded, announced and downloaded."""
_ROUND_TRIPS_PER_RECORD: Final = 10
"""A swarm's verifier needs about this many to vote and to send the record, and a worker to read it."""
_PARALLEL_DOWNLOADS: Final = 4
# These times of a swarm are measured on one CPU thread.
_FOLLOW_SECONDS_PER_PARAMETER: Final = 3.5e-8
"""A worker decodes the merged update, takes the optimizer step, and digests its state."""
_STATE_SECONDS_PER_PARAMETER: Final = 7.5e-8
"""A verifier also reads the state from its disk, quantizes the mean, writes the new state and reads that."""
_GRADIENT_SECONDS_PER_PARAMETER: Final = 1.2e-8
"""It decodes, screens and adds each gradient."""
_CHANGE_SECONDS_PER_PARAMETER: Final = 2.1e-8
"""A change of weights is read once more, for its norm."""
_SPOOL_SECONDS_PER_BYTE: Final = 3e-9
"""Each blob is written, read, and digested several times."""


@dataclass(frozen=True, kw_only=True)
class JobWorkload(Workload):
    """A workload on a network, whose workers have links and are audited.

    Attributes:
        hardware: The slowest worker.
        verifier: The slowest verifier.
        verifier_streaming: None if the verifier holds all layers.
        min_audit_seconds: A lower bound on a step's audit, for an estimate that does not know the verifier's machine.
        has_shards: Whether workers and verifiers download the rows of each update.
        chain_seconds: The time until a record that is sent is confirmed, and all parties have polled it.
    """

    hardware: Machine
    verifier: Machine
    activation_bits: ActivationBits | None = None
    verifier_streaming: Streaming | None = None
    min_audit_seconds: float = 0.0
    has_shards: bool = False
    chain_seconds: float = 0.0

    @property
    def worker(self) -> Machine:
        """The slowest worker."""
        return self.hardware

    @property
    def checkpoint_bytes(self) -> int:
        """The size of the largest stage's checkpoint."""
        return CHECKPOINT_BYTES_PER_PARAMETER * self.num_trained

    @property
    def num_merged(self) -> int:
        """The parameters that all stages train."""
        return min(self.model.trained_in_stage(stages=1), self.parallelism.stages * self.num_trained)

    def code_seconds(self, num_completions: int) -> float:
        """Return the sandbox's time limit for all Python rewards. A stranger's function may use all of it."""
        rewards = self.sampling.rewards if self.sampling else ()
        return sum(reward.is_python for reward in rewards) * time_limit_seconds(num_completions)

    def sampling_seconds(self, num_prompts: int, num_completions: int, machine: Hardware) -> float:
        return super().sampling_seconds(num_prompts, num_completions, machine) + self.code_seconds(num_completions)

    def audit_seconds(self, batch_size: int) -> float:
        """Return how long the verifier replays one step of one stage. An audit replays all local steps."""
        computing = self.compute_seconds(batch_size, self.verifier)
        if self.is_swarm:
            computing += self.inner_seconds(self.verifier) + self.optimizer_seconds() / self.local_steps
        return max(computing, disk_seconds(self.verifier_streaming), self.min_audit_seconds)

    def waits_for_disk(self, batch_size: int) -> bool:
        """Return whether a worker reads its layers more slowly than it computes them."""
        return disk_seconds(self.streaming) > self.compute_seconds(batch_size)

    def checkpoint_seconds(self) -> float:
        """Return how long a verifier uploads the checkpoint of all stages."""
        checkpoint_bits = 8 * CHECKPOINT_BYTES_PER_PARAMETER * self.model.trained_in_stage(stages=1)
        return checkpoint_bits / self.verifier.uplink

    def follow_seconds(self, bits: GradientBits) -> float:
        """Return how long a worker downloads and applies one update, or a swarm's merged one."""
        if not self.is_swarm:
            return self.update_bits(bits) / downlink(self.worker) + self.optimizer_seconds()
        downloading = self.update_bits(merged_bits(bits)) / downlink(self.worker)
        return downloading + self.num_trained * _FOLLOW_SECONDS_PER_PARAMETER

    def catch_up_seconds(self, num_updates: int, bits: GradientBits) -> float:
        """Return how long a new worker downloads its stage's checkpoint, and applies this many updates."""
        return 8 * self.checkpoint_bytes / downlink(self.worker) + num_updates * self.follow_seconds(bits)

    def longest_catch_up_seconds(self, training: TrainingSection, *, checkpoint_steps: int, round_steps: int) -> float:
        """Return the time to catch up just before the next checkpoint is uploaded, if a single replica is staffed."""
        steps = min(checkpoint_steps + round_steps, training.steps)
        return self.catch_up_seconds(math.ceil(steps / self.local_steps), training.bits)

    def update_bits(self, bits: GradientBits) -> float:
        """Return the size of an update. Each block of 256 elements has a scale of 32 bits."""
        return self.num_trained * (bits + 32 / 256)

    def upload_seconds(self, bits: GradientBits) -> float:
        """Return how long the upload of an update takes."""
        return self.update_bits(bits) / self.worker.uplink

    def boundary_bits(self, batch_size: int) -> int:
        """Return the size of the activations that cross one boundary in a step. Their gradients take no more."""
        shape = min(batch_size, self.microbatch_size), self.mean_length, self.model.dim
        return 8 * boundary_bytes(self, shape, "forward") * batch_size // shape[0]

    def bubble_seconds(self, batch_size: int) -> float:
        """Return how long a stage idles in a step, while the pipeline fills and drains."""
        worker, group = self.worker, self.streaming.group if self.streaming else 1
        sequences = min(batch_size, group * self.microbatch_size)
        bits = self.boundary_bits(sequences)
        hop = bits / worker.uplink + bits / downlink(worker) + _ROUND_TRIPS_PER_HOP * worker.round_trip_ms / 1000
        return (self.parallelism.stages - 1) * (self.compute_seconds(sequences) + 2 * hop)

    def step_seconds(self, batch_size: int, bits: GradientBits) -> float:
        """Return a worker's time for a step. Reading and a single replica's uploads run beside the computation.

        The steps of a swarm's update share the time to apply the merged update before them, and to upload theirs.
        """
        # A middle stage sends activations forward and gradients backward. The first and the last send only one.
        num_directions = min(2, self.parallelism.stages - 1)
        worker = self.worker
        sending = num_directions * self.boundary_bits(batch_size) / worker.uplink
        # However small a tensor is, sending it takes two round trips, and two are in flight.
        latency = num_directions * math.ceil(batch_size / self.microbatch_size) * worker.round_trip_ms / 1000
        busy = max(self.compute_seconds(batch_size), disk_seconds(self.streaming), sending, latency)
        busy += self.bubble_seconds(batch_size)
        if not self.is_swarm:
            return max(busy + self.optimizer_seconds(), sending + self.upload_seconds(bits))
        exchange = self.follow_seconds(bits) + self.optimizer_seconds() + self.upload_seconds(bits)
        exchange += (
            self._shard_bits(batch_size) / downlink(worker) + _ROUND_TRIPS_PER_RECORD * worker.round_trip_ms / 1000
        )
        return busy + self.inner_seconds(worker) + exchange / self.local_steps

    def merge_seconds(self, batch_size: int, bits: GradientBits, num_replicas: int) -> float:
        """Return how long a swarm's verifier computes in a round without an audit."""
        per_parameter = _GRADIENT_SECONDS_PER_PARAMETER if self.local_steps == 1 else _CHANGE_SECONDS_PER_PARAMETER
        spooled = (self._all_update_bits(bits) + self._all_boundary_bits(batch_size)) / 8
        update = self.num_merged * per_parameter + spooled * _SPOOL_SECONDS_PER_BYTE
        written = CHECKPOINT_BYTES_PER_PARAMETER * self.num_merged + num_replicas * spooled
        state = self.num_merged * _STATE_SECONDS_PER_PARAMETER
        return num_replicas * update + state + written / self.verifier.disk_speed

    def record_seconds(self, batch_size: int, bits: GradientBits) -> float:
        """Return how long a swarm waits for its next round, without audits. A single replica trains on instead."""
        if not self.is_swarm:
            return 0.0
        verifier, shape = self.verifier, self.parallelism

        def download_seconds(num_bits: float, num_blobs: int) -> float:
            round_trips = math.ceil(num_blobs / _PARALLEL_DOWNLOADS)
            return shape.replicas * (num_bits / downlink(verifier) + round_trips * verifier.round_trip_ms / 1000)

        # The tensors between the stages arrive while the workers compute, and the updates afterwards.
        num_tensors = 2 * (shape.stages - 1) * math.ceil(batch_size / self.microbatch_size)
        behind = download_seconds(self._all_boundary_bits(batch_size), num_tensors) - self.step_seconds(
            batch_size, bits
        )
        receiving = max(0.0, behind) + download_seconds(
            self._all_update_bits(bits) + self._shard_bits(batch_size), shape.stages
        )
        voting = self._all_update_bits(merged_bits(bits)) / verifier.uplink
        voting += (_ROUND_TRIPS_PER_RECORD + shape.stages) * verifier.round_trip_ms / 1000
        return receiving + self.merge_seconds(batch_size, bits, shape.replicas) + voting + self.chain_seconds

    def pace_seconds(self, batch_size: int, bits: GradientBits) -> float:
        """Return the mean time from one step of a replica to the next, without audits."""
        return self.step_seconds(batch_size, bits) + self.record_seconds(batch_size, bits) / self.local_steps

    def _shard_bits(self, batch_size: int) -> int:
        num_shards = math.ceil(self.local_steps * batch_size / shard_rows(self.model.seq_len))
        return 8 * self.has_shards * num_shards * shard_bytes(self.model.seq_len)

    def _all_update_bits(self, bits: GradientBits) -> float:
        return self.update_bits(bits) * self.num_merged / self.num_trained

    def _all_boundary_bits(self, batch_size: int) -> int:
        return 2 * (self.parallelism.stages - 1) * self.boundary_bits(batch_size)


def download_bytes(model: ModelSection, stages: int = 1) -> int:
    """Estimate the download of the largest stage. A model that each machine quantizes comes in its published size."""
    return math.ceil(sum(file.size for file in model.files) * largest_share(model, stages))


def count_audits(spec: JobSpec, num_staffed: int | None = None) -> float:
    """Return the expected number of steps that a verifier audits in each stage, at random or after a flag.

    Args:
        num_staffed: The replicas that work in each round of a swarm. By default all do.
    """
    if spec.is_swarm:
        flagged_share = _FALSE_ALARMS_PER_ROUND / max(2, num_staffed or spec.parallelism.replicas)
        return spec.training.steps * (audit_rate(spec) + (1 - audit_rate(spec)) * flagged_share)
    # Each round has an audit, also one that ends by its time.
    round_steps = min(spec.rounds.steps, math.ceil(spec.rounds.seconds / planned_step_seconds(spec)))
    random_share = audited_share(replace(spec, rounds=replace(spec.rounds, steps=round_steps)))
    return spec.training.steps * (random_share + (1 - random_share) * _FLAGGED_SHARE)


def checking_seconds(workload: JobWorkload, spec: JobSpec, num_staffed: int | None = None) -> float:
    """Return how long a verifier computes in the whole job: audits, the optimizer's replay, and held-out losses."""
    evaluations = count_evaluations(spec.training) * evaluation_seconds(workload, spec)
    return _step_checking_seconds(workload, spec, num_staffed) * spec.training.steps + evaluations


def round_checking_seconds(workload: JobWorkload, spec: JobSpec) -> float:
    """Return how long a verifier needs for a round with the first steps of all workers, and an evaluation."""
    training = spec.training
    audit_seconds = training.local_steps * workload.audit_seconds(training.batch_size)
    if spec.is_swarm:
        recording = workload.record_seconds(training.batch_size, training.bits)
        return recording + count_round_audits(spec) * audit_seconds + evaluation_seconds(workload, spec)
    steps = min(training.steps, max_round_steps(spec))
    first_steps = spec.parallelism.stages * (1 - audited_share(spec)) * audit_seconds
    return first_steps + steps * _step_checking_seconds(workload, spec) + evaluation_seconds(workload, spec)


def start_seconds(workload: JobWorkload, spec: JobSpec) -> float:
    """Return how long a verifier computes before any step is paid: a held-out loss, and a swarm's qualifying steps."""
    # A qualifying step is an update of a single step.
    qualifying = replace(workload, local_steps=1).audit_seconds(spec.training.batch_size) if spec.is_swarm else 0.0
    return evaluation_seconds(workload, spec) + spec.parallelism.stages * qualifying


def _step_checking_seconds(workload: JobWorkload, spec: JobSpec, num_staffed: int | None = None) -> float:
    training, auditing = spec.training, _step_auditing_seconds(workload, spec, num_staffed)
    if not spec.is_swarm:
        return auditing + spec.parallelism.stages * workload.optimizer_seconds()
    num_updates = num_staffed or spec.parallelism.replicas
    merging = workload.merge_seconds(training.batch_size, training.bits, num_updates)
    return auditing + merging / (num_updates * training.local_steps)


def _step_auditing_seconds(workload: JobWorkload, spec: JobSpec, num_staffed: int | None = None) -> float:
    share, batch_size = count_audits(spec, num_staffed) / spec.training.steps, spec.training.batch_size
    # Every step is graded again. The time of an audit includes that.
    checking = max(share * workload.audit_seconds(batch_size), workload.grading_seconds(batch_size))
    checking += (1 - share) * workload.code_seconds(batch_size)
    return spec.parallelism.stages * checking


def evaluation_seconds(workload: JobWorkload, spec: JobSpec, max_sequences: int = MAX_BATCH_SIZE) -> float:
    """Return how long a verifier needs for one held-out loss, or for a part with at most `max_sequences`."""
    training = replace(spec.training, eval_sequences=min(max_sequences, spec.training.eval_sequences))
    audit_seconds = workload.audit_seconds(training.batch_size)
    return workload.evaluation_seconds(training, workload.verifier, stage_seconds=audit_seconds)


def evaluation_part_size(spec: JobSpec) -> int:
    """Return how many held-out sequences a verifier evaluates at a time.

    That is about a batch, or more if one part for each step would not finish before the next evaluation. A part has
    whole passes, so it changes no bit.
    """
    training = spec.training
    pass_size = training.batch_size if training.sampling else training.microbatch_size
    num_parts = max(1, min(training.eval_steps, training.steps) // spec.parallelism.replicas)
    min_passes = math.ceil(training.eval_sequences / (num_parts * pass_size))
    return pass_size * max(1, min_passes, training.batch_size // pass_size)


def can_evaluate_in_time(workload: JobWorkload, spec: JobSpec) -> bool:
    """Return whether a part of an evaluation is brief, or takes at most as long as the audits of two steps."""
    allowed = 2 * spec.parallelism.stages * workload.audit_seconds(spec.training.batch_size)
    return evaluation_seconds(workload, spec, evaluation_part_size(spec)) <= max(_BRIEF_SECONDS, allowed)


def stepping_seconds(workload: JobWorkload, spec: JobSpec) -> float:
    """Return how long the workers need for all steps and a swarm's records, if they never wait for an audit."""
    training = spec.training
    update_seconds = training.local_steps * workload.step_seconds(training.batch_size, training.bits)
    waiting = max(workload.record_seconds(training.batch_size, training.bits), spec.rounds.record_seconds)
    return math.ceil(training.steps / (spec.parallelism.replicas * training.local_steps)) * (update_seconds + waiting)


def working_seconds(workload: JobWorkload, spec: JobSpec) -> float:
    """Return how long the workers are kept in the job. They wait if the verifier cannot check as fast."""
    working = stepping_seconds(workload, spec)
    if spec.is_swarm:  # All wait for each audit, and for the uploads of checkpoints if those fall behind.
        working += spec.training.steps * _step_auditing_seconds(workload, spec)
        round_steps = spec.parallelism.replicas * spec.training.local_steps
        num_uploads = spec.training.steps // max(round_steps, spec.rounds.checkpoint_steps)
        working = max(working, num_uploads * workload.checkpoint_seconds())
    return max(working, checking_seconds(workload, spec))


def training_seconds(workload: JobWorkload, spec: JobSpec) -> float:
    """Return about how long the job takes once all machines are there, and have the base model."""
    training, stages = spec.training, spec.parallelism.stages
    step_bits = stages * workload.update_bits(training.bits)
    step_bits += 2 * (stages - 1) * workload.boundary_bits(training.batch_size)
    receiving = 0.0 if spec.is_swarm else training.steps * step_bits / downlink(workload.verifier)
    # The last round's audit or a swarm's qualifying steps, the last checkpoint and its held-out loss come on top.
    ending = stages * workload.audit_seconds(training.batch_size) + workload.checkpoint_seconds()
    return max(working_seconds(workload, spec), receiving) + ending + evaluation_seconds(workload, spec)


def computing_share(workload: JobWorkload, spec: JobSpec) -> float:
    """Return the share of the training time in which a worker computes gradients, from 0 to 1.

    The rest goes to the optimizer, the disk, the link, the pipeline's bubble, and to waiting for the verifiers.
    """
    computing = spec.training.steps / spec.parallelism.replicas * workload.compute_seconds(spec.training.batch_size)
    return computing / training_seconds(workload, spec)
