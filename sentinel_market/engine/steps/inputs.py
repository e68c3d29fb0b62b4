"""Derive the corpus and the batches from a `TrainSpec`.

Training and replay both call these functions, so they use the same batch for each step.
"""

from collections.abc import Iterable
from dataclasses import replace

import torch
from blake3 import blake3
from torch import Tensor

from sentinel_market.engine.config.spec import TrainSpec, shard_rows
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.corpus.shards import Fetch, make_shard_reader, open_local_shards
from sentinel_market.engine.values.batches import Batch, LocalSteps, count_targets, make_batch, order_rows
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.mapped import Blob


def read_corpus(spec: TrainSpec, data: Blob, fetch: Fetch | None = None) -> Corpus:
    """Parse the run's corpus, and validate it against the spec. A shard is checked only when it is read.

    Args:
        fetch: The source of the shards. By default it reads the shards that this machine has prepared.

    Raises:
        ConfigError: The bytes are not the data that the spec describes.
    """
    if blake3(data).hexdigest() != spec.data.digest:
        raise ConfigError(f"this is not the data {spec.data.digest[:16]} that the spec names")
    seq_len, vocab_size = spec.model.seq_len, spec.model.vocab_size
    corpus = Corpus.from_bytes(bytes(data), seq_len=seq_len, vocab_size=vocab_size, num_shards=spec.data.shards)
    if spec.training.eval_sequences and not len(corpus.validation):
        raise ConfigError("it asks for a validation loss, and its data has no validation set")
    if not corpus.shards:
        return corpus
    corpus = replace(corpus, shard_bytes=spec.data.shard_bytes)
    fetch = fetch or open_local_shards(corpus)
    read_shard = make_shard_reader(fetch, seq_len=seq_len, vocab_size=vocab_size, max_bytes=corpus.shard_bytes)
    return replace(corpus, read_shard=read_shard)


def train_batch(
    spec: TrainSpec, corpus: Corpus, replica: int, cursor: int, *, steps: int | None = None, position: int | None = None
) -> LocalSteps:
    """Return the rows of a replica's update, after it has read `cursor` batches of this run.

    Args:
        steps: Take at most this many local steps. An update never exceeds `local_steps`, or the replica's share.
        position: See `LocalSteps`. The default holds if all replicas have taken the same number of steps.

    Raises:
        ShardError: A shard with its rows is missing or malformed.
    """
    if position is None:
        position = cursor * spec.parallelism.replicas
    indices = spec.remaining_batches(replica, cursor)[: spec.training.local_steps][:steps]
    part, rows = corpus.load(_list_rows(spec, corpus, indices))
    tokens, targets = part.take(rows)
    return LocalSteps(tokens.int(), targets.int(), position, len(indices))


def step_batch(spec: TrainSpec, corpus: Corpus, index: int) -> Batch:
    """Return the run's batch with this index, in the order in which one replica reads them. Raises ShardError."""
    size = spec.training.batch_size
    start = (_first_batch(spec) + index) * size
    part, rows = corpus.load(_order_rows(spec, corpus, range(start, start + size)))
    return make_batch(part, rows, spec.training.microbatch_size)


def read_replica_row(spec: TrainSpec, corpus: Corpus, replica: int, cursor: int, index: int) -> tuple[Tensor, Tensor]:
    """Return `LocalSteps.read_row` of the update at a cursor, without loading all its steps. Raises ShardError."""
    step, row = divmod(index, spec.training.batch_size)
    return train_batch(spec, corpus, replica, cursor + step, steps=1).read_row(row)


def list_shards(spec: TrainSpec, corpus: Corpus, batches: range) -> list[str]:
    """Return the shards that the batches of an update read, in the order in which they are first needed."""
    return _find_shards(corpus, _list_rows(spec, corpus, batches)) if corpus.shards else []


def list_remaining_shards(spec: TrainSpec, corpus: Corpus, cursor: int) -> list[str]:
    """Return the shards that the run needs once all replicas have read `cursor` batches, the earliest first."""
    size = spec.training.batch_size
    # `_list_rows` reorders the batches within each group, so only whole groups count as read.
    group_cursor = cursor - cursor % _count_adjacent_batches(spec)
    num_read = group_cursor * spec.parallelism.replicas
    first = _first_batch(spec)
    start = (first + num_read) * size
    stop = (first + spec.training.steps) * size
    # Two epochs' worth of positions include a whole epoch, and so every shard. A shard's positions are consecutive,
    # so looking at one position per shard, and at the last position, misses no shard.
    positions = range(start, stop)[: 2 * corpus.num_rows]
    samples = [*positions[:: shard_rows(corpus.seq_len)], *positions[-1:]]
    return _find_shards(corpus, _order_rows(spec, corpus, samples))


def validation_batch(spec: TrainSpec, corpus: Corpus, part: slice = slice(None)) -> Batch:
    """Return the sequences on which the validation loss is measured, or a part of them."""
    num_rows = min(len(corpus.validation), spec.training.eval_sequences)
    rows = list(range(num_rows)[part])
    batch = make_batch(corpus.validation, rows, spec.training.microbatch_size)
    if corpus.validation_sources is not None:
        counts = [count_targets(corpus.validation.targets[row]) for row in rows]
        sources = corpus.validation_sources[rows]
        batch = replace(batch, loss_sources=sources.repeat_interleave(torch.tensor(counts)))
    return batch


def _first_batch(spec: TrainSpec) -> int:
    """Return the number of batches that the run skips, because the runs that it continues have read them."""
    return spec.start.sequences // spec.training.batch_size


def _count_adjacent_batches(spec: TrainSpec) -> int:
    """Return how many of a replica's batches lie side by side in the data.

    On sharded data they fill whole shards, so that several replicas need not download each shard.
    """
    return shard_rows(spec.model.seq_len) if spec.data.shards else 1


def _list_rows(spec: TrainSpec, corpus: Corpus, batches: Iterable[int]) -> list[int]:
    """Return the rows of the data in these batches of the run."""
    size = spec.training.batch_size
    num_replicas = spec.parallelism.replicas
    num_adjacent = _count_adjacent_batches(spec)
    group_size = num_adjacent * num_replicas
    positions: list[int] = []
    for index in batches:
        # The batches of a group are sorted by replica. An incomplete last group keeps its order, because sorting
        # could move a batch past the end of the run.
        group, offset = divmod(index, group_size)
        if group < spec.training.steps // group_size:
            turn, replica = divmod(offset, num_replicas)
            offset = replica * num_adjacent + turn
        start = (_first_batch(spec) + group * group_size + offset) * size
        positions += range(start, start + size)
    return _order_rows(spec, corpus, positions)


def _find_shards(corpus: Corpus, rows: Iterable[int]) -> list[str]:
    indices = dict.fromkeys(row // shard_rows(corpus.seq_len) for row in rows)
    return [corpus.shards[index] for index in indices if index < len(corpus.shards)]


def _order_rows(spec: TrainSpec, corpus: Corpus, positions: Iterable[int]) -> list[int]:
    size = shard_rows(corpus.seq_len)
    return order_rows(positions, corpus.num_rows, spec.seed, num_shards=len(corpus.shards), shard_rows=size)
