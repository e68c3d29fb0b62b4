"""From a job's specification to the settings of the model: the same for workers, seats and the command line."""

from __future__ import annotations

from typing import Final

import torch

from sentinel_market.domain.assignment import keepers_of, microbatches_of
from sentinel_market.domain.cross_audit import LAG
from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.shapes import FrameShapes
from sentinel_market.errors import ConfigError
from sentinel_market.models.architecture import miniature, require_described
from sentinel_market.models.evaluate import build_stages
from sentinel_market.models.init import init_flat
from sentinel_market.models.layout import flat_size, held_parameters, stage_layers, table_names
from sentinel_market.models.optimizer import AdamWConfig
from sentinel_market.models.stage import KEPT_BYTES, layer_bytes

PROGRAM_BYTES: Final = 400 << 20
"""Python with torch and transformers."""
WORKER_COPIES: Final = 13
SEAT_COPIES: Final = 12
"""Times that a stage's trained weights are in memory at the worst moment: gradients, sums, messages on their way, a
recompute in fp64. ``sentinel-lab bench plain`` shows the quote beside what was measured."""
DISK_BYTES: Final = 64 << 20
"""Logs, records, cheques and what else is written in any job."""


def require_trainable(spec: JobSpec) -> None:
    """ConfigError unless the job's model can be built, computed and cut as the job says. It needs no weights."""
    require_described(spec.model)
    _try_a_pass(miniature(spec.model))
    embedding, head = table_names(spec.model)
    if embedding == head and spec.parallelism.stages > 1 and not spec.model.digest:
        raise ConfigError(
            "a tied embedding is frozen when it lies in two stages, so it cannot start from random weights; "
            "use one stage, or set tie_word_embeddings to false in config.json"
        )


def _try_a_pass(model: ModelSection) -> None:
    """transformers finds many false settings only when it computes. By then money would be locked."""
    try:
        (stage,) = build_stages(model, [init_flat(model, 0, 1, 0)])
        tokens = torch.arange(2)[None]
        torch.autograd.backward(stage.token_loss(tokens, tokens).sum())
        problem = "" if stage.flat_grad.isfinite().all() else "it gives NaN or Inf"
    except Exception as error:  # noqa: BLE001 (they are of many classes)
        problem = f"{error!r:.150}"
    if problem:
        raise ConfigError(f"{model.name} cannot compute with its config.json ({problem}); choose another model")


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
    record = 256 * spec.parallelism.num_slots + 8 * stages * spec.training.microbatches
    return FrameShapes(spec.training.microbatch_size, config.seq_len, config.dim, largest, spec.data.packed, record)


def mapped_bytes(spec: JobSpec, stage: int = 0, stages: int = 1) -> int:
    """Of the base in fp32, or of one stage of it. All processes of a machine share them."""
    held = held_parameters(spec.model, stage, stages) if spec.model.digest else {}
    return 4 * sum(one.numel() for name, one in held.items() if ".lora_" not in name)


def _pass_bytes(spec: JobSpec, stage: int, *, saving: bool = False) -> int:
    """What autograd keeps of one microbatch. ``saving``: under ``Stage.saving_memory``."""
    model, stages = spec.model, spec.parallelism.stages
    layers, tokens = len(stage_layers(model, stage, stages)), spec.training.microbatch_size * model.seq_len
    kept = layers * layer_bytes(model, tokens)
    if saving and kept > KEPT_BYTES:
        kept = 2 * layer_bytes(model, tokens) + 4 * layers * tokens * model.dim
    return kept + (4 * 3 * tokens * model.vocab_size if stage == stages - 1 else 0)


def _stage_bytes(spec: JobSpec) -> list[int]:
    stages = spec.parallelism.stages
    return [4 * flat_size(spec.model, stage, stages) for stage in range(stages)]


def _worker_own(spec: JobSpec, stage: int, replicas: int) -> int:
    """Before the last stage, all of a worker's microbatches may wait for their backward at once."""
    waiting = 1 if stage == spec.parallelism.stages - 1 else -(-spec.training.microbatches // replicas)
    return waiting * _pass_bytes(spec, stage) + WORKER_COPIES * _stage_bytes(spec)[stage]


def _seat_own(spec: JobSpec) -> int:
    """A recompute in fp64, weights and gradient of every stage, and both tensors of the frames of two steps."""
    model, stages, sizes = spec.model, spec.parallelism.stages, _stage_bytes(spec)
    driven = len(microbatches_of(0, spec.training.microbatches, range(spec.seats.num)))
    frames = 4 * 2 * 2 * driven * (stages - 1) * spec.training.microbatch_size * model.seq_len * model.dim
    recompute = 2 * max(_pass_bytes(spec, s, saving=True) for s in range(stages))
    return recompute + SEAT_COPIES * _updated_bytes(spec) + 2 * sum(sizes) + frames


def _updated_bytes(spec: JobSpec) -> int:
    """The most trained weights that one seat keeps, in the smallest team."""
    team, sizes = range(spec.seats.quorum), _stage_bytes(spec)
    keepers = [keepers_of(stage, team, spec.seats.num) for stage in range(len(sizes))]
    return max(sum(size for size, seats in zip(sizes, keepers, strict=True) if seat in seats) for seat in team)


def worker_bytes(spec: JobSpec) -> tuple[int, int]:
    """Bytes of memory and of disk that a worker needs at any stage, also when another replica has left."""
    stages, left = spec.parallelism.stages, max(1, spec.parallelism.replicas - 1)
    most = max(mapped_bytes(spec, stage, stages) + _worker_own(spec, stage, left) for stage in range(stages))
    return PROGRAM_BYTES + most, DISK_BYTES


def seat_bytes(spec: JobSpec) -> tuple[int, int]:
    """Bytes of memory and of disk that any verifier needs. On the disk lie the weights, sums and moments of the steps
    that may still be audited."""
    a_step = sum(_stage_bytes(spec)) + (spec.parallelism.replicas + 3) * _updated_bytes(spec)
    return PROGRAM_BYTES + mapped_bytes(spec) + _seat_own(spec), DISK_BYTES + (LAG + 2) * a_step


def local_bytes(spec: JobSpec) -> int:
    """Bytes of memory for all workers and verifiers on one machine, where they share the base and the libraries."""
    replicas = spec.parallelism.replicas
    workers = replicas * sum(_worker_own(spec, stage, replicas) for stage in range(spec.parallelism.stages))
    return PROGRAM_BYTES + mapped_bytes(spec) + workers + spec.seats.num * _seat_own(spec)
