"""Chooses the batch size, bits, learning rate and audits that suit the data, the machines and their links.

Each `plan_*` function returns one section of the job file. All are pure, and never change what the options give.
"""

from __future__ import annotations

import math
from dataclasses import fields, replace
from typing import Final

from sentinel_market.protocol.costs.workload import Workload
from sentinel_market.protocol.job import VerificationSection
from sentinel_market.submitter.quoting.request import DataShape
from sentinel_market.train.config.boundaries import ActivationBits
from sentinel_market.train.config.objectives import OBJECTIVES
from sentinel_market.train.config.options import Options, given_or
from sentinel_market.train.config.spec import GradientBits, TrainingSection
from sentinel_market.utils.errors import ConfigError

_DEFAULT_EPOCHS: Final = 3
_EXAMPLES_PER_STEP: Final = 8
_GROUPS_PER_STEP: Final = 4
_MIN_STEPS: Final = 24
"""A model learns little from fewer updates, so a small data set gets small steps."""
_MIN_STEPS_WHEN_ENLARGED: Final = 50
_MIN_STEPS_WHEN_BUSY: Final = 200
"""Over this many steps a GPU idles for a few minutes at most, which is not worth giving up updates for."""
_MAX_BATCH_SIZE: Final = 4096
_MICROBATCH_TOKENS: Final = 1024
"""On a CPU a larger microbatch needs more memory, and is hardly faster."""
_PORTABLE_MICROBATCH_TOKENS: Final = 2048
"""With fewer tokens, a GPU computes the portable kernels faster than Python launches them."""
_OVERHEAD_SHARE: Final = 0.1
"""Decoding, the optimizer, and a pipeline's bubble and link may each add this much to a step."""
_MAX_EVALUATIONS: Final = 10
_MAX_EVAL_SEQUENCES: Final = 64
_MIN_EVAL_PROMPTS: Final = 32
"""A reward is often only 0 or 1, so the mean of fewer says little."""
_NUM_AUDITS: Final = 20


def choose_microbatch_size(workload: Workload) -> int:
    """Return the sequences of a forward pass. A GPU gets just enough to outweigh Python and the decoding of weights."""
    worker = workload.machines.worker
    if not worker.has_gpu:
        return max(1, _MICROBATCH_TOKENS // workload.model.seq_len)
    seconds = max(workload.launch_seconds(worker), workload.decoding_seconds(worker) / _OVERHEAD_SHARE)
    size = math.ceil(seconds * workload.flops(worker) / workload.forward_flops)
    if workload.portable:
        size = max(size, math.ceil(_PORTABLE_MICROBATCH_TOKENS / workload.trained_length))
    return min(_MAX_BATCH_SIZE, size)


def choose_batch_size(workload: Workload, data: DataShape, options: Options) -> int:
    """Return the sequences of a step: by default about 8 examples, and more if a GPU, a link or a pipeline needs it.

    Raises:
        ConfigError: The examples of `options.batch_size` fill more sequences than a step may have.
    """
    if options.batch_size is not None:
        if (given := data.sequences_for(options.batch_size)) > _MAX_BATCH_SIZE:
            most = data.examples_in(_MAX_BATCH_SIZE)
            raise ConfigError(f"--batch-size {options.batch_size} is too large for one step; use at most {most}")
        return given
    if workload.sampling is not None:
        return _GROUPS_PER_STEP * workload.sampling.group_size
    sequences_read = math.ceil(data.sequences * given_or(options.epochs, _DEFAULT_EPOCHS))
    batch_size = min(data.sequences_for(_EXAMPLES_PER_STEP), sequences_read // _MIN_STEPS)

    sequence_seconds = workload.compute_seconds(workload.microbatch_size) / workload.microbatch_size
    if workload.machines.worker.has_gpu:
        # A GPU idles while the CPU runs the optimizer, and in a microbatch that is not full.
        busy_seconds = workload.optimizer_seconds() / _OVERHEAD_SHARE
        busy_size = workload.microbatch_size * math.ceil(busy_seconds / sequence_seconds / workload.microbatch_size)
        affordable_size = sequences_read // max(_MIN_STEPS_WHEN_BUSY, options.steps or 0)
        batch_size = max(batch_size, min(busy_size, affordable_size, _MAX_BATCH_SIZE))

    # Enlarge the step until it takes as long as the upload of its gradient.
    size_that_hides_upload = math.ceil(workload.update_seconds(options.bits or 8) / sequence_seconds)
    # The bubble of a pipeline lasts one group of microbatches for each boundary.
    group = workload.worker_streaming.group if workload.worker_streaming else 1
    size_that_fills = math.ceil((workload.parallelism.stages - 1) * group * workload.microbatch_size / _OVERHEAD_SHARE)
    largest_size = min(_MAX_BATCH_SIZE, sequences_read // max(_MIN_STEPS_WHEN_ENLARGED, options.steps or 0))
    return max(1, batch_size, min(max(size_that_hides_upload, size_that_fills), largest_size))


def choose_bits(workload: Workload, batch_size: int) -> GradientBits:
    """Return the most bits, up to 8, with which an update is sent in about the time of a step."""
    candidates: tuple[GradientBits, ...] = (8, 4)
    for bits in candidates:
        if 0.9 * workload.update_seconds(bits) <= workload.compute_seconds(batch_size):
            return bits
    return 2


def choose_activation_bits(workload: Workload, batch_size: int, bits: int) -> ActivationBits | None:
    """Return the most exact form of a pipeline's tensors with which a step is nearly as fast as with 4 bits."""
    candidates: tuple[ActivationBits | None, ...] = (None, 8)
    acceptable = (1 + _OVERHEAD_SHARE) * replace(workload, activation_bits=4).step_seconds(batch_size, bits)
    for activation_bits in candidates:
        if replace(workload, activation_bits=activation_bits).step_seconds(batch_size, bits) <= acceptable:
            return activation_bits
    return 4


def choose_learning_rate(workload: Workload, *, pretrained: bool) -> float:
    """Return a peak learning rate with two significant digits."""
    rate = min(0.003, 0.6 / workload.model.dim)  # This gives 1e-3 at width 576, and 1.5e-4 at width 4096.
    if pretrained and workload.model.method == "full":
        rate /= 10
    rate /= OBJECTIVES[workload.objective].learning_rate_divisor
    return float(f"{rate:.2g}")


def choose_evaluation(
    workload: Workload, data: DataShape, options: Options, *, trained_sequences: int
) -> tuple[int, int]:
    """Return how often the held-out loss is measured, and on how many sequences.

    A forward pass costs up to half of a training pass. So evaluating a fifth as many sequences as are trained adds a
    tenth to the job. A verifier that is slower than the workers evaluates fewer.
    """
    if not data.held_out_sequences:
        return 1, 0
    machines = workload.machines
    relative_speed = min(1, workload.flops(machines.verifier) / workload.flops(machines.worker))
    affordable_sequences = int(relative_speed * trained_sequences) // 5  # This is for all evaluations together.
    fewest = _MIN_EVAL_PROMPTS if workload.sampling else 4
    default_sequences = min(data.held_out_sequences, _MAX_EVAL_SEQUENCES, max(fewest, affordable_sequences // 4))
    eval_sequences = options.eval_sequences or default_sequences
    # One is subtracted for the evaluation before the first step, which is not counted in the result.
    num_evaluations = min(_MAX_EVALUATIONS, max(2, affordable_sequences // eval_sequences - 1))
    return num_evaluations, eval_sequences


def plan_training(workload: Workload, data: DataShape, options: Options, *, pretrained: bool) -> TrainingSection:
    """Return the training settings, with the workload's precision and microbatches."""
    batch_size = choose_batch_size(workload, data, options)
    sequences_per_epoch = data.sequences * (workload.sampling.group_size if workload.sampling else 1)
    steps = options.steps or math.ceil(sequences_per_epoch * given_or(options.epochs, _DEFAULT_EPOCHS) / batch_size)
    learning_rate = options.learning_rate or choose_learning_rate(workload, pretrained=pretrained)
    num_evaluations, eval_sequences = choose_evaluation(workload, data, options, trained_sequences=steps * batch_size)
    bits = options.bits or choose_bits(workload, batch_size)
    defaults = {
        "steps": steps,
        "batch_size": batch_size,
        "microbatch_size": min(batch_size, workload.microbatch_size),
        "sampling": workload.sampling,
        "precision": workload.precision,
        "bits": bits,
        "activation_bits": choose_activation_bits(workload, batch_size, bits),
        "learning_rate": learning_rate,
        "min_learning_rate": float(f"{learning_rate / 10:g}"),
        "warmup_steps": min(100, steps // 10),
        "eval_steps": math.ceil(steps / num_evaluations),
        "eval_sequences": eval_sequences,
    }
    options = replace(options, batch_size=None, eval_sequences=None)  # The defaults above have honoured these.
    given = {field.name: getattr(options, field.name) for field in fields(TrainingSection) if field.name != "sampling"}
    return TrainingSection(**defaults | {name: value for name, value in given.items() if value is not None})


def plan_verification(options: Options) -> VerificationSection:
    """Audit a sample by default, because with `all` each verifier repeats the whole training."""
    return VerificationSection(audit=options.audit or "sample", num_audits=given_or(options.num_audits, _NUM_AUDITS))
