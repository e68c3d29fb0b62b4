"""Measure and publish the held-out loss.

`verifier.loop` calls `schedule` when a round record on the chain names a new checkpoint, and `evaluate_if_due` whenever
it has no step to check. One result is enough, so the verifiers of a job take turns.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from torch import Tensor

from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.messages import (
    HeldOutLossMessage,
    to_micronats,
)
from sentinel_market.train.config.spec import PPM
from sentinel_market.train.engine.checkpoint import Checkpoint
from sentinel_market.train.engine.inputs import held_out_batch, training_config
from sentinel_market.train.engine.step import evaluate
from sentinel_market.train.engine.tensors import NonFiniteError
from verifier.checkpoints import CheckpointManager
from verifier.replica import JobContext

# Each verifier waits this long for the one before it.
_TURN_SECONDS: Final = 20.0


@dataclass(frozen=True, kw_only=True)
class _PendingEvaluation:
    """A checkpoint that waits for its evaluation.

    Attributes:
        checkpoint: Its digest.
        steps: The steps that the job had done at this checkpoint.
        weights: The trained weights of each pipeline stage.
        due_at: The start of this verifier's turn.
    """

    checkpoint: str
    steps: int
    weights: Sequence[Tensor]
    due_at: float


class HeldOutEvaluator:
    """The evaluations of one verifier in one job. A newer checkpoint replaces one that is still waiting."""

    def __init__(self, context: JobContext, checkpoints: CheckpointManager) -> None:
        self._checkpoints = checkpoints
        self._context = context
        self._clock = context.session.participant.clock
        self._spec = context.session.spec
        self._pending: _PendingEvaluation | None = None
        self._newest: str | None = None
        # The first known loss of each checkpoint with steps, and these steps negated, so that the later one wins a tie.
        self._ranks: dict[str, tuple[int, int]] = {}

    @property
    def is_idle(self) -> bool:
        """Whether no evaluation is waiting."""
        return self._pending is None

    def find_best(self, snapshot: JobSnapshot) -> str | None:
        """Return the trained checkpoint with the lowest loss so far, or None."""
        for signed in self._context.session.feed.messages(HeldOutLossMessage):
            if snapshot.is_verifier(signed.signer):
                self._rank(signed.message)
        return min(self._ranks, key=self._ranks.__getitem__, default=None)

    def list_candidates(self, snapshot: JobSnapshot) -> list[str]:
        """Return the checkpoints that may end as the best one: the best so far, and the one last scheduled."""
        return [checkpoint for checkpoint in (self.find_best(snapshot), self._newest) if checkpoint is not None]

    def schedule(self, snapshot: JobSnapshot, states: Sequence[Checkpoint], *, turn: int) -> None:
        """Schedule the newest record's checkpoint if it is the first, the last, or past a multiple of `eval_steps`.

        Args:
            states: That checkpoint, by stage.
            turn: The number of verifiers before this one.
        """
        if not self._spec.training.eval_sequences:
            return
        plan = snapshot.plan
        assert plan.checkpoint is not None
        interval = self._spec.training.eval_steps
        steps_before = plan.recorded_steps - plan.parent_steps
        crossed_interval = plan.recorded_steps // interval > steps_before // interval
        if snapshot.job.has_ended and self._is_published(plan.checkpoint, snapshot):  # The last record has no steps.
            self._context.session.outbox.add("best checkpoint", blobs=self._read_best(snapshot, plan.checkpoint))
        elif plan.recorded_steps == 0 or snapshot.job.has_ended or crossed_interval:
            self._newest = plan.checkpoint
            self._pending = _PendingEvaluation(
                checkpoint=plan.checkpoint,
                steps=plan.recorded_steps,
                weights=[state.weights for state in states],
                due_at=self._clock.now() + turn * _TURN_SECONDS,
            )

    def evaluate_if_due(self, snapshot: JobSnapshot) -> None:
        """Measure and publish the loss in this verifier's turn, unless another one has published it by then."""
        pending = self._pending
        if pending is None:
            return
        if self._is_published(pending.checkpoint, snapshot):
            self._pending = None
        elif self._clock.now() >= pending.due_at:
            self._pending = None
            with suppress(NonFiniteError):
                self._publish_loss(pending, snapshot)

    def _is_published(self, checkpoint: str, snapshot: JobSnapshot) -> bool:
        return any(
            signed.message.checkpoint == checkpoint and snapshot.is_verifier(signed.signer)
            for signed in self._context.session.feed.messages(HeldOutLossMessage)
        )

    def _rank(self, message: HeldOutLossMessage) -> None:
        if message.steps > 0:
            self._ranks.setdefault(message.checkpoint, (message.loss, -message.steps))

    def _publish_loss(self, evaluation: _PendingEvaluation, snapshot: JobSnapshot) -> None:
        session = self._context.session
        batch = held_out_batch(self._spec, self._context.corpus)
        config = training_config(self._spec)
        metrics = evaluate(self._context.stages, evaluation.weights, batch, config=config)
        message = HeldOutLossMessage(
            job=session.job_id,
            checkpoint=evaluation.checkpoint,
            steps=evaluation.steps,
            loss=to_micronats(metrics.loss),
            accuracy_ppm=None if metrics.accuracy is None else round(metrics.accuracy * PPM),
        )
        self._rank(message)
        # The submitter waits for the last loss, and then finds the best checkpoint at the coordinator.
        blobs = self._read_best(snapshot, evaluation.checkpoint) if snapshot.job.has_ended else []
        session.publish(message, label="held-out losses", blobs=blobs)

    def _read_best(self, snapshot: JobSnapshot, last: str) -> list[bytes]:
        """Return the blobs of the best checkpoint, unless it is the last one, which was uploaded before its record."""
        best = self.find_best(snapshot)
        return [] if best is None or best == last else self._checkpoints.read_blobs(best)
