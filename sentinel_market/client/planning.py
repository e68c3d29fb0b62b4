"""The arithmetic of a quote: steps, bits, rounds and audits that suit the data, the machines and their links.

All functions are pure. A value that the options give is never changed.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, fields
from typing import Final, Literal, TypeVar

from sentinel_market.client.options import Options
from sentinel_market.config.job import (
    JobSpec,
    ModelSection,
    ParallelismSection,
    RoundsSection,
    TrainingSection,
    VerificationSection,
)

MAX_ROUND_SECONDS: Final = 300
_DEFAULT_EPOCHS: Final = 3
_EXAMPLES_PER_STEP: Final = 8
_MIN_STEPS: Final = 24
"""A model learns little from fewer updates, so a small data set gets small steps."""
_MIN_STEPS_WHEN_ENLARGED: Final = 50
_MAX_BATCH_SIZE: Final = 4096
_MICROBATCH_TOKENS: Final = 1024
"""A larger microbatch needs more memory, and is hardly faster."""
_MIN_ROUNDS: Final = 10
_NUM_AUDITS: Final = 20
_OPTIMIZER_SECONDS_PER_PARAMETER: Final = 1e-8
_DOWNLINK_PER_UPLINK: Final = 5
_AUDITS_PER_RULING_PERIOD: Final = 20
"""An arbitrator computes a disputed step about six times, and must first fetch the evidence and the base."""

Bits = Literal[2, 4, 8, 32]
T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class DataShape:
    """The size of the prepared data. `usual_length` is the mean length of a sequence without its padding."""

    sequences: int
    examples: int
    usual_length: int
    held_out_sequences: int


@dataclass(frozen=True, kw_only=True)
class Machines:
    """What the quote assumes of those who compute. Speeds are in FLOPs or bits a second.

    Attributes:
        local: Whether they all run on this machine.
        ruling_period: The seconds that the arbitrators have for a case.
    """

    local: bool
    worker_flops: float
    verifier_flops: float
    uplink: float
    ruling_period: float


@dataclass(frozen=True, kw_only=True)
class Workload:
    """The model, its data and the machines: all that the cost of a step depends on, apart from the step's size."""

    model: ModelSection
    parallelism: ParallelismSection
    data: DataShape
    machines: Machines

    @property
    def sequence_flops(self) -> int:
        """The FLOPs of the forward and the backward pass of a usual sequence, in all stages together."""
        model, length = self.model, self.data.usual_length
        layer = 2 * model.layer_weights + 2 * model.dim * length
        forward = length * (model.num_layers * layer + 2 * model.dim * model.vocab_size)
        return forward * (2 if model.method == "lora" else 3)

    @property
    def num_trained(self) -> int:
        """The parameters that the largest stage trains."""
        return self.model.trained_in_stage(self.parallelism.stages)

    def compute_seconds(self, batch_size: int) -> float:
        """Return how long one stage computes a step."""
        return batch_size * self.sequence_flops / self.parallelism.stages / self.machines.worker_flops

    def audit_seconds(self, batch_size: int) -> float:
        """Return how long a verifier takes to compute one stage's step again."""
        return self.compute_seconds(batch_size) * self.machines.worker_flops / self.machines.verifier_flops

    def update_seconds(self, bits: int) -> float:
        """Return how long the upload of an update takes. Each block of 256 elements has a scale of 32 bits."""
        return self.num_trained * (bits + 32 / 256) / self.machines.uplink

    def pipeline_bits(self, batch_size: int) -> int:
        """Return the bits of activations and their gradients that the busiest stage sends in a step."""
        return min(2, self.parallelism.stages - 1) * batch_size * self.data.usual_length * self.model.dim * 32

    def step_seconds(self, batch_size: int, bits: int) -> float:
        """Return the time from one step to the next. Uploads run beside the computation."""
        computing = self.compute_seconds(batch_size) + self.num_trained * _OPTIMIZER_SECONDS_PER_PARAMETER
        sending = self.update_seconds(bits) + self.pipeline_bits(batch_size) / self.machines.uplink
        return max(computing, sending)

    def merge_seconds(self) -> float:
        """Return how long several replicas wait in each round for the merged weights and their two moments."""
        if self.parallelism.replicas == 1:
            return 0.0
        return 3 * 32 * self.num_trained / (_DOWNLINK_PER_UPLINK * self.machines.uplink)


def given_or(given: T | None, default: T) -> T:
    """Return an option's value, or the default if it has none."""
    return default if given is None else given


def max_audit_seconds(machines: Machines, options: Options) -> float:
    """Return the time that one audit may take: half a round, and a small part of the ruling period."""
    half_round = given_or(options.round_seconds, MAX_ROUND_SECONDS) / 2
    return min(half_round, machines.ruling_period / _AUDITS_PER_RULING_PERIOD)


def count_steps(data: DataShape, options: Options, batch_size: int) -> int:
    """Return the steps of the job, if each reads so many sequences."""
    return options.steps or math.ceil(data.sequences * given_or(options.epochs, _DEFAULT_EPOCHS) / batch_size)


def choose_batch_size(workload: Workload, options: Options) -> int:
    """Return the sequences of a step: about 8 examples, more if the uplink needs it, and fewer if an audit does."""
    if options.batch_size is not None:
        return options.batch_size
    data = workload.data
    sequences_read = math.ceil(data.sequences * given_or(options.epochs, _DEFAULT_EPOCHS))
    batch_size = min(round(_EXAMPLES_PER_STEP * data.sequences / data.examples), sequences_read // _MIN_STEPS)
    hides_upload = math.ceil(workload.update_seconds(options.bits or 8) / workload.compute_seconds(1))
    most_sequences = sequences_read // max(_MIN_STEPS_WHEN_ENLARGED, options.steps or 0)
    batch_size = max(batch_size, min(hides_upload, most_sequences, _MAX_BATCH_SIZE))
    if not workload.machines.local:
        batch_size = min(batch_size, int(max_audit_seconds(workload.machines, options) / workload.audit_seconds(1)))
    return max(1, batch_size)


def choose_bits(workload: Workload, batch_size: int) -> Bits:
    """Return the most bits, up to 8, with which an update is sent in about the time of a step."""
    candidates: tuple[Bits, ...] = (8, 4)
    fitting = (
        bits for bits in candidates if 0.9 * workload.update_seconds(bits) <= workload.compute_seconds(batch_size)
    )
    return next(fitting, 2)


def plan_training(workload: Workload, options: Options, *, pretrained: bool) -> TrainingSection:
    """Return the training settings. The caller makes the microbatches smaller if they do not fit the memory."""
    model = workload.model
    batch_size = choose_batch_size(workload, options)
    steps = count_steps(workload.data, options, batch_size)
    # Wider models need lower rates: 1e-3 at width 576, 1.5e-4 at 4096. Weights that are trained already need a tenth.
    usual_rate = min(0.003, 0.6 / model.dim) / (10 if pretrained and model.method == "full" else 1)
    learning_rate = options.learning_rate or float(f"{usual_rate:.2g}")

    # A forward pass costs up to half of a training pass. So a fifth of the trained sequences costs a tenth of the job.
    affordable = steps * batch_size // 5
    eval_sequences = options.eval_sequences or min(workload.data.held_out_sequences, 64, max(4, affordable // 4))
    num_evaluations = min(_MIN_ROUNDS, max(2, affordable // eval_sequences - 1))

    defaults = {
        "steps": steps,
        "batch_size": batch_size,
        "microbatch_size": min(batch_size, max(1, _MICROBATCH_TOKENS // model.seq_len)),
        "bits": choose_bits(workload, batch_size),
        "learning_rate": learning_rate,
        "min_learning_rate": float(f"{learning_rate / 10:g}"),
        "warmup_steps": min(100, steps // 10),
        "eval_steps": math.ceil(steps / num_evaluations),
        "eval_sequences": eval_sequences,
    }
    given = {field.name: getattr(options, field.name) for field in fields(TrainingSection)}
    return TrainingSection(**defaults | {name: value for name, value in given.items() if value is not None})


def plan_rounds(workload: Workload, training: TrainingSection, options: Options) -> RoundsSection:
    """Return ten rounds or more of at most five minutes. A worker may be ten times slower than assumed."""
    step_seconds = workload.step_seconds(training.batch_size, training.bits)
    seconds = given_or(options.round_seconds, MAX_ROUND_SECONDS)
    steps = min(training.steps // (_MIN_ROUNDS * workload.parallelism.replicas), int(seconds / step_seconds))
    return RoundsSection(
        steps=given_or(options.round_steps, max(1, steps)),
        seconds=seconds,
        step_seconds=given_or(options.step_seconds, min(86_400, max(30, math.ceil(10 * step_seconds)))),
        timeout_seconds=given_or(options.timeout_seconds, 2 * MAX_ROUND_SECONDS),
    )


def plan_verification(workload: Workload, steps: int, options: Options) -> VerificationSection:
    """Audit every step if a network's verifiers can keep pace, and otherwise a sample."""
    machines, parallelism = workload.machines, workload.parallelism
    keeps_pace = machines.verifier_flops >= machines.worker_flops * parallelism.stages * parallelism.replicas
    audits_all = keeps_pace and not machines.local and options.num_audits is None
    audit: Literal["all", "sample"] = options.audit or ("all" if audits_all else "sample")
    # On one machine the audits take their time from the training, so a short job gets fewer.
    usual = min(_NUM_AUDITS, max(4, steps // 5)) if machines.local else _NUM_AUDITS
    num_audits = steps if audit == "all" else min(steps, given_or(options.num_audits, usual))
    return VerificationSection(audit=audit, num_audits=num_audits)


def training_seconds(workload: Workload, spec: JobSpec) -> float:
    """Return about how long the job trains once all workers are there."""
    training = spec.training
    step_seconds = workload.step_seconds(training.batch_size, training.bits)
    return training.steps / spec.parallelism.replicas * (step_seconds + workload.merge_seconds() / spec.rounds.steps)


def speed_share(workload: Workload, spec: JobSpec) -> float:
    """Return the share of a worker's speed that the optimizer and the link leave to it."""
    computing = spec.training.steps / spec.parallelism.replicas * workload.compute_seconds(spec.training.batch_size)
    return computing / training_seconds(workload, spec)
