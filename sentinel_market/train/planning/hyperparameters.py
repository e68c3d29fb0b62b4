"""Chooses the batch size, the learning rate and the evaluations that suit the data and the machine.

All functions are pure, and keep each value that the options give. Only the steps are rounded up to whole updates.
"""

import math
from dataclasses import fields, replace
from typing import Final

from sentinel_market.engine.config.spec import (
    MAX_BATCH_SIZE,
    MAX_UPDATE_TOKENS,
    Hyperparameters,
    ModelSection,
    Optimizer,
    TrainingSection,
)
from sentinel_market.estimates.step_time import Workload, loading_seconds
from sentinel_market.train.options import TrainOptions, given_or
from sentinel_market.train.planning.plan import DataShape
from sentinel_market.utils.errors import ConfigError

_EXAMPLES_PER_STEP: Final = 8
"""The default batch, in examples."""
_MIN_STEPS: Final = 24
"""The fewest steps to aim for. A model learns little from fewer, so a small dataset gets small batches."""
_MIN_STEPS_WHEN_ENLARGED: Final = 50
"""A batch that grows to fill a pipeline leaves at least this many steps."""
_MIN_STEPS_WHEN_BUSY: Final = 200
"""A batch that grows to keep a GPU busy leaves at least this many steps. In shorter runs, idling costs little."""
_MAX_REPLICA_GROWTH: Final = 8
"""The largest factor by which a replica's batch grows. The batches add up, and a huge global batch learns less."""
_MICROBATCH_TOKENS: Final = 1024
"""The default tokens of a microbatch. On a CPU a larger microbatch needs more memory, and is hardly faster."""
_PORTABLE_MICROBATCH_TOKENS: Final = 2048
"""The fewest tokens of a portable microbatch. With fewer, a GPU runs the kernels faster than Python launches them."""
OVERHEAD_SHARE: Final = 0.1
"""Dequantizing, the optimizer, and a pipeline's bubble and link may each add this much to a step."""
_LOCAL_STEPS: Final = (100, 50, 25, 10, 5)
"""The default steps in a round of a local run. They divide the usual intervals of checkpoints and evaluations."""
_MIN_ROUNDS: Final = 6
"""The fewest rounds of a single replica, which can evaluate and save only between them."""
MIN_MERGED_ROUNDS: Final = 20
"""The fewest rounds that default local steps leave several replicas, because they synchronize only once per round."""
_MAX_EVALUATIONS: Final = 10
_MIN_EVAL_SEQUENCES: Final = 4
_MAX_EVAL_SEQUENCES: Final = 64
_MIN_EVAL_TOKENS: Final = 16_384
"""Even a short run may evaluate this many tokens. A round's loss check reads up to as many, so a verifier can too."""


def choose_microbatch_size(workload: Workload) -> int:
    """Return the sequences of a forward pass. A GPU gets just enough to amortize kernel launches and dequantizing."""
    if not workload.hardware.has_gpu:
        return max(1, _MICROBATCH_TOKENS // workload.model.seq_len)
    seconds = max(workload.launch_seconds(), workload.decoding_seconds() / OVERHEAD_SHARE)
    size = math.ceil(seconds * workload.flops() / workload.forward_flops)
    if workload.portable:
        size = max(size, math.ceil(_PORTABLE_MICROBATCH_TOKENS / workload.mean_length))
    return min(MAX_BATCH_SIZE, size)


def choose_batch_size(workload: Workload, data: DataShape, options: TrainOptions) -> int:
    """Return a device's sequences in a step: about 8 examples by default, or more for a GPU or a pipeline.

    Raises:
        ConfigError: The examples of `options.batch_size` fill more sequences than a step may have, or cannot be divided
            among the devices.
    """
    devices = workload.parallelism.devices
    if options.batch_size is not None:
        given = data.sequences_for(_divide_batch(options.batch_size, workload))
        if given > MAX_BATCH_SIZE:
            most = data.examples_in(MAX_BATCH_SIZE)
            raise ConfigError(f"--batch-size {options.batch_size} is too large for one step; use at most {most}")
        return given
    sequences_read = math.ceil(_count_rows(data, options) / options.replicas / devices)  # By one replica or device.
    given_steps = (options.steps or 0) // options.replicas
    batch_size = min(data.sequences_for(_EXAMPLES_PER_STEP), sequences_read // _MIN_STEPS)

    sequence_seconds = workload.compute_seconds(workload.microbatch_size) / workload.microbatch_size
    if workload.hardware.has_gpu:
        # A GPU idles while the CPU runs the optimizer, while updates are exchanged, and in a small microbatch.
        waits_for_host = not workload.has_local_steps and not workload.device_optimizer
        idle_seconds = workload.optimizer_seconds() if waits_for_host else 0.0
        idle_seconds += workload.exchange_seconds() / max(1, workload.local_steps)
        busy_seconds = (idle_seconds + workload.inner_seconds()) / OVERHEAD_SHARE
        if not workload.model.is_lora:  # A step must also outlast the copies of its streamed layers.
            busy_seconds = max(busy_seconds, loading_seconds(workload.streaming))
        num_microbatches = max(1, math.ceil(busy_seconds / sequence_seconds / workload.microbatch_size))
        busy_size = num_microbatches * workload.microbatch_size
        affordable_size = sequences_read // max(_MIN_STEPS_WHEN_BUSY, given_steps)
        batch_size = max(batch_size, min(busy_size, affordable_size, MAX_BATCH_SIZE))

    # The bubble of a pipeline lasts one group of microbatches for each boundary.
    group = workload.streaming.group if workload.streaming else 1
    size_that_fills = math.ceil((workload.parallelism.stages - 1) * group * workload.microbatch_size / OVERHEAD_SHARE)
    largest_size = min(MAX_BATCH_SIZE, sequences_read // max(_MIN_STEPS_WHEN_ENLARGED, given_steps))
    batch_size = max(1, batch_size)
    if workload.parallelism.replicas > 1:
        usual_size = max(data.sequences_for(_EXAMPLES_PER_STEP), workload.microbatch_size)
        batch_size = min(batch_size, _MAX_REPLICA_GROWTH * usual_size)
    return min(max(batch_size, min(size_that_fills, largest_size)), workload.max_batch_size)


def _divide_batch(batch_size: int, workload: Workload) -> int:
    """Return each device's share of the option `batch_size`. With local steps, each device takes all of it."""
    devices = workload.parallelism.devices
    if devices == 1 or workload.has_local_steps:
        return batch_size
    if batch_size % devices:
        raise ConfigError(f"{devices} devices cannot share --batch-size {batch_size}; use a multiple of {devices}")
    return batch_size // devices


def choose_optimizer(model: ModelSection, options: TrainOptions) -> Optimizer:
    """Return the optimizer of a run that can take local steps. Without them, a run always uses AdamW.

    The default depends on neither the length nor the machines, so a short trial has the optimizer of the long run.
    """
    if options.optimizer is not None:
        return options.optimizer
    if options.replicas > 1 and not model.is_pretrained:
        return "muon"
    return "adamw"


def choose_local_steps(workload: Workload, data: DataShape, options: TrainOptions) -> int:
    """Return the default local steps of a local run: the longest suitable round, or 0 if it needs no rounds.

    Muon needs rounds. Replicas and stages have them too, so that the run trains as a job does.
    """
    parallelism = workload.parallelism
    if workload.inner_optimizer != "muon" and parallelism.replicas == parallelism.stages == 1:
        return 0
    draft = plan_training(replace(workload, local_steps=1), data, options)
    step_tokens = draft.batch_size * workload.model.seq_len
    min_rounds = MIN_MERGED_ROUNDS if options.replicas > 1 else _MIN_ROUNDS
    longest_round = min(draft.steps / options.replicas / min_rounds, MAX_UPDATE_TOKENS / step_tokens)
    for local_steps in _LOCAL_STEPS:
        if local_steps <= longest_round:
            return local_steps
    return 2


def choose_learning_rate(workload: Workload) -> float:
    """Return a peak learning rate with two significant digits."""
    rate = min(0.003, 0.6 / workload.model.dim)  # This gives 1e-3 at width 576, and 1.5e-4 at width 4096.
    if workload.model.is_pretrained and workload.model.method == "full":
        rate /= 10
    if not workload.model.is_pretrained and workload.optimizer == "muon":
        rate *= 4  # At AdamW's rate, Muon learns less than AdamW. `lab.bench.learning` measures this.
    return float(f"{rate:.2g}")


def choose_evaluation(data: DataShape, options: TrainOptions, *, trained_sequences: int) -> tuple[int, int]:
    """Return how often the validation loss is measured, and on how many sequences.

    A forward pass costs up to half of a training pass. So evaluating a fifth as many sequences as are trained adds a
    tenth to the run. A short run spends more, because the loss of a few rows says little about the whole set.
    All evaluations cover the same sequences, so that their losses can be compared.
    """
    if not data.validation_sequences:
        return 1, 0
    affordable_sequences = trained_sequences // 5  # This is for all evaluations together.
    fewest_sequences = max(_MIN_EVAL_SEQUENCES, _MIN_EVAL_TOKENS // data.mean_length)
    default_sequences = min(_MAX_EVAL_SEQUENCES, max(fewest_sequences, affordable_sequences // 4))
    eval_sequences = min(data.validation_sequences, options.eval_sequences or default_sequences)
    # One is subtracted for the evaluation before the first step, which is not counted in the result.
    num_evaluations = min(_MAX_EVALUATIONS, max(2, affordable_sequences // eval_sequences - 1))
    return num_evaluations, eval_sequences


def plan_training(
    workload: Workload, data: DataShape, options: TrainOptions, *, evaluation_speed: float = 1.0
) -> TrainingSection:
    """Return the training settings, with the workload's precision, microbatches and local steps.

    Args:
        evaluation_speed: The evaluating machine's share of the training speed, up to 1. A slower one evaluates less.
    """
    batch_size = choose_batch_size(workload, data, options)
    num_sequences = _count_rows(data, options)
    # With --tokens, the data ends at that budget, so rounding up would repeat some of it.
    rounding = math.floor if options.tokens else math.ceil
    devices = workload.parallelism.devices
    steps_per_replica = max(1, rounding(num_sequences / batch_size / options.replicas / devices))
    steps = options.steps or options.replicas * steps_per_replica
    # The warm-up is a tenth of all batches, so that D devices warm up for as long as D replicas would.
    warmup_batches = steps * devices // 10
    warmup_steps = min(100 * options.replicas, math.ceil(warmup_batches / devices))
    learning_rate = options.learning_rate or choose_learning_rate(workload)
    num_evaluations, eval_sequences = choose_evaluation(
        data, options, trained_sequences=int(evaluation_speed * steps * batch_size)
    )
    return TrainingSection(
        **{field.name: getattr(options, field.name) for field in fields(Hyperparameters)},
        steps=steps,
        local_steps=workload.local_steps,
        optimizer=options.optimizer or workload.optimizer,
        batch_size=batch_size,
        microbatch_size=options.microbatch_size or min(batch_size, workload.microbatch_size),
        bits=options.bits or 8,
        activation_bits=options.activation_bits,
        precision=workload.precision,
        learning_rate=learning_rate,
        min_learning_rate=given_or(options.min_learning_rate, float(f"{learning_rate / 10:g}")),
        warmup_steps=given_or(options.warmup_steps, warmup_steps),
        eval_steps=options.eval_steps or math.ceil(steps / num_evaluations),
        eval_sequences=eval_sequences,
    )


def _count_rows(data: DataShape, options: TrainOptions) -> float:
    """Return the rows of the data that all replicas read for the tokens or the epochs."""
    if options.tokens:
        return options.tokens / data.mean_length
    return data.sequences * (options.epochs or data.default_epochs)


def check_intervals(local_steps: int, options: TrainOptions) -> tuple[str, ...]:
    """Return a warning if a given interval of checkpoints or evaluations ends inside a round of local steps."""
    eval_steps = given_or(options.eval_steps, 0)
    if options.save_steps % local_steps == 0 and eval_steps % local_steps == 0:
        return ()
    return (f"Checkpoints and evaluations wait for the end of a round of {local_steps} steps; see --local-steps.",)


def check_precision(workload: Workload) -> tuple[str, ...]:
    """Return a warning if a CPU is to compute in 16 bits."""
    if workload.precision == "fp32" or workload.hardware.has_gpu:
        return ()
    return (f"On most CPUs {workload.precision} is about ten times slower than --precision fp32.",)
