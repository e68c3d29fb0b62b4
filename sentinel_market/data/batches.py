"""The rows that a job's data gives: what a microbatch is made of, for every seat alike."""

from __future__ import annotations

from functools import lru_cache

import blake3
import numpy as np
import torch

from sentinel_market.data.corpus import Corpus
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.models.packing import IGNORED, marks_of
from sentinel_market.wire.tensors import tensor_hash

_VALIDATION_TOKENS = 192
"""Small held-out batches are filled up to so many tokens, because a CPU computes small batches inefficiently."""


class Batches:
    """Tokens and targets [B, T] of each (step, microbatch). Every sequence comes once in each pass over the data, in an
    order that depends only on the seed and the number of the pass."""

    def __init__(self, spec: JobSpec, corpus: Corpus) -> None:
        self._spec = spec
        self._corpus = corpus

    def batch(self, step: int, microbatch: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Tokens, targets."""
        training, count = self._spec.training, len(self._corpus.train)
        first = self._spec.start.sequences + (step * training.microbatches + microbatch) * training.microbatch_size
        places = (divmod(first + row, count) for row in range(training.microbatch_size))
        return self._corpus.train.take([int(_order(self._spec.seed, number, count)[at]) for number, at in places])

    def mean_targets(self, step: int) -> float:
        """How many positions of a microbatch have a target, on average over this step."""
        count = self._spec.training.microbatches
        return sum(int((self.batch(step, one)[1] != IGNORED).sum()) for one in range(count)) / count

    def validation(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """The held-out sequences that the loss is measured on, in batches."""
        training, held_out = self._spec.training, self._corpus.validation
        rows = _order(0, 0, len(held_out))[: training.validation_sequences]
        size = max(training.microbatch_size, _VALIDATION_TOKENS // self._spec.model.seq_len)
        return [held_out.take(part.tolist()) for part in rows.split(size)]  # type: ignore[no-untyped-call]

    def hashes(self, step: int, *microbatches: int) -> frozenset[bytes]:
        """Of all that these microbatches take from the data: tokens, targets, and the marks of ``models.packing``."""
        batches = [self.batch(step, one) for one in set(microbatches)]
        return frozenset(tensor_hash(one) for tokens, targets in batches for one in (tokens, targets, marks_of(tokens)))


@lru_cache(maxsize=4)
def _order(seed: int, number: int, count: int) -> torch.Tensor:
    """A permutation [count], from a BLAKE3 stream: no library's random numbers are the same on every machine."""
    stream = blake3.blake3(f"sentinel-market/order/v1/{seed}/{number}".encode()).digest(length=8 * count)
    return torch.from_numpy(np.argsort(np.frombuffer(stream, dtype="<u8"), kind="stable"))
