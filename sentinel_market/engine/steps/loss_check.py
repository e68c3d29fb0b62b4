"""The check of the loss after local steps, with which `merge.merge_round` leaves out harmful updates.

A false pseudo-gradient can have an honest norm and still ruin the model. So the loss of a sample must not rise by
more than `LOSS_FENCE` in a round. Within a compute class, the loss has the same bits on every machine.
"""

import math
from collections.abc import Callable, Sequence
from typing import Final

import torch
from torch import Tensor

from sentinel_market.engine.config.spec import loss_check_rows
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import Sequences
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import evaluate
from sentinel_market.engine.values.batches import make_batch
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.utils.blobs import digest_blob

LOSS_FENCE: Final = 0.02
"""The rise that `make_loss_check` measures may be this many nats, before any update is left out."""

ReadRow = Callable[[int], tuple[Tensor, Tensor]]
"""Returns the tokens and the targets of an update's row: int32, shape [T] each."""


def make_loss_check(
    stages: Sequence[Stage],
    weights: Sequence[Tensor],
    updates: Sequence[tuple[int, ReadRow]],
    *,
    common_rows: Sequences,
    seed: str,
    config: TrainingConfig,
) -> Callable[[Sequence[Tensor]], float]:
    """Return a function that measures by how many nats the loss of new weights exceeds the loss of `weights`.

    Half of the rows are drawn from the round's updates. A worker that is alone in a round can fit a false update to
    those few rows. So the other half is drawn from `common_rows`, and a lower loss on the first half does not count.

    Args:
        weights: The trained weights of each stage: fp32, shape [N].
        updates: For each replica, the number of its steps, and the reader of its rows.
    """
    half = loss_check_rows(stages[0].section.seq_len) // 2
    num_rows = sum(steps for steps, _ in updates) * config.batch_size
    drawn = _draw(seed, half, num_rows)
    rows = []
    start = 0
    for steps, read_row in updates:
        stop = start + steps * config.batch_size
        rows += [read_row(row - start) for row in drawn if start <= row < stop]
        start = stop
    tokens, targets = zip(*rows, strict=True)
    own_rows = Sequences(torch.stack(tokens), torch.stack(targets))
    own_indices = list(range(len(rows)))
    common_indices = _draw(f"{seed}/common", half, len(common_rows))
    own_before = _measure_loss(stages, config, own_rows, own_indices, weights)
    common_before = _measure_loss(stages, config, common_rows, common_indices, weights)

    def measure_rise(new_weights: Sequence[Tensor]) -> float:
        own_after = _measure_loss(stages, config, own_rows, own_indices, new_weights)
        common_after = _measure_loss(stages, config, common_rows, common_indices, new_weights)
        own_rise = max(0, own_after - own_before)
        return (own_rise + common_after - common_before) / 2

    return measure_rise


def _measure_loss(
    stages: Sequence[Stage], config: TrainingConfig, sequences: Sequences, rows: list[int], weights: Sequence[Tensor]
) -> float:
    """Return the mean loss of these rows in nats. NaN becomes Inf, which exceeds every limit."""
    # A microbatch must fit in the memory that is planned for a step.
    batch = make_batch(sequences, rows, min(config.microbatch_size, config.batch_size))
    try:
        return evaluate(stages, weights, batch, config=config).loss
    except NonFiniteError:
        return math.inf


def random_integer(seed: str, index: int) -> int:
    """Return the integer of 256 bits at this index of a seed's sequence."""
    return int(digest_blob(f"{seed}/{index}".encode()), 16)


def _draw(seed: str, count: int, num_rows: int) -> list[int]:
    """Draw `count` of `num_rows` rows. A row that is drawn twice counts once."""
    return sorted({random_integer(seed, index) % num_rows for index in range(count)})
