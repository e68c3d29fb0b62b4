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
from sentinel_market.protocol.rounds import audit_rate, audited_share, max_round_steps
from sentinel_market.train.config.boundaries import ActivationBits, boundary_bytes
from sentinel_market.train.config.hardware import Hardware
from sentinel_market.train.config.spec import (
    MAX_BATCH_SIZE,
    ModelSection,
    TrainingSection,
)
from sentinel_market.train.planning.workload import Streaming, Workload, count_evaluations, disk_seconds, largest_share
from sentinel_market.train.rewards.sandbox import time_limit_seconds

CHECKPOINT_BYTES_PER_PARAMETER: Final = 12
"""A checkpoint holds each trained weight and its two moments in fp32."""
_FLAGGED_SHARE: Final = 0.03
"""The share of honest steps that the screen flags for an audit."""
_BRIEF_SECONDS: Final = 30
"""A vote may wait this long for a part of an evaluation, however short the steps are."""
_ROUND_TRIPS_PER_HOP: Final = 3
"""A tensor is uploaded, announced and downloaded."""


@dataclass(frozen=True, kw_only=True)
class JobWorkload(Workload):
    """A workload on a network, whose workers have links and are audited.

    Attributes:
        hardware: The slowest worker.
        verifier: The slowest verifier.
        verifier_streaming: None if the verifier holds all layers.
        min_audit_seconds: A lower bound on an audit, for an estimate that does not know the verifier's machine.
    """

    hardware: Machine
    verifier: Machine
    activation_bits: ActivationBits | None = None
    verifier_streaming: Streaming | None = None
    min_audit_seconds: float = 0.0

    @property
    def worker(self) -> Machine:
        """The slowest worker."""
        return self.hardware

    @property
    def checkpoint_bytes(self) -> int:
        """The size of the largest stage's checkpoint."""
        return CHECKPOINT_BYTES_PER_PARAMETER * self.num_trained

    def code_seconds(self, num_completions: int) -> float:
        """Return the sandbox's time limit for all Python rewards. A stranger's function may use all of it."""
        rewards = self.sampling.rewards if self.sampling else ()
        return sum(reward.is_python for reward in rewards) * time_limit_seconds(num_completions)

    def sampling_seconds(self, num_prompts: int, num_completions: int, machine: Hardware) -> float:
        return super().sampling_seconds(num_prompts, num_completions, machine) + self.code_seconds(num_completions)

    def audit_seconds(self, batch_size: int) -> float:
        """Return how long an audit takes, which is one stage's step on the verifier's machine."""
        computing = self.compute_seconds(batch_size, self.verifier)
        return max(computing, disk_seconds(self.verifier_streaming), self.min_audit_seconds)

    def waits_for_disk(self, batch_size: int) -> bool:
        """Return whether a worker reads its layers more slowly than it computes them."""
        return disk_seconds(self.streaming) > self.compute_seconds(batch_size)

    def checkpoint_seconds(self) -> float:
        """Return how long a verifier uploads the checkpoint of all stages."""
        checkpoint_bits = 8 * CHECKPOINT_BYTES_PER_PARAMETER * self.model.trained_in_stage(stages=1)
        return checkpoint_bits / self.verifier.uplink

    def catch_up_seconds(self, steps: int, bits: int) -> float:
        """Return how long a new worker downloads its stage's checkpoint, and applies the updates of these steps."""
        download_bits = 8 * self.checkpoint_bytes + steps * self.update_bits(bits)
        return download_bits / downlink(self.worker) + steps * self.optimizer_seconds()

    def longest_catch_up_seconds(self, training: TrainingSection, *, checkpoint_steps: int, round_steps: int) -> float:
        """Return the time to catch up just before the next checkpoint is uploaded. Replicas upload one each round."""
        steps = min(checkpoint_steps + round_steps, training.steps) if self.parallelism.replicas == 1 else 0
        return self.catch_up_seconds(steps, training.bits)

    def update_bits(self, bits: int) -> float:
        """Return the size of an update. Each block of 256 elements has a scale of 32 bits."""
        return self.num_trained * (bits + 32 / 256)

    def update_seconds(self, bits: int) -> float:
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

    def step_seconds(self, batch_size: int, bits: int) -> float:
        """Return the time from one step to the next. Reading and uploading run beside the computation."""
        # A middle stage sends activations forward and gradients backward. The first and the last send only one.
        num_directions = min(2, self.parallelism.stages - 1)
        worker = self.worker
        sending = num_directions * self.boundary_bits(batch_size) / worker.uplink
        # However small a tensor is, sending it takes two round trips, and two are in flight.
        latency = num_directions * math.ceil(batch_size / self.microbatch_size) * worker.round_trip_ms / 1000
        busy = max(self.compute_seconds(batch_size), disk_seconds(self.streaming), sending, latency)
        step = busy + self.bubble_seconds(batch_size) + self.optimizer_seconds()
        return max(step, sending + self.update_seconds(bits))

    def merge_seconds(self) -> float:
        """Return how long replicas wait in each round while their averaged checkpoint is uploaded and downloaded."""
        if self.parallelism.replicas == 1:
            return 0.0
        return self.checkpoint_seconds() + 8 * self.checkpoint_bytes / downlink(self.worker)


def download_bytes(model: ModelSection, stages: int = 1) -> int:
    """Estimate the download of the largest stage. A model that each machine quantizes comes in its published size."""
    return math.ceil(sum(file.size for file in model.files) * largest_share(model, stages))


def count_audits(spec: JobSpec) -> float:
    """Return the expected number of steps that a verifier audits in each stage, at random or after a flag."""
    # Each round has an audit, also one that ends by its time.
    round_steps = min(spec.rounds.steps, math.ceil(spec.rounds.seconds / planned_step_seconds(spec)))
    random_share = audited_share(replace(spec, rounds=replace(spec.rounds, steps=round_steps)))
    return spec.training.steps * (random_share + (1 - random_share) * _FLAGGED_SHARE)


def checking_seconds(workload: JobWorkload, spec: JobSpec) -> float:
    """Return how long a verifier computes in the whole job: audits, the optimizer's replay, and held-out losses."""
    evaluations = count_evaluations(spec.training) * evaluation_seconds(workload, spec)
    return _step_checking_seconds(workload, spec) * spec.training.steps + evaluations


def round_checking_seconds(workload: JobWorkload, spec: JobSpec) -> float:
    """Return how long a verifier needs for a round with the first steps of all workers, and an evaluation."""
    num_replicas = spec.parallelism.replicas
    steps = min(spec.training.steps, num_replicas * max_round_steps(spec))
    num_first_audits = spec.parallelism.stages * num_replicas * (1 - audited_share(spec))
    first_steps = num_first_audits * workload.audit_seconds(spec.training.batch_size)
    return first_steps + steps * _step_checking_seconds(workload, spec) + evaluation_seconds(workload, spec)


def _step_checking_seconds(workload: JobWorkload, spec: JobSpec) -> float:
    share, batch_size = count_audits(spec) / spec.training.steps, spec.training.batch_size
    # Every step is graded again. The time of an audit includes that.
    checking = max(share * workload.audit_seconds(batch_size), workload.grading_seconds(batch_size))
    checking += (1 - share) * workload.code_seconds(batch_size)
    return spec.parallelism.stages * (checking + workload.optimizer_seconds())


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
    """Return how long the workers need for all steps and merges, if they never wait for an audit."""
    training = spec.training
    step_seconds = workload.step_seconds(training.batch_size, training.bits)
    return training.steps / spec.parallelism.replicas * (step_seconds + workload.merge_seconds() / spec.rounds.steps)


def working_seconds(workload: JobWorkload, spec: JobSpec) -> float:
    """Return how long the workers are kept in the job. They wait if the verifier cannot check as fast."""
    working = stepping_seconds(workload, spec)
    if spec.parallelism.replicas > 1:  # They wait for each record, and so for the audits just before it.
        num_audits = spec.parallelism.stages * spec.training.steps * (audited_share(spec) - audit_rate(spec))
        working += num_audits * workload.audit_seconds(spec.training.batch_size)
    return max(working, checking_seconds(workload, spec))


def training_seconds(workload: JobWorkload, spec: JobSpec) -> float:
    """Return about how long the job takes once all machines are there, and have the base model."""
    training, stages = spec.training, spec.parallelism.stages
    step_bits = stages * workload.update_bits(training.bits)
    step_bits += 2 * (stages - 1) * workload.boundary_bits(training.batch_size)
    receiving = training.steps * step_bits / downlink(workload.verifier)
    # The last round's audit, the last checkpoint and its held-out loss come after the last step.
    ending = stages * workload.audit_seconds(training.batch_size) + workload.checkpoint_seconds()
    return max(working_seconds(workload, spec), receiving) + ending + evaluation_seconds(workload, spec)


def computing_share(workload: JobWorkload, spec: JobSpec) -> float:
    """Return the share of the training time in which a worker computes gradients, from 0 to 1.

    The rest goes to the optimizer, the disk, the link, the pipeline's bubble, and to waiting for the verifiers.
    """
    computing = spec.training.steps / spec.parallelism.replicas * workload.compute_seconds(spec.training.batch_size)
    return computing / training_seconds(workload, spec)
