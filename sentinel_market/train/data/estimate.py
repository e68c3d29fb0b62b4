"""Estimates the size of a large dataset from its first rows, so that a dry run need not read it all."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, BinaryIO, Final

import torch

from sentinel_market.engine.config.spec import MAX_SHARDS, SHARD_TOKENS, shard_rows
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.corpus.shard_codec import encode_shard
from sentinel_market.train.data.errors import NoDataError
from sentinel_market.train.data.loading.files import read_rows
from sentinel_market.train.data.loading.rows import Row
from sentinel_market.train.data.loading.sources import DataFile, DataSource
from sentinel_market.train.data.prepare import PreparedData, prepare
from sentinel_market.train.data.reading import BLOCK_TOKENS, normalize_weights
from sentinel_market.train.data.report import DataReport
from sentinel_market.train.data.settings import DataSettings, MixSettings
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.memory import add_wsl_hint, free_memory
from sentinel_market.utils.text import format_gigabytes

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

SAMPLE_CHARACTERS: Final = 1 << 23
"""The size of the sample, which the sources share equally."""
SAMPLE_TOKENS: Final = 1 << 21
"""A budget up to this size is read exactly, because that takes no longer than a sample."""
_MAX_TOKENS: Final = MAX_SHARDS * SHARD_TOKENS


def estimate_data(
    sources: Sequence[DataSource], tokenizer: PreTrainedTokenizerBase, settings: DataSettings
) -> PreparedData | None:
    """Prepare a sample of each source, and scale the result to the whole data.

    Returns:
        None if preparing the whole data takes no longer. Otherwise the corpus has the estimated size, but it consists
        of copies and placeholders, so it cannot be trained on.

    Raises:
        ConfigError: The sample cannot be used, or the data has no known end, or does not fit in memory.
    """
    weights = settings.mix.weights
    tokens = settings.mix.tokens
    is_small_budget = (tokens or math.inf) <= SAMPLE_TOKENS
    if is_small_budget and not settings.split.earlier_data:  # A later stage first skips the text of earlier stages.
        return None
    samples = []
    fractions = []
    for source in sources:
        sample, fraction = _take_sample(source, SAMPLE_CHARACTERS / len(sources))
        samples.append(sample)
        fractions.append(fraction)
    is_read_whole = min(fractions) == 1
    may_repeat_often = weights and tokens and not is_small_budget
    if is_read_whole and not may_repeat_often:
        return None
    # With a token budget, `prepare` packs full sequences. A huge budget keeps that packing, and reads the whole sample.
    sample_mix = MixSettings(tokens=_MAX_TOKENS if tokens else None)
    sample_split = replace(settings.split, earlier_data=())
    prepared = prepare(samples, tokenizer, replace(settings, mix=sample_mix, split=sample_split))
    report = prepared.report
    counts = report.sources or [(sources[0].name, report.tokens)]
    sizes = [count / fraction for (_, count), fraction in zip(counts, fractions, strict=True)]
    parts = _divide_budget(tokens or math.inf, sizes, weights)
    if sum(parts) > _MAX_TOKENS:
        raise ConfigError(f"the data has no known end within {_MAX_TOKENS:,} tokens; pass --tokens")

    scale = sum(parts) / report.tokens
    report.is_estimate = True
    report.tokens = round(sum(parts))
    report.trained_tokens = round(scale * report.trained_tokens)
    report.sequences = math.ceil(scale * report.sequences)
    report.fills_budget = report.tokens == tokens
    report.sources = []
    report.epochs = []
    for (name, _), part, size in zip(counts, parts, sizes, strict=True):
        if len(sources) > 1:
            report.sources.append((name, round(part)))
        if part > size:
            report.epochs.append((name, part / size))
    return replace(prepared, corpus=_scale_corpus(prepared.corpus, report))


def _scale_corpus(corpus: Corpus, report: DataReport) -> Corpus:
    """Grow a sample's corpus to the size in the report. Raises ConfigError if that does not fit in memory."""
    train = corpus.train
    if report.tokens > BLOCK_TOKENS:
        num_shards = math.ceil((report.sequences - len(train)) / shard_rows(corpus.seq_len))
        placeholder_digest = "0" * 64
        sampled = torch.arange(shard_rows(corpus.seq_len)) % len(train)
        shard = encode_shard(replace(train, tokens=train.tokens[sampled], targets=train.targets[sampled]))
        return replace(corpus, shards=(placeholder_digest,) * num_shards, shard_bytes=len(shard))
    size = report.sequences * (train.tokens[0].nbytes + train.targets[0].nbytes)
    if size > free_memory():
        shortage = add_wsl_hint(f"the data needs over {format_gigabytes(size)} of memory, which is not free")
        raise ConfigError(f"{shortage}; use fewer rows or tokens")
    rows = torch.arange(report.sequences) % len(train)
    train = replace(train, tokens=train.tokens[rows], targets=train.targets[rows])
    return replace(corpus, train=train)


def _divide_budget(budget: float, sizes: list[float], weights: Sequence[float]) -> list[float]:
    """Return the tokens that `mixing.interleave` would take from sources of these sizes."""
    if weights:
        shares = normalize_weights(weights, len(sizes))
        if budget == math.inf:
            # The mixture ends with the first source that ends.
            budget = min(size / share for size, share in zip(sizes, shares, strict=True))
        return [budget * share for share in shares]
    # Each source gets an equal share of what the smaller sources leave.
    ascending = sorted(sizes)
    limit = 0.0
    for num_smaller in range(len(sizes)):
        remaining_tokens = budget - sum(ascending[:num_smaller])
        remaining_sources = len(sizes) - num_smaller
        limit = max(limit, remaining_tokens / remaining_sources)
    return [min(size, limit) for size in sizes]


def _take_sample(source: DataSource, characters_left: float) -> tuple[DataSource, float]:
    """Return a source with only its first training rows, up to `characters_left`, and their fraction of all rows."""
    files = []
    read = total = 0.0
    # In a source with tables, the other files are often notes or pictures that `prepare` leaves out. So only the tables
    # count.
    tables = [file for file in source.train if not file.is_plain_file]
    for file in tables or source.train:
        size = file.path.stat().st_size if file.path else file.num_rows
        total += size
        if characters_left > 0:
            try:
                rows, fraction, characters_left = _read_start(file, characters_left, size)
                files.append(replace(file, rows=iter(rows), is_sample=characters_left <= 0))
            except NoDataError:  # `prepare` reads the file again, and reports the error.
                files.append(file)
                fraction = 1
            read += size * fraction
    sampled_fraction = read / total if read < total else 1
    return replace(source, train=files), sampled_fraction


def _read_start(file: DataFile, characters_left: float, size: float) -> tuple[list[Row], float, float]:
    """Return a file's first rows up to `characters_left`, their fraction of the file, and the new `characters_left`.

    `size` is the file's bytes, or its rows if it has no path.
    """
    opened: list[BinaryIO] = []  # This gets the open file, whose position shows the progress.
    rows: list[Row] = []
    length = fraction = 0.0
    all_rows = read_rows(file.path, file.encoding, on_open=opened.append) if file.path else file.rows
    is_parquet = file.name.endswith(".parquet")
    for row in all_rows:
        if is_parquet and not rows:
            import pyarrow.parquet

            # Parquet is not read from its first byte to its last, so its progress is measured in rows.
            size = pyarrow.parquet.read_metadata(file.path).num_rows
        progress = opened[0].tell() if opened and not is_parquet else len(rows) + 1
        position = progress / size
        # The file's position advances a chunk at a time. So stop only where it has just advanced, because `fraction`
        # then matches the rows taken so far.
        if length >= characters_left and position > fraction:
            break
        rows.append(row)
        length += len(str(row))
        fraction = position
    else:
        fraction = 1
    if length > characters_left:  # A CSV file or a JSON array is a single chunk.
        count = math.ceil(len(rows) * characters_left / length)
        fraction = fraction * count / len(rows)
        rows = rows[:count]
    return rows, fraction, characters_left - length
