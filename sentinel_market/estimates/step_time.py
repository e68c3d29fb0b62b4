"""Estimates how long a machine computes a step. All functions are pure, and need no torch.

The times follow from FLOP counts and from the speeds that the machine has measured. The figures for GPUs are
calculated, and were never measured on a GPU.
"""

import math
from dataclasses import dataclass
from typing import Final

from sentinel_market.engine.config.spec import (
    MAX_BATCH_SIZE,
    ModelSection,
    Optimizer,
    ParallelismSection,
    Precision,
    TrainingSection,
)
from sentinel_market.estimates.hardware import Hardware
from sentinel_market.estimates.sizes import forward_flops

COPY_SPEED: Final = 10**10
"""The bytes per second between the host and a GPU, in both directions together. No machine measures or lists it."""

_TABLE_COPY_BYTES: Final = 28
"""A streamed local step copies this many bytes for each weight of the embedding, while no layer computes: the embedding
and the head each come in once for the passes, and then come in and go out with two moments."""
_LAYER_LAUNCH_SECONDS: Final = 1.5e-3
"""Python is assumed to need this long to start one pass of one layer on a GPU. That limits a small model."""
_PORTABLE_LAYER_LAUNCH_SECONDS: Final = 14e-3
"""The same in the portable class, which has more kernels."""
_EXPERT_LAUNCH_SHARE: Final = 0.1
"""Each expert adds this share of a layer's launch time, because experts run one after another."""
_MAX_EXPERTS: Final = 10**6
_DECODING_FLOPS_ON_CPU: Final = 40
"""Decoding a weight of 4 bits takes as long as this many FLOPs."""
_DECODING_FLOPS_ON_GPU: Final = 1300
"""The cost of decoding in FLOPs. It moves 16 bytes, and moving a byte takes a GPU as long as about 80 bf16 FLOPs."""
_OPTIMIZER_SECONDS_PER_PARAMETER: Final = 1.5e-8
"""Quantizing, AdamW and digests, as measured on one CPU core. More cores are faster, but no machine lists them."""
_OPTIMIZER_FLOPS_PER_PARAMETER_ON_GPU: Final = 40_000
"""The optimizer on a GPU takes as long as this many bf16 FLOPs. That is calculated from its kernels."""
_INNER_SECONDS_PER_PARAMETER_ON_CPU: Final = 2e-8
_INNER_FLOPS_PER_PARAMETER_ON_GPU: Final = 26_000
"""The cost of a local step's AdamW in FLOPs. It moves about 320 bytes per parameter, at about 80 FLOPs per byte."""
_MUON_FLOPS: Final = 25
"""Muon needs 20 to 30 FLOPs, times a matrix's elements, times its shorter side. A square matrix needs the most."""
_MUON_LAUNCH_PASSES: Final = 4
"""Python is assumed to need as long to start Muon's kernels as to start this many passes."""


@dataclass(frozen=True, kw_only=True)
class Streaming:
    """The layer streaming of a stage whose layers do not fit the memory.

    Attributes:
        group: The microbatches that go through a layer together.
        loading_seconds: How long the stage reads frozen layers in a step, which is 0 if the main memory can cache them.
            For trained layers, it is the time of their copies between the host and the device.
    """

    group: int
    loading_seconds: float


@dataclass(frozen=True, kw_only=True)
class Workload:
    """The model, its data and the machine, which decide the cost of a step of any size.

    Attributes:
        mean_length: The mean number of tokens in a sequence.
        validation_length: The same for a validation sequence.
        hardware: The machine that trains a stage.
        microbatch_size: The number of sequences in one forward pass.
        max_batch_size: The most sequences in a default step.
        local_steps: The most steps in one update, or 0 in a local run without rounds.
        inner_optimizer: The optimizer of the local steps. It has no effect while `local_steps` is 0.
        activation_checkpointing: Whether a backward pass computes each layer again.
        portable: Whether the run computes in the portable class.
        streaming: None if the machine holds all layers.
        device_optimizer: See `MemoryPlan`. Only a local run has it.
        all_stages: Whether the machine computes all stages in turn. The times of a stage are then the mean over the
            stages, and not those of the largest stage.
    """

    model: ModelSection
    parallelism: ParallelismSection
    mean_length: int
    validation_length: int = 0
    hardware: Hardware
    precision: Precision
    microbatch_size: int = 1
    max_batch_size: int = MAX_BATCH_SIZE
    local_steps: int = 0
    inner_optimizer: Optimizer = "adamw"
    activation_checkpointing: bool = False
    portable: bool = False
    streaming: Streaming | None = None
    device_optimizer: bool = False
    all_stages: bool = False

    @property
    def has_local_steps(self) -> bool:
        """See `TrainingSection.has_local_steps`."""
        return self.local_steps > 0

    @property
    def optimizer(self) -> Optimizer:
        """The optimizer of each step."""
        return self.inner_optimizer if self.has_local_steps else "adamw"

    @property
    def forward_flops(self) -> int:
        """The FLOPs of the forward pass of a usual sequence, in all stages together."""
        return forward_flops(self.model, self.mean_length)

    @property
    def num_passes(self) -> int:
        """The cost of a step in forward passes. Activation checkpointing adds one."""
        # LoRA computes no gradients of the frozen weights, which halves the backward pass.
        backward = 1 if self.model.is_lora else 2
        recomputed = 1 if self.activation_checkpointing else 0
        return 1 + backward + recomputed

    @property
    def num_trained(self) -> int:
        """The parameters that the largest stage trains."""
        return self.model.trained_in_stage(self.parallelism.stages)

    def flops(self) -> int:
        """Return the machine's FLOP/s in the run's compute class and precision."""
        return self.hardware.flops(self.precision, portable=self.portable)

    def decoding_seconds(self) -> float:
        """Return the time that one pass spends dequantizing 4-bit weights. It is independent of the token count."""
        if self.model.quantization == "none":
            return 0.0
        if self.hardware.has_gpu:
            decoding = _DECODING_FLOPS_ON_GPU / self.hardware.half_flops
        else:
            decoding = _DECODING_FLOPS_ON_CPU / self.hardware.fp32_flops
        return self.model.num_layers * self.model.layer_weights * decoding

    def launch_seconds(self) -> float:
        """Return how long Python needs to start the pass of a microbatch. A GPU computes meanwhile."""
        if not self.hardware.has_gpu:
            return 0.0
        settings = self.model.settings
        stated = settings.get("num_experts") or settings.get("num_local_experts")
        # The settings come from a stranger, and may not have been validated yet.
        num_experts = stated if type(stated) is int and 0 < stated <= _MAX_EXPERTS else 0
        layer_seconds = _PORTABLE_LAYER_LAUNCH_SECONDS if self.portable else _LAYER_LAUNCH_SECONDS
        return self.model.num_layers * layer_seconds * (1 + num_experts * _EXPERT_LAUNCH_SHARE)

    def pass_seconds(self, num_sequences: int) -> float:
        """Return how long a forward pass over this many sequences takes, in all stages together."""
        num_microbatches = math.ceil(num_sequences / self.microbatch_size)
        seconds = num_sequences * self.forward_flops / self.flops()
        seconds += num_microbatches * self.decoding_seconds()
        return max(seconds, num_microbatches * self.launch_seconds())

    def compute_seconds(self, batch_size: int) -> float:
        """Return how long the largest stage computes a step."""
        share = self._stage_share(head_layers=self.model.trained_table_params / self.model.layer_active_weights)
        return self.num_passes * self.pass_seconds(batch_size) * share

    def _stage_share(self, head_layers: float = 0.0) -> float:
        """Return the largest stage's share of the layers, if the head counts as this many."""
        if self.all_stages:
            return 1 / self.parallelism.stages
        counts = self.model.layers_per_stage(self.parallelism.stages)
        return max(*counts, counts[-1] + head_layers) / (self.model.num_layers + head_layers)

    def optimizer_seconds(self) -> float:
        """Return how long it takes to clip, quantize and apply one stage's gradient."""
        if self.device_optimizer:
            return self.num_trained * _OPTIMIZER_FLOPS_PER_PARAMETER_ON_GPU / self.hardware.half_flops
        return self.num_trained * _OPTIMIZER_SECONDS_PER_PARAMETER

    def exchange_seconds(self) -> float:
        """Return how long the devices of a local run take to exchange and merge their updates of one stage."""
        devices = self.parallelism.devices
        # Each update has a byte for each weight. A merge costs about one optimizer step.
        return 0.0 if devices == 1 else devices * self.num_trained / COPY_SPEED + self.optimizer_seconds()

    def inner_seconds(self) -> float:
        """Return how long the device runs the largest stage's optimizer in each local step, or 0 without those."""
        if not self.has_local_steps:
            return 0.0
        share = self._stage_share()
        muon = share * self._orthogonalizing_seconds() if self.optimizer == "muon" else 0.0
        if not self.hardware.has_gpu:
            return muon + self.num_trained * _INNER_SECONDS_PER_PARAMETER_ON_CPU
        moving = self.num_trained * _INNER_FLOPS_PER_PARAMETER_ON_GPU / self.hardware.half_flops
        if self.streaming and not self.model.is_lora:
            moving += _TABLE_COPY_BYTES * self.model.vocab_size * self.model.dim / COPY_SPEED
        return muon + max(moving, share * self.launch_seconds())

    def _orthogonalizing_seconds(self) -> float:
        """Return the time of Muon's matrix products in one step. It is independent of the token count."""
        model = self.model
        # The adapters of a layer's experts are stacked, so their matrices are not thin.
        has_thin_matrices = model.is_lora and "experts" not in model.target_modules
        shorter_side = model.lora_rank if has_thin_matrices else model.dim
        expert_width = model.settings.get("moe_intermediate_size")
        if not model.is_lora and type(expert_width) is int and expert_width > 0:
            # Experts hold most weights, and each has its gate and up projections in one matrix.
            shorter_side = min(shorter_side, 2 * expert_width)
        flops = _MUON_FLOPS * model.num_layers * model.layer_trained * shorter_side
        return max(flops / self.flops(), _MUON_LAUNCH_PASSES * self.launch_seconds())

    def evaluation_seconds(self, training: TrainingSection, *, stage_seconds: float) -> float:
        """Return the time of one validation loss on a machine that needs `stage_seconds` for a step of one stage."""
        # A forward pass takes the same share of a step, whether the device or the disk limits the step.
        length_factor = max(1, forward_flops(self.model, self.validation_length) / self.forward_flops)
        sequence_seconds = stage_seconds / training.batch_size / self.num_passes * length_factor
        return self.parallelism.stages * training.eval_sequences * sequence_seconds


def loading_seconds(streaming: Streaming | None) -> float:
    """Return how long a step reads or copies layers, while it computes."""
    return 0.0 if streaming is None else streaming.loading_seconds


def count_evaluations(training: TrainingSection) -> int:
    """Return how often the validation loss is measured, including once before the first step."""
    return 1 + math.ceil(training.steps / training.eval_steps) if training.eval_sequences else 0
