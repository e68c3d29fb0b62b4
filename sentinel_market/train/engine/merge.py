"""The merge of a swarm's updates, and the optimizer step that everybody takes with the result.

With one local step, an update is a clipped gradient and the optimizer is AdamW: synchronous data parallelism. With
more, it is a change of the weights and the optimizer is Nesterov momentum, as in DiLoCo (Douillard et al.,
https://arxiv.org/abs/2311.08105). Every function gives the same bits on every machine. N is the size of a stage.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Final

import torch
from torch import Tensor

from sentinel_market.train.compute.chunks import HOST_VECTOR_CHUNK
from sentinel_market.train.compute.products import split
from sentinel_market.train.engine.arrays import map_chunks
from sentinel_market.train.engine.batches import Batch
from sentinel_market.train.engine.checkpoint import Checkpoint, apply_gradient
from sentinel_market.train.engine.codecs.gradients import QuantizedGradient, quantize_gradient
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.stage import StageLayout
from sentinel_market.train.engine.tensors import NonFiniteError, is_finite

OUTER_MOMENTUM: Final = 0.6
"""The Nesterov momentum of the outer optimizer, whose learning rate is 1.

With an inner optimizer that restarts each round, this learns better than DiLoCo's learning rate 0.7 and momentum 0.9.
"""


@dataclass(frozen=True)
class Contribution:
    """One replica's part in the merge of a stage.

    Attributes:
        load: Returns the replica's update. The merge holds one update at a time.
        weight: Its weight in the mean: the targets of a gradient, or the local steps of a change of weights.
        norm: The L2 norm of a change of weights. Gradients are clipped already, so they all count as 0.
        limit: The bound on each element of a change of weights.
        read_row: For a change of weights, a function like `LocalSteps.read_row` of its batch.
    """

    load: Callable[[], QuantizedGradient]
    weight: int = 1
    norm: float = 0.0
    limit: float = math.inf
    read_row: Callable[[int], tuple[Tensor, Tensor]] | None = None

    @classmethod
    def for_batch(cls, batch: Batch, update: QuantizedGradient | None, config: TrainingConfig) -> Contribution:
        """Return the contribution of a batch's complete update. Its two functions keep both in memory.

        A gradient is weighted by its number of targets, so the mean is the gradient of the combined batch.
        """
        assert update is not None
        steps = batch.local_steps
        if steps is None:
            return cls(lambda: update, max(1, batch.num_targets))
        # An AdamW step moves a weight by about the learning rate at most. A Muon step rarely moves one further.
        limit = math.fsum(steps.learning_rates(config))
        return cls(lambda: update, steps.num_steps, update.norm, limit=limit, read_row=steps.read_row)

    def add_to(self, total: Tensor, factor: float) -> None:
        """Clamp the update to its limit, multiply it by `factor`, and add it to `total`: fp32, shape [N]."""
        update = self.load()

        def add_chunk(part: slice) -> None:
            values = update.dequantize(part).numpy()
            if math.isfinite(self.limit):
                values.clip(-self.limit, self.limit, out=values)
            values *= factor
            total.numpy()[part] += values

        map_chunks(add_chunk, len(total))


def compute_factors(contributions: Sequence[Contribution]) -> list[float]:
    """Return each update's share of the weights, reduced if its norm exceeds the weighted upper median of the norms."""
    by_norm = sorted(contributions, key=lambda contribution: contribution.norm)
    cumulative_weights = list(accumulate(contribution.weight for contribution in by_norm))
    total_weight = cumulative_weights[-1]
    bound = by_norm[bisect_right(cumulative_weights, total_weight // 2)].norm
    factors = []
    for contribution in contributions:
        scale = bound / contribution.norm if contribution.norm > bound else 1.0
        factors.append(scale * contribution.weight / total_weight)
    return factors


def merge_updates(contributions: Sequence[Contribution], config: TrainingConfig, size: int) -> QuantizedGradient:
    """Return the mean of updates of `size` elements, in `config.merged_bits`. Pass them in the order of the replicas.

    Raises:
        NonFiniteError: The sum overflows.
    """
    mean = torch.zeros(size)
    for contribution, factor in zip(contributions, compute_factors(contributions), strict=True):
        contribution.add_to(mean, factor)
    return quantize_gradient(mean, config.merged_bits)


def apply_merged(
    model: StageLayout,
    checkpoint: Checkpoint,
    merged: QuantizedGradient,
    *,
    config: TrainingConfig,
    steps: range,
    in_place: bool = False,
) -> Checkpoint:
    """Return the state after a round. Without a swarm, `merged` is the gradient of a single step.

    Args:
        steps: The steps that the round covers, counted over all replicas.
        in_place: Whether the result overwrites the tensors of `checkpoint`, which must not be used again.

    Raises:
        NonFiniteError: The state overflows.
    """
    if config.local_steps == 1:
        return apply_gradient(model, checkpoint, merged, config=config, position=steps.start, in_place=in_place)
    weights, velocity = checkpoint.weights, checkpoint.first_moment
    if not in_place:
        weights, velocity = weights.clone(), velocity.clone()
    for chunk in split(len(weights), HOST_VECTOR_CHUNK):
        change = merged.dequantize(chunk)
        velocity[chunk].mul_(OUTER_MOMENTUM).add_(change)
        weights[chunk] -= change
        # Nesterov's look-ahead only helps the next round, so the last round leaves it out.
        # A run of one round then gives the plain mean of the replicas.
        if steps.stop < config.steps:
            weights[chunk] -= velocity[chunk] * OUTER_MOMENTUM
    if not (is_finite(weights) and is_finite(velocity)):
        raise NonFiniteError("the outer optimizer step gives NaN or Inf")
    return replace(checkpoint, weights=weights, first_moment=velocity, step=checkpoint.step + 1)
