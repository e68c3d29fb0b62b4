"""Estimates how long the steps, audits and transfers of a job take. All functions are pure, and need no torch.

The times follow from FLOP counts, bytes, and the speeds that the machines have measured. `lab.bench.quote_time`
compares them with real runs. What is assumed of GPUs is calculated, and was never measured on one.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from typing import Final

from sentinel_market.protocol.costs.hardware import JobMachines, downlink
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import Machine
from sentinel_market.protocol.rounds import audit_rate, audited_share, max_unrecorded_steps
from sentinel_market.train.config.boundaries import ActivationBits, boundary_bytes
from sentinel_market.train.config.objectives import OBJECTIVES, ObjectiveName
from sentinel_market.train.config.spec import (
    ModelSection,
    ParallelismSection,
    Precision,
    SamplingSection,
    TrainingSection,
    layers_per_stage,
)

CHECKPOINT_BYTES_PER_PARAMETER: Final = 12
"""A checkpoint holds each trained weight and its two moments in fp32."""
_LAYER_LAUNCH_SECONDS: Final = 1.5e-3
"""Python is assumed to need this long to start one pass of one layer on a GPU. That limits a small model."""
_PORTABLE_LAYER_LAUNCH_SECONDS: Final = 14e-3
"""The same in the portable class, which has more kernels."""
_EXPERT_LAUNCH_SHARE: Final = 0.1
"""Each expert adds this share of that time, because they run one after another."""
_DECODING_FLOPS_ON_CPU: Final = 40
"""Decoding a weight of 4 bits takes as long as this many FLOPs."""
_DECODING_FLOPS_ON_GPU: Final = 1300
"""Decoding moves 16 bytes, and a GPU computes about 80 FLOPs in bf16 while it moves one."""
_WEIGHT_READING_TOKENS_ON_CPU: Final = 24
"""A pass reads all weights from memory, which takes as long as computing this many tokens. That limits sampling."""
_WEIGHT_READING_TOKENS_ON_GPU: Final = 80
_FLAGGED_SHARE: Final = 0.03
"""The share of honest steps that the screen flags for an audit."""
_OPTIMIZER_SECONDS_PER_PARAMETER: Final = 1.5e-8
"""Quantizing, AdamW and digests run on one CPU thread. `lab.bench.pace` has measured this."""
_ROUND_TRIPS_PER_HOP: Final = 3
"""A tensor is uploaded, announced and downloaded."""


@dataclass(frozen=True, kw_only=True)
class Streaming:
    """How a machine computes a stage whose frozen layers do not fit its memory.

    Attributes:
        group: The microbatches that go through a layer together.
        disk_seconds: How long it reads layers in a step. That is 0 if its main memory can cache them.
    """

    group: int
    disk_seconds: float


@dataclass(frozen=True, kw_only=True)
class Workload:
    """The model, its data and the machines: all that the cost of a step depends on, apart from the step's size.

    Attributes:
        mean_length: The mean number of tokens in a sequence, without its padding. With `sampling` it is a prompt.
        sampling: The settings of an objective that samples. Every completion counts with its greatest length.
        microbatch_size: The number of sequences in one forward pass.
        activation_checkpointing: Whether a backward pass computes each layer again.
        portable: Whether the job computes in the portable class.
        worker_streaming, verifier_streaming: None if the machine holds its layers.
        min_audit_seconds: A lower bound on an audit, for an estimate that does not know the verifier's machine.
    """

    model: ModelSection
    parallelism: ParallelismSection
    mean_length: int
    machines: JobMachines
    precision: Precision
    objective: ObjectiveName
    sampling: SamplingSection | None = None
    microbatch_size: int = 1
    activation_bits: ActivationBits | None = None
    activation_checkpointing: bool = False
    portable: bool = False
    worker_streaming: Streaming | None = None
    verifier_streaming: Streaming | None = None
    min_audit_seconds: float = 0.0

    @property
    def trained_length(self) -> int:
        """The tokens of a usual sequence in the training pass."""
        return self.mean_length + (self.sampling.max_tokens if self.sampling else 0)

    @property
    def forward_flops(self) -> int:
        """The FLOPs of the forward pass of a usual sequence, in all stages together."""
        return forward_flops(self.model, self.trained_length)

    @property
    def num_passes(self) -> int:
        """The cost of a step in forward passes. Activation checkpointing and DPO's reference model each add one."""
        # LoRA computes no gradients of the frozen weights, which halves the backward pass.
        backward = 1 if self.model.method == "lora" else 2
        recomputed = 1 if self.activation_checkpointing else 0
        reference = 1 if OBJECTIVES[self.objective].uses_reference_model else 0
        return 1 + backward + recomputed + reference

    @property
    def num_trained(self) -> int:
        """The parameters that the largest stage trains."""
        return self.model.trained_in_stage(self.parallelism.stages)

    @property
    def checkpoint_bytes(self) -> int:
        """The size of the largest stage's checkpoint."""
        return CHECKPOINT_BYTES_PER_PARAMETER * self.num_trained

    @property
    def _layer_launch_seconds(self) -> float:
        return _PORTABLE_LAYER_LAUNCH_SECONDS if self.portable else _LAYER_LAUNCH_SECONDS

    def flops(self, machine: Machine) -> int:
        """Return a machine's FLOP/s in the job's compute class and precision."""
        return machine.flops(self.precision, portable=self.portable)

    def decoding_seconds(self, machine: Machine) -> float:
        """Return how long the pass of a microbatch decodes weights of 4 bits, however few tokens it has."""
        if self.model.quantization == "none":
            return 0.0
        if machine.has_gpu:
            decoding = _DECODING_FLOPS_ON_GPU / machine.half_flops
        else:
            decoding = _DECODING_FLOPS_ON_CPU / machine.fp32_flops
        return self.model.num_layers * self.model.layer_weights * decoding

    def launch_seconds(self, machine: Machine) -> float:
        """Return how long Python needs to start the pass of a microbatch. A GPU computes meanwhile."""
        if not machine.has_gpu:
            return 0.0
        # The text may not have been validated yet, so it is searched and not parsed.
        experts = re.search(r'"num_(?:local_)?experts": (\d{1,6})', self.model.architecture)
        num_experts = int(experts[1]) if experts else 0
        return self.model.num_layers * self._layer_launch_seconds * (1 + num_experts * _EXPERT_LAUNCH_SHARE)

    def pass_seconds(self, num_sequences: int, machine: Machine) -> float:
        """Return how long a forward pass over this many sequences takes, in all stages together."""
        num_microbatches = math.ceil(num_sequences / self.microbatch_size)
        seconds = num_sequences * self.forward_flops / self.flops(machine)
        seconds += num_microbatches * self.decoding_seconds(machine)
        return max(seconds, num_microbatches * self.launch_seconds(machine))

    def sampling_seconds(self, num_prompts: int, num_completions: int, machine: Machine) -> float:
        """Return how long it takes to read the prompts once, and then to sample their completions in one batch.

        A batch is padded to its longest prompt, so each prompt counts with the greatest length that the job allows.
        """
        assert self.sampling is not None
        flops = self.flops(machine)
        reading = _WEIGHT_READING_TOKENS_ON_GPU if machine.has_gpu else _WEIGHT_READING_TOKENS_ON_CPU
        token_flops = forward_flops(self.model, self.model.seq_len) / self.model.seq_len
        one_pass = (num_completions + reading) * token_flops / flops + self.decoding_seconds(machine)
        # With one token for each sequence, Python limits a small model on a CPU too.
        one_pass = max(one_pass, self.launch_seconds(machine), self.model.num_layers * self._layer_launch_seconds)
        prefill = num_prompts * forward_flops(self.model, self.model.seq_len - self.sampling.max_tokens) / flops
        return prefill + self.sampling.max_tokens * one_pass

    def compute_seconds(self, batch_size: int) -> float:
        """Return how long the largest stage computes a step."""
        return self._stage_seconds(batch_size, self.machines.worker)

    def audit_seconds(self, batch_size: int) -> float:
        """Return how long an audit takes, which is one stage's step on the verifier's machine."""
        computing = self._stage_seconds(batch_size, self.machines.verifier)
        return max(computing, _disk_seconds(self.verifier_streaming), self.min_audit_seconds)

    def waits_for_disk(self, batch_size: int) -> bool:
        """Return whether a worker reads its layers more slowly than it computes them."""
        return _disk_seconds(self.worker_streaming) > self.compute_seconds(batch_size)

    def optimizer_seconds(self) -> float:
        """Return how long the CPU works on one stage's gradient after each step."""
        return self.num_trained * _OPTIMIZER_SECONDS_PER_PARAMETER

    def checkpoint_seconds(self) -> float:
        """Return how long a verifier uploads the checkpoint of all stages."""
        checkpoint_bits = 8 * CHECKPOINT_BYTES_PER_PARAMETER * self.model.trained_in_stage(stages=1)
        return checkpoint_bits / self.machines.verifier.uplink

    def catch_up_seconds(self, steps: int, bits: int) -> float:
        """Return how long a new worker downloads its stage's checkpoint, and applies the updates of these steps."""
        download_bits = 8 * self.checkpoint_bytes + steps * self.update_bits(bits)
        return download_bits / downlink(self.machines.worker) + steps * self.optimizer_seconds()

    def longest_catch_up_seconds(self, training: TrainingSection, *, checkpoint_steps: int, round_steps: int) -> float:
        """Return the time to catch up just before the next checkpoint is uploaded. Replicas upload one each round."""
        steps = min(checkpoint_steps + round_steps, training.steps) if self.parallelism.replicas == 1 else 0
        return self.catch_up_seconds(steps, training.bits)

    def update_bits(self, bits: int) -> float:
        """Return the size of an update. Each block of 256 elements has a scale of 32 bits."""
        return self.num_trained * (bits + 32 / 256)

    def update_seconds(self, bits: int) -> float:
        """Return how long the upload of an update takes."""
        return self.update_bits(bits) / self.machines.worker.uplink

    def boundary_bits(self, batch_size: int) -> int:
        """Return the size of the activations that cross one boundary in a step. Their gradients take no more."""
        shape = min(batch_size, self.microbatch_size), self.mean_length, self.model.dim
        return 8 * boundary_bytes(self, shape, "forward") * batch_size // shape[0]

    def bubble_seconds(self, batch_size: int) -> float:
        """Return how long a stage idles in a step, while the pipeline fills and drains."""
        worker, group = self.machines.worker, self.worker_streaming.group if self.worker_streaming else 1
        sequences = min(batch_size, group * self.microbatch_size)
        bits = self.boundary_bits(sequences)
        hop = bits / worker.uplink + bits / downlink(worker) + _ROUND_TRIPS_PER_HOP * worker.round_trip_ms / 1000
        return (self.parallelism.stages - 1) * (self.compute_seconds(sequences) + 2 * hop)

    def step_seconds(self, batch_size: int, bits: int) -> float:
        """Return the time from one step to the next. Reading and uploading run beside the computation."""
        # A middle stage sends activations forward and gradients backward. The first and the last send only one.
        num_directions = min(2, self.parallelism.stages - 1)
        worker = self.machines.worker
        sending = num_directions * self.boundary_bits(batch_size) / worker.uplink
        # However small a tensor is, sending it takes two round trips, and two are in flight.
        latency = num_directions * math.ceil(batch_size / self.microbatch_size) * worker.round_trip_ms / 1000
        busy = max(self.compute_seconds(batch_size), _disk_seconds(self.worker_streaming), sending, latency)
        step = busy + self.bubble_seconds(batch_size) + self.optimizer_seconds()
        return max(step, sending + self.update_seconds(bits))

    def merge_seconds(self) -> float:
        """Return how long replicas wait in each round while their averaged checkpoint is uploaded and downloaded."""
        if self.parallelism.replicas == 1:
            return 0.0
        return self.checkpoint_seconds() + 8 * self.checkpoint_bytes / downlink(self.machines.worker)

    def _stage_seconds(self, batch_size: int, machine: Machine) -> float:
        share = _largest_share(self.model, self.parallelism.stages)
        seconds = self.num_passes * self.pass_seconds(batch_size, machine) * share
        if self.sampling is not None:
            seconds += self.sampling_seconds(math.ceil(batch_size / self.sampling.group_size), batch_size, machine)
        return seconds


def _disk_seconds(streaming: Streaming | None) -> float:
    return 0.0 if streaming is None else streaming.disk_seconds


def _largest_share(model: ModelSection, stages: int) -> float:
    return max(layers_per_stage(model.num_layers, stages)) / model.num_layers


def forward_flops(model: ModelSection, length: int) -> int:
    """Return the FLOPs of the forward pass over a sequence of this length."""
    # For each token, a layer costs 2 FLOPs per active weight, plus causal attention. The output head is added below.
    layer = 2 * model.layer_active_weights + 2 * model.dim * length
    return length * (model.num_layers * layer + 2 * model.dim * model.vocab_size)


def stored_base_bytes(model: ModelSection, stages: int = 1) -> int:
    """Estimate the disk that the base model of the largest stage takes. A verifier has that of a single stage."""
    if not model.is_pretrained:
        return 0
    num_tables = 1 if stages > 1 or '"tie_word_embeddings": true' in model.architecture else 2
    table_bytes = model.vocab_size * model.dim * model.base_bits // 8
    return max(layers_per_stage(model.num_layers, stages)) * model.frozen_layer_bytes() + num_tables * table_bytes


def download_bytes(model: ModelSection, stages: int = 1) -> int:
    """Estimate what the largest stage downloads. A model that each machine quantizes comes in its published size."""
    return math.ceil(sum(file.size for file in model.files) * _largest_share(model, stages))


def count_audits(spec: JobSpec) -> float:
    """Return the expected number of steps that a verifier audits in each stage, at random or after a flag."""
    random_share = audited_share(spec)
    return spec.training.steps * (random_share + (1 - random_share) * _FLAGGED_SHARE)


def count_evaluations(spec: JobSpec) -> int:
    """Return how often the held-out loss is measured, with the one before the first step."""
    training = spec.training
    return 1 + math.ceil(training.steps / training.eval_steps) if training.eval_sequences else 0


def checking_seconds(workload: Workload, spec: JobSpec) -> float:
    """Return how long a verifier computes in the whole job: audits, the optimizer's replay, and held-out losses."""
    return _step_checking_seconds(workload, spec) * spec.training.steps + _total_evaluation_seconds(workload, spec)


def round_checking_seconds(workload: Workload, spec: JobSpec) -> float:
    """Return how long a verifier needs for a round with the first steps of all workers, and an evaluation."""
    num_replicas = spec.parallelism.replicas
    steps = min(spec.training.steps, num_replicas * min(spec.rounds.steps, max_unrecorded_steps(spec)))
    num_first_audits = spec.parallelism.stages * num_replicas * (1 - audited_share(spec))
    first_steps = num_first_audits * workload.audit_seconds(spec.training.batch_size)
    return first_steps + steps * _step_checking_seconds(workload, spec) + _evaluation_seconds(workload, spec)


def _step_checking_seconds(workload: Workload, spec: JobSpec) -> float:
    audits = count_audits(spec) / spec.training.steps * workload.audit_seconds(spec.training.batch_size)
    return spec.parallelism.stages * (audits + workload.optimizer_seconds())


def _total_evaluation_seconds(workload: Workload, spec: JobSpec) -> float:
    return count_evaluations(spec) * _evaluation_seconds(workload, spec)


def _evaluation_seconds(workload: Workload, spec: JobSpec) -> float:
    """A forward pass takes the same share of an audit, whether that waits for the device or for the disk."""
    if workload.sampling is not None:
        num_prompts = spec.training.eval_sequences
        num_batches = math.ceil(num_prompts / spec.training.batch_size)
        size = min(num_prompts, spec.training.batch_size)
        return num_batches * workload.sampling_seconds(size, size, workload.machines.verifier)
    sequence_seconds = workload.audit_seconds(spec.training.batch_size) / spec.training.batch_size
    return spec.parallelism.stages * spec.training.eval_sequences * sequence_seconds / workload.num_passes


def stepping_seconds(workload: Workload, spec: JobSpec) -> float:
    """Return how long the workers need for all steps and merges, if they never wait for an audit."""
    training = spec.training
    step_seconds = workload.step_seconds(training.batch_size, training.bits)
    return training.steps / spec.parallelism.replicas * (step_seconds + workload.merge_seconds() / spec.rounds.steps)


def working_seconds(workload: Workload, spec: JobSpec) -> float:
    """Return how long the workers are kept in the job. They wait if the verifier cannot check as fast."""
    working = stepping_seconds(workload, spec)
    if spec.parallelism.replicas > 1:  # They wait for each record, and so for the audits just before it.
        num_audits = spec.parallelism.stages * spec.training.steps * (audited_share(spec) - audit_rate(spec))
        working += num_audits * workload.audit_seconds(spec.training.batch_size)
    return max(working, checking_seconds(workload, spec))


def training_seconds(workload: Workload, spec: JobSpec) -> float:
    """Return about how long the job takes once all machines are there, and have the base model."""
    training, stages = spec.training, spec.parallelism.stages
    step_bits = stages * workload.update_bits(training.bits)
    step_bits += 2 * (stages - 1) * workload.boundary_bits(training.batch_size)
    receiving = training.steps * step_bits / downlink(workload.machines.verifier)
    # The last round's audit, the last checkpoint and its held-out loss come after the last step.
    ending = stages * workload.audit_seconds(training.batch_size) + workload.checkpoint_seconds()
    return max(working_seconds(workload, spec), receiving) + ending + _evaluation_seconds(workload, spec)


def local_run_seconds(workload: Workload, spec: JobSpec) -> float:
    """Return how long one process takes for the steps of all stages, and for the held-out losses."""
    training = spec.training
    step_seconds = workload.audit_seconds(training.batch_size) + workload.optimizer_seconds()
    return spec.parallelism.stages * training.steps * step_seconds + _total_evaluation_seconds(workload, spec)


def computing_share(workload: Workload, spec: JobSpec) -> float:
    """Return the share of the training time in which a worker computes gradients, from 0 to 1.

    The rest goes to the optimizer, the disk, the link, the pipeline's bubble, and to waiting for the verifiers.
    """
    computing = spec.training.steps / spec.parallelism.replicas * workload.compute_seconds(spec.training.batch_size)
    return computing / training_seconds(workload, spec)
