"""The merge of a swarm's updates, and the optimizer step that everybody takes with the result.

With one local step, an update is a clipped gradient and the optimizer is AdamW: synchronous data parallelism. With
more, it is a change of the weights and the optimizer is Nesterov momentum, as in DiLoCo (Douillard et al.,
https://arxiv.org/abs/2311.08105). Every function gives the same bits on every machine. N is the size of a stage.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import median_high
from typing import Final

from torch import Tensor

from sentinel_market.train.engine.batches import Batch
from sentinel_market.train.engine.checkpoint import Checkpoint, apply_gradient
from sentinel_market.train.engine.codecs.gradients import QuantizedGradient, quantize_gradient
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.gradient import gradient_norm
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
        load: Returns the replica's update. The merge holds one update at a time, so it may call this twice.
        weight: Its weight in the mean.
        limit: The bound on each element of a change of weights. A gradient has none.
    """

    load: Callable[[], QuantizedGradient]
    weight: int = 1
    limit: float | None = None

    @classmethod
    def for_batch(cls, batch: Batch, load: Callable[[], QuantizedGradient], config: TrainingConfig) -> Contribution:
        """Return the contribution of a batch's update. Its weight and its limit follow from the batch alone.

        A gradient is weighted by its number of targets, so the mean is the gradient of the combined batch.
        """
        steps = batch.local_steps
        if steps is not None:
            # An AdamW step moves a weight by about the learning rate at most.
            return cls(load, limit=math.fsum(steps.learning_rates(config)))
        return cls(load, weight=max(1, batch.num_targets))

    def read(self) -> Tensor:
        """Return the update within its limit, as a new tensor: fp32, shape [N]."""
        values = self.load().dequantize()
        return values.clone() if self.limit is None else values.clamp(-self.limit, self.limit)


def merge_updates(contributions: Sequence[Contribution], config: TrainingConfig) -> QuantizedGradient:
    """Return the mean of a stage's updates, in `config.merged_bits`. Pass them in the order of the replicas.

    A change of weights is first clamped element by element, and then scaled down to the upper median of the norms.
    That bounds the harm of a false update. Gradients are clipped already.

    Raises:
        NonFiniteError: The sum overflows.
    """
    total_weight = sum(contribution.weight for contribution in contributions)
    factors = [contribution.weight / total_weight for contribution in contributions]
    if config.local_steps > 1:
        norms = [gradient_norm(contribution.read()) for contribution in contributions]
        bound = median_high(norms)
        factors = [
            factor * bound / norm if norm > bound else factor for factor, norm in zip(factors, norms, strict=True)
        ]
    mean = contributions[0].read().mul_(factors[0])
    for contribution, factor in zip(contributions[1:], factors[1:], strict=True):
        mean += contribution.read().mul_(factor)
    return quantize_gradient(mean, config.merged_bits)


def apply_merged(
    model: StageLayout, checkpoint: Checkpoint, merged: QuantizedGradient, *, config: TrainingConfig, steps: range
) -> Checkpoint:
    """Return the state after a round. Without a swarm, `merged` is the gradient of a single step.

    Args:
        steps: The steps that the round covers, counted over all replicas.

    Raises:
        NonFiniteError: The state overflows.
    """
    if config.local_steps == 1:
        return apply_gradient(model, checkpoint, merged, config=config, position=steps.start)
    change = merged.dequantize()
    velocity = (checkpoint.first_moment * OUTER_MOMENTUM).add_(change)
    weights = checkpoint.weights - change
    # Nesterov's look-ahead only helps the next round, so the last round leaves it out.
    # A run of one round then gives the plain mean of the replicas.
    if steps.stop < config.steps:
        weights -= velocity * OUTER_MOMENTUM
    if not (is_finite(weights) and is_finite(velocity)):
        raise NonFiniteError("the outer optimizer step gives NaN or Inf")
    return replace(checkpoint, weights=weights, first_moment=velocity, step=checkpoint.step + 1)
