"""The inputs of a step, and the shuffled order of batches that all replicas share.

The replicas take turns in one order, which follows from the run's seed, so any machine can load the batch of any
step. In shapes, B is the microbatch size, T the sequence length, and D the hidden size.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache

import blake3
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import IGNORED, Sequences


@dataclass(frozen=True)
class Microbatch:
    """The inputs of one forward and backward pass of a pipeline stage.

    `activation` and `output_gradient` are encoded in a step's batch, and decoded to fp32 before a `Stage` gets them.

    Attributes:
        tokens: int64, shape [B, T], where a negative id starts a packed document (see `corpus.sequences`).
        targets: int64, shape [B, T]. Positions without a loss hold `IGNORED`.
        activation: Shape [B, T, D], from the previous stage. The first stage has none.
        output_gradient: Shape [B, T, D], from the next stage. The last stage has none. If another stage lacks
            it, that stage runs only its forward pass.
    """

    tokens: Tensor
    targets: Tensor
    activation: Tensor | None = None
    output_gradient: Tensor | None = None


@dataclass(frozen=True)
class LocalSteps:
    """The rows of the n steps in one update.

    Attributes:
        tokens, targets: int32, shape [n * batch_size, T], as in `corpus.sequences.Sequences`.
        position: The steps of all replicas before this round, from which the learning rate schedule goes on.
        num_steps: n.
    """

    tokens: Tensor
    targets: Tensor
    position: int
    num_steps: int

    def batches(self, config: TrainingConfig) -> Iterator[Batch]:
        """Yield the batch of each step."""
        sequences = Sequences(self.tokens, self.targets)
        for start in range(0, len(sequences), config.batch_size):
            rows = list(range(start, start + config.batch_size))
            yield make_batch(sequences, rows, config.microbatch_size)

    def take_steps(self, num_steps: int) -> LocalSteps:
        """Return the rows of an update that has stopped after this many steps, from 1 to `self.num_steps`."""
        num_rows = len(self.tokens) // self.num_steps * num_steps
        return LocalSteps(self.tokens[:num_rows], self.targets[:num_rows], self.position, num_steps)

    def read_row(self, index: int) -> tuple[Tensor, Tensor]:
        """Return the tokens and the targets of a row: int32, shape [T] each."""
        return self.tokens[index], self.targets[index]

    def learning_rates(self, config: TrainingConfig) -> list[float]:
        """Return the inner learning rate of each step."""
        return local_learning_rates(config, self.position, self.num_steps)

    def to_tensors(self) -> dict[str, Tensor]:
        """Return the rows and the position as tensors, by name."""
        return {"tokens": self.tokens, "targets": self.targets, "position": torch.tensor(self.position)}


@dataclass(frozen=True)
class Batch:
    """The microbatches of a step, or some of them. The loss is a mean over the `num_targets` of the whole step.

    Attributes:
        loss_sources: In the validation batch of a mixture, the source of each loss: int64, shape [num_targets].
    """

    microbatches: tuple[Microbatch, ...]
    num_targets: int
    loss_sources: Tensor | None = None


def local_learning_rates(config: TrainingConfig, position: int, num_steps: int) -> list[float]:
    """Return the inner learning rate of each local step in the round after `position` steps of all replicas."""
    ramp = config.ramp_steps(position)
    rates = []
    for step in range(num_steps):
        scheduled_rate = config.learning_rate_at(position + step * config.replicas)
        warmup_factor = min(1.0, (step + 1) / ramp)
        rates.append(scheduled_rate * warmup_factor)
    return rates


def order_rows(
    positions: Iterable[int], num_rows: int, seed: int, *, num_shards: int = 0, shard_rows: int = 1
) -> list[int]:
    """Return the rows of the data at these positions of a run's order. Each row comes once in each epoch.

    An epoch reads one shard after the other, and then the remaining rows. The shards and their rows are shuffled.
    """
    rows = []
    num_sharded = num_shards * shard_rows
    for position in positions:
        epoch, offset = divmod(position, num_rows)
        if offset < num_sharded:
            shard = shuffled_rows(seed, epoch, num_shards)[offset // shard_rows]
            row_in_shard = shuffled_rows(seed, epoch, shard_rows)[offset % shard_rows]
            row = shard * shard_rows + row_in_shard
        else:
            row = num_sharded + shuffled_rows(seed, epoch, num_rows - num_sharded)[offset - num_sharded]
        rows.append(int(row))
    return rows


def make_batch(sequences: Sequences, rows: list[int], microbatch_size: int) -> Batch:
    """Split these rows into microbatches. Each is cut after its last target, which removes needless padding."""
    microbatches = []
    num_targets = 0
    for start in range(0, len(rows), microbatch_size):
        tokens, targets = sequences.take(rows[start : start + microbatch_size])
        target_columns = (targets != IGNORED).nonzero()[:, 1]
        length = int(target_columns.max()) + 1
        microbatches.append(Microbatch(tokens[:, :length].contiguous(), targets[:, :length].contiguous()))
        num_targets += count_targets(targets)
    return Batch(tuple(microbatches), num_targets)


def count_targets(targets: Tensor) -> int:
    """Return how many of these targets (integers of any shape) have a loss."""
    return int((targets != IGNORED).sum())


@lru_cache(maxsize=8)
def shuffled_rows(seed: int, epoch: int, num_rows: int) -> NDArray[np.intp]:
    """Return a permutation from a BLAKE3 stream. A library's random numbers may change with its version."""
    stream = blake3.blake3(f"sentinel-market/order/v1/{seed}/{epoch}".encode()).digest(length=8 * num_rows)
    return np.argsort(np.frombuffer(stream, dtype="<u8"), kind="stable")
