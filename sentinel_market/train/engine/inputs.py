"""Derive the training config, the corpus and the batches from a `TrainSpec`.

Training and replay both call these functions, so they use the same settings and the same batch for each step.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import fields, replace

import torch
from blake3 import blake3

from sentinel_market.train.config.objectives import OBJECTIVES
from sentinel_market.train.config.spec import TrainSpec, shard_rows
from sentinel_market.train.data.corpus import Corpus
from sentinel_market.train.data.shards import Fetch, make_shard_reader, open_local_shards
from sentinel_market.train.engine.batches import Batch, LocalSteps, batch_index, order_rows
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.objectives import TRAINING_OBJECTIVES
from sentinel_market.train.models.layout import flat_size
from sentinel_market.utils.errors import ConfigError


def training_config(spec: TrainSpec) -> TrainingConfig:
    """Return the settings of a run's steps. Positions in its schedule count from the start of this run."""
    settings = {field.name: getattr(spec.training, field.name) for field in fields(spec.training)}
    return TrainingConfig(**settings, seed=spec.seed, replicas=spec.parallelism.replicas, steps_before=spec.start.steps)


def read_corpus(spec: TrainSpec, data: bytes, fetch: Fetch | None = None) -> Corpus:
    """Parse the run's corpus, and validate it against the spec. A shard is checked only when it is read.

    Args:
        fetch: The source of the shards. By default it reads the shards that this machine has prepared.

    Raises:
        ConfigError: The bytes are not the data that the spec describes.
    """
    if blake3(data).hexdigest() != spec.data.digest:
        raise ConfigError(f"this is not the data {spec.data.digest[:16]} that the spec names")
    seq_len, vocab_size = spec.model.seq_len, spec.model.vocab_size
    corpus = Corpus.from_bytes(data, seq_len=seq_len, vocab_size=vocab_size, num_shards=spec.data.shards)
    problem = TRAINING_OBJECTIVES[spec.training.objective].find_data_problem(corpus, spec)
    if problem:
        raise ConfigError(f"the run's data {problem}; prepare it again")
    if spec.training.eval_sequences and not len(corpus.validation):
        raise ConfigError("it asks for a held-out loss, and its data has no held-out part")
    if not corpus.shards:
        return corpus
    read_shard = make_shard_reader(fetch or open_local_shards(corpus), seq_len=seq_len, vocab_size=vocab_size)
    return replace(corpus, read_shard=read_shard)


def require_valid_reference(spec: TrainSpec, corpus: Corpus) -> None:
    """Raise ConfigError if the data has a reference adapter that does not fit the spec. This builds the meta model."""
    weights = corpus.reference_adapter
    if weights is None:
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

    Raises:
        ShardError: A shard with its rows is missing or malformed.
    """
    config, size = training_config(spec), spec.training.rows_per_step
    index = _first_batch(spec) + batch_index(cursor, replica, config.replicas, config.local_steps)
    indices = range(index, index + config.local_steps)[:max_steps]
    part, rows = corpus.load(_order_rows(spec, corpus, range(indices.start * size, indices.stop * size)))
    if config.local_steps > 1:
        tokens, targets = part.take(rows)
        steps = LocalSteps(tokens.int(), targets.int(), position=cursor * config.replicas)
        return Batch((), 0, reference_adapter=corpus.reference_adapter, local_steps=steps)
    return TRAINING_OBJECTIVES[config.objective].make_batch(corpus, part, rows, index=index, config=config)


def list_shards(spec: TrainSpec, corpus: Corpus, batches: range) -> list[str]:
    """Return the shards that these batches of the run read, in the order in which they are first needed."""
    if not corpus.shards:
        return []
    size = shard_rows(corpus.seq_len)
    start = (_first_batch(spec) + batches.start) * spec.training.rows_per_step
    # Two epochs' worth of positions include a whole epoch, and so every shard. A shard's positions are consecutive,
    # so looking at one position in `size`, and at the last position, misses no shard.
    positions = range(start, start + min(len(batches) * spec.training.rows_per_step, 2 * corpus.num_rows))
    indices = (row // size for row in _order_rows(spec, corpus, [*positions[::size], *positions[-1:]]))
    return list(dict.fromkeys(corpus.shards[index] for index in indices if index < len(corpus.shards)))


def held_out_batch(spec: TrainSpec, corpus: Corpus, part: slice = slice(None)) -> Batch:
    """Return the sequences on which the held-out loss is measured, or a part of them."""
    rows = list(range(min(len(corpus.validation), spec.training.eval_sequences))[part])
    config = training_config(spec)
    return TRAINING_OBJECTIVES[config.objective].make_batch(corpus, corpus.validation, rows, index=0, config=config)


def _first_batch(spec: TrainSpec) -> int:
    """Return the number of batches that the run skips, because the runs that it continues have read them."""
    return spec.start.sequences // spec.training.batch_size


def _order_rows(spec: TrainSpec, corpus: Corpus, positions: Iterable[int]) -> list[int]:
    size = shard_rows(corpus.seq_len)
    return order_rows(positions, corpus.num_rows, spec.seed, num_shards=len(corpus.shards), shard_rows=size)
