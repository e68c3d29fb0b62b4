"""A round in one process. It gives the same bits as a network on which the same replicas deliver."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import Sequences
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.merge import Contribution, merge_round
from sentinel_market.engine.steps.payloads import save_boundary
from sentinel_market.engine.steps.round import StepCallback, Update, compute_pipeline_updates, join_stage_updates
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient
from sentinel_market.protocol.messages import BoundaryDigests, LocalStepMessage, UpdateMessage
from sentinel_market.protocol.relay import join_digests
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.verification.claims import StepClaim, digest_claim, digest_start
from sentinel_market.verification.replay import ReplicaClaim

_CLASS_ID: Final = "0" * 64


@dataclass(frozen=True)
class TrainedRound:
    """The result of a round.

    Attributes:
        checkpoints: The state of each stage.
        merged: The merged update of each stage.
        updates: For each replica, the result of `join_stage_updates`.
        left_out: See `Merge.left_out`.
    """

    checkpoints: Sequence[Checkpoint]
    merged: Sequence[QuantizedGradient]
    updates: Sequence[Update]
    left_out: Sequence[int]


def train_round(
    stages: Sequence[Stage],
    checkpoints: Sequence[Checkpoint],
    batches: Iterable[LocalSteps],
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
        joined.append(join_stage_updates(updates))

    steps = range(position, position + sum(update.num_steps for update in joined))
    merge = merge_round(
        stages, checkpoints, contributions, config=config, steps=steps, common_rows=common_rows, start_rows=start_rows
    )
    return TrainedRound(merge.states, merge.updates, joined, left_out=merge.left_out)


def claim_round(
    stages: Sequence[Stage],
    weights: Sequence[Tensor],
    batch: LocalSteps,
    *,
    config: TrainingConfig,
    loaded: Sequence[Tensor] | None = None,
    publish: Callable[[int, Update], Update] = lambda _, update: update,
) -> tuple[ReplicaClaim, list[Update]]:
    """Compute one replica's round. Return the digests that its workers would sign, and each stage's update.

    The messages have only the fields that `replay_replica` reads.

    Args:
        loaded: The weights with which the stages compute, if those are not the signed `weights`.
        publish: Returns the update that a stage signs in place of its own.
    """
    digests: dict[tuple[int, Direction], list[str]] = defaultdict(list)

    def note(direction: Direction, stage: int, codes: Sequence[Tensor]) -> None:
        digests[stage, direction].append(join_digests(digest_blob(save_boundary(direction, own)) for own in codes))

    def pair(step: int, *, forward: int, backward: int) -> BoundaryDigests:
        senders: dict[Direction, int] = {"forward": forward, "backward": backward}
        found = {name: digests[sender, name][step] for name, sender in senders.items() if (sender, name) in digests}
        return BoundaryDigests.model_validate(found)

    computed = compute_pipeline_updates(stages, loaded or weights, batch, config=config, on_boundary=note)
    updates = [publish(stage, update) for stage, update in enumerate(computed)]
    steps, signed = {}, {}
    for stage, (model, own, update) in enumerate(zip(stages, weights, updates, strict=True)):
        claim = digest_claim(model, StepClaim(own, batch, update), config, class_id=_CLASS_ID)
        signed[stage] = _construct(UpdateMessage, claim=claim)
        if len(stages) > 1:
            start = digest_start(model, own, batch, config, class_id=_CLASS_ID)
            steps[stage] = [
                _construct(
                    LocalStepMessage,
                    previous=start,
                    sent=pair(step, forward=stage, backward=stage),
                    received=pair(step, forward=stage - 1, backward=stage + 1),
                )
                for step in range(batch.num_steps)
            ]
    replica = ReplicaClaim(
        class_id=_CLASS_ID, weights=weights, batch=batch, num_steps=batch.num_steps, steps=steps, updates=signed
    )
    return replica, updates


def _construct[M: (LocalStepMessage, UpdateMessage)](kind: type[M], **fields: Any) -> M:
    return kind.model_construct(**fields)
