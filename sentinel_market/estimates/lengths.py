"""Measures the lengths of the sequences that a run really computes, from which its times and prices follow."""

import math
from dataclasses import replace
from typing import Final

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from sentinel_market.engine.config.spec import DataSection, TrainSpec
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.values.batches import shuffled_rows
from sentinel_market.estimates.sizes import forward_flops
from sentinel_market.utils.errors import ConfigError

_WINDOW_STEPS: Final = 16
"""The mean length is measured over the most expensive window of this many steps.

A job can be closed at any time, so a mean over all steps could underprice the steps that really ran.
"""
_MAX_EPOCHS: Final = 3
"""The most epochs whose batches are measured. Later epochs only shuffle the same rows again."""


def measure_lengths(spec: TrainSpec, train: Tensor, validation: Tensor) -> DataSection:
    """Return the spec's data section with the lengths that its steps and its evaluations read.

    Args:
        train, validation: `Sequences.lengths` of each part of the corpus.
    """
    training = spec.training
    num_replicas = spec.parallelism.replicas
    size = training.batch_size
    num_batches = min(training.steps * num_replicas, math.ceil(_MAX_EPOCHS * len(train) / size))
    num_skipped_rows = spec.start.sequences // size * size
    first_epoch, start = divmod(num_skipped_rows, len(train))
    stop = start + num_batches * size
    epochs = range(first_epoch, first_epoch + math.ceil(stop / len(train)))
    rows = np.concatenate([shuffled_rows(spec.seed, epoch, len(train)) for epoch in epochs])[start:stop]
    # `flops[n]` is the cost of a sequence of n tokens. It rises with n, so a search maps a mean cost back to a length.
    flops = np.array([float(forward_flops(spec.model, length)) for length in range(spec.model.seq_len + 1)])

    def measure(batches: NDArray[np.int64], window: int) -> int:
        """Pad the microbatches of these lengths [n, B], and return the mean length in the costliest window.

        A window is `window` consecutive rows.
        """
        columns = np.arange(batches.shape[1])
        # Each row gets the length of the longest row in its microbatch.
        longest = np.maximum.reduceat(batches, columns[:: training.microbatch_size], axis=1)
        padded = longest[:, columns // training.microbatch_size]
        totals = np.cumsum(np.append(0.0, flops[padded]))
        window = min(window, padded.size)
        highest = (totals[window:] - totals[:-window]).max() / window
        return int(np.searchsorted(flops, highest * (1 - 1e-6)))  # The margin is for rounding errors.

    batches = train.numpy()[rows].reshape(num_batches, size)
    owners = np.arange(num_batches) % num_replicas  # See `TrainSpec.remaining_batches`.
    window_rows = _WINDOW_STEPS * size
    mean_length = max(measure(batches[owners == replica], window_rows) for replica in set(owners))
    if spec.data.shards:  # Shards are fetched only during training, so their rows count as full.
        mean_length = spec.model.seq_len
    evaluated = validation.numpy()[None, : training.eval_sequences]
    validation_length = measure(evaluated, size) if evaluated.size else 0
    return replace(spec.data, mean_length=mean_length, validation_length=validation_length)


def require_true_lengths(spec: TrainSpec, corpus: Corpus) -> None:
    """Raise ConfigError if the run reads longer sequences than its spec states."""
    measured = measure_lengths(spec, corpus.train.lengths(), corpus.validation.lengths())
    for name in ("mean_length", "validation_length"):
        stated, length = getattr(spec.data, name), getattr(measured, name)
        if 0 < stated < length:  # A stated length of 0 means full sequences.
            raise ConfigError(f"the {name} of the sequences that it reads is {length}, and it states {stated}")
