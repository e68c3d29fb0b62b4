"""Derive the training config, the corpus and the batches from a `TrainSpec`.

Training and replay both call these functions, so they use the same settings and the same batch for each step.
"""

from __future__ import annotations

from dataclasses import fields

import torch
from blake3 import blake3

from sentinel_market.train.config.objectives import OBJECTIVES
from sentinel_market.train.config.spec import TrainSpec
from sentinel_market.train.data.corpus import Corpus
from sentinel_market.train.engine.batches import Batch, LocalSteps, batch_index, batch_rows
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.objectives import TRAINING_OBJECTIVES
from sentinel_market.train.models.layout import flat_size
from sentinel_market.utils.errors import ConfigError


def training_config(spec: TrainSpec) -> TrainingConfig:
    """Return the settings of a run's steps. Positions in its schedule count from the start of this run."""
    settings = {field.name: getattr(spec.training, field.name) for field in fields(spec.training)}
    return TrainingConfig(**settings, seed=spec.seed, replicas=spec.parallelism.replicas, steps_before=spec.start.steps)


def read_corpus(spec: TrainSpec, data: bytes) -> Corpus:
    """Parse the run's corpus, and validate it against the spec.

    Raises:
        ConfigError: The bytes are not the data that the spec describes.
    """
    if blake3(data).hexdigest() != spec.data.digest:
        raise ConfigError(f"this is not the data {spec.data.digest[:16]} that the spec names")
    corpus = Corpus.from_bytes(data, seq_len=spec.model.seq_len, vocab_size=spec.model.vocab_size)
    if problem := TRAINING_OBJECTIVES[spec.training.objective].find_data_problem(corpus, spec):
        raise ConfigError(f"the run's data {problem}; prepare it again")
    if spec.training.eval_sequences and not len(corpus.validation):
        raise ConfigError("it asks for a held-out loss, and its data has no held-out part")
    return corpus


def require_valid_reference(spec: TrainSpec, corpus: Corpus) -> None:
    """Raise ConfigError if the data has a reference adapter that does not fit the spec. This builds the meta model."""
    if (weights := corpus.reference_adapter) is None:
        return
    if not OBJECTIVES[spec.training.objective].uses_reference_model:
        raise ConfigError(f"its data has a reference adapter, and the objective {spec.training.objective} uses none")
    size = flat_size(spec.model, 0, 1)
    if weights.dtype != torch.float32 or weights.shape != (size,) or not weights.isfinite().all():
        raise ConfigError(f"its reference adapter is not {size} finite numbers in fp32")


def train_batch(spec: TrainSpec, corpus: Corpus, replica: int, cursor: int, *, max_steps: int | None = None) -> Batch:
    """Return the batch of a replica's update, after it has read `cursor` batches of this run.

    Args:
        max_steps: Take only this many of an update's local steps.
    """
    # A run that continues earlier ones skips the batches that they have read.
    first_index = spec.start.sequences // spec.training.batch_size
    config = training_config(spec)
    index = first_index + batch_index(cursor, replica, config.replicas, config.local_steps)
    if config.local_steps > 1:
        indices = range(index, index + config.local_steps)[:max_steps]
        tokens, targets = corpus.train.take(
            [row for at in indices for row in batch_rows(len(corpus.train), at, config)]
        )
        steps = LocalSteps(tokens.int(), targets.int(), position=cursor * config.replicas)
        return Batch((), 0, reference_adapter=corpus.reference_adapter, local_steps=steps)
    rows = batch_rows(len(corpus.train), index, config)
    return TRAINING_OBJECTIVES[config.objective].make_batch(corpus, corpus.train, rows, index=index, config=config)


def held_out_batch(spec: TrainSpec, corpus: Corpus, part: slice = slice(None)) -> Batch:
    """Return the sequences on which the held-out loss is measured, or a part of them."""
    rows = list(range(min(len(corpus.validation), spec.training.eval_sequences))[part])
    config = training_config(spec)
    return TRAINING_OBJECTIVES[config.objective].make_batch(corpus, corpus.validation, rows, index=0, config=config)
