"""A swarm's round in one process. It gives the same bits as a network on which the same replicas deliver."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import Sequences
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.merge import Contribution, merge_round
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import StepCallback, Update, compute_pipeline_updates, join_stage_updates
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient


@dataclass(frozen=True)
class TrainedRound:
    """The result of a round.

    Attributes:
        checkpoints: The state of each stage.
        merged: The merged update of each stage.
        updates: For each replica, the result of `join_stage_updates` without its gradient.
        left_out: See `Merge.left_out`.
    """

    checkpoints: Sequence[Checkpoint]
    merged: Sequence[QuantizedGradient]
    updates: Sequence[Update]
    left_out: Sequence[int]


def train_round(
    stages: Sequence[Stage],
    checkpoints: Sequence[Checkpoint],
    batches: Iterable[Batch],
    *,
    config: TrainingConfig,
    position: int,
    common_rows: Sequences | None,
    start_rows: int = 0,
    after_local_step: StepCallback = lambda _: None,
) -> TrainedRound:
    """Compute the update of each replica in turn, merge them, and take the optimizer step.

    Args:
        batches: The batch of each replica, in their order.
        position: The steps of all replicas before this round.
        common_rows, start_rows: As in `merge_round`.

    Raises:
        NonFiniteError: Training has diverged.
    """
    weights = [checkpoint.weights for checkpoint in checkpoints]
    contributions: list[list[Contribution]] = [[] for _ in stages]
    joined = []
    for batch in batches:
        updates = compute_pipeline_updates(stages, weights, batch, config=config, after_local_step=after_local_step)
        for own, update in zip(contributions, updates, strict=True):
            own.append(Contribution.for_batch(batch, update.gradient, config))
        joined.append(replace(join_stage_updates(updates), gradient=None))

    steps = range(position, position + sum(update.num_steps for update in joined))
    merge = merge_round(
        stages, checkpoints, contributions, config=config, steps=steps, common_rows=common_rows, start_rows=start_rows
    )
    return TrainedRound(merge.states, merge.updates, joined, left_out=merge.left_out)
