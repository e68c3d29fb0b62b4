"""From a job's specification to the settings of the model: the same for workers, seats and the command line."""

from __future__ import annotations

from typing import Final

from sentinel_market.domain.assignment import microbatches_of, primary_of
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.shapes import FrameShapes
from sentinel_market.errors import ConfigError
from sentinel_market.models.architecture import require_described
from sentinel_market.models.layout import flat_size, held_parameters, stage_layers, table_names
from sentinel_market.models.optimizer import AdamWConfig

WORKER_COPIES: Final = 8
SEAT_COPIES: Final = 24
"""Times that a stage's weights are in memory at the worst moment, at its worker and at its primary: gradients, sums,
moments, steps that may be asked for, messages on their way. Measured with 42 million parameters."""
DISK_BYTES: Final = 64 << 20
"""Logs, records, receipts and what else is written in any job."""


def require_trainable(spec: JobSpec, *, has_weights: bool = False) -> None:
    """ConfigError unless the job's model can be built and cut as the job says. It needs no weights.
    ``has_weights``: there are some, though their digest is not known yet."""
    require_described(spec.model)
    embedding, head = table_names(spec.model)
    if embedding == head and spec.parallelism.stages > 1 and not (spec.model.digest or has_weights):
        raise ConfigError(
            "a tied embedding is frozen when it lies in two stages, so it cannot start from random weights; "
            "use one stage, or set tie_word_embeddings to false in config.json"
        )


def optimizer_config(spec: JobSpec) -> AdamWConfig:
    t = spec.training
    return AdamWConfig(
        learning_rate=float(t.learning_rate),
        min_learning_rate=float(t.min_learning_rate),
        warmup_steps=t.warmup_steps,
        total_steps=spec.start.steps + t.steps,
        steps_before=spec.start.steps,
        beta1=float(t.beta1),
        beta2=float(t.beta2),
        eps=float(t.eps),
        weight_decay=float(t.weight_decay),
    )


def frame_shapes(spec: JobSpec) -> FrameShapes:
    config = spec.model
    stages = spec.parallelism.stages
    largest = max(flat_size(config, stage, stages) for stage in range(stages))
    return FrameShapes(spec.training.microbatch_size, config.seq_len, config.dim, largest, spec.data.packed)


def _pass_bytes(spec: JobSpec, stage: int) -> int:
    """What one pass through a stage needs, from above: its parameters, and what autograd keeps of a microbatch."""
    model, stages = spec.model, spec.parallelism.stages
    a_token = len(stage_layers(model, stage, stages)) * (10 * model.dim + 2 * model.layer_weights // model.dim)
    if stage == stages - 1:
        a_token += 3 * model.vocab_size
    held = sum(one.numel() for one in held_parameters(model, stage, stages).values())
    return 4 * (held + a_token * spec.training.microbatch_size * model.seq_len)


def worker_bytes(spec: JobSpec) -> tuple[int, int]:
    """Bytes of memory and of disk that a worker needs at any stage."""
    stages = spec.parallelism.stages
    sizes = (_pass_bytes(spec, s) + 4 * WORKER_COPIES * flat_size(spec.model, s, stages) for s in range(stages))
    return max(sizes), DISK_BYTES


def seat_bytes(spec: JobSpec) -> tuple[int, int]:
    """Bytes of memory and of disk that any verifier seat needs: for the stages that it updates, the first weights of
    all, both boundary tensors of each frame that it drives in two steps, and on disk a stage's weights as evidence."""
    config, stages, seats = spec.model, spec.parallelism.stages, range(spec.seats.num)
    sizes = [flat_size(config, stage, stages) for stage in range(stages)]
    own = max(sum(size for stage, size in enumerate(sizes) if primary_of(stage, seats) == seat) for seat in seats)
    driven = len(microbatches_of(0, spec.training.microbatches, seats))
    frames = 2 * 2 * driven * stages * spec.training.microbatch_size * config.seq_len * config.dim
    return 4 * (SEAT_COPIES * own + sum(sizes) + frames), DISK_BYTES + 4 * max(sizes)
