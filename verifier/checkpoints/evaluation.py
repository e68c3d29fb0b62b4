"""Measure and publish the validation loss or reward, in parts of about one step's work, so that no vote waits.

`verifier.jobs.loop` calls `schedule` when a round record on the chain names a new checkpoint, and `evaluate_part`
whenever there is nothing to check or to sign. Each verifier measures every loss, and trusts no other verifier's.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import torch
from torch import Tensor

from sentinel_market.engine.config.metrics import find_best
from sentinel_market.engine.config.spec import PPM
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.inputs import validation_batch
from sentinel_market.engine.steps.step import measure_batch, summarize_measurements
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.node.estimates.workload import evaluation_part_size
from sentinel_market.node.job_process import require_working_devices
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.causes import DIVERGED_MODEL
from sentinel_market.protocol.limits import MAX_OVERDUE_SECONDS
from sentinel_market.protocol.messages import Reason, ValidationLossMessage, encode_metric, to_micronats
from sentinel_market.utils.errors import ProcessFailedError, RewardError
from sentinel_market.utils.files import write_atomically
from verifier.checkpoints.generation import schedule_generation
from verifier.checkpoints.manager import CheckpointManager
from verifier.checkpoints.rewards import RewardMeasurement
from verifier.steps.context import JobContext

_MAX_FAILURES: Final = 2
"""The verifier stops evaluating a job after this many evaluations have given NaN or Inf, or failed in its process."""


@dataclass(kw_only=True)
class _PendingEvaluation:
    """A checkpoint that waits for its evaluation.

    Attributes:
        checkpoint: The checkpoint's digest.
        steps: The steps that the job had done at this checkpoint.
        weights: The trained weights of each pipeline stage.
        measurements: The result of `measure_batch` for each part so far.
        paused_part: In GRPO, the part that waits for an answer of the submitter.
    """

    checkpoint: str
    steps: int
    weights: Sequence[Tensor]
    measurements: list[Tensor] = field(default_factory=list)
    paused_part: RewardMeasurement | None = None


class ValidationEvaluator:
    """The evaluations of one verifier in one job, oldest first.

    Attributes:
        failure: The reason to end the job, if an answer of the submitter breaks the job's limits.
    """

    def __init__(self, context: JobContext, checkpoints: CheckpointManager) -> None:
        self.failure: Reason | None = None
        self._checkpoints = checkpoints
        self._context = context
        self._session = session = context.session
        self._pending: deque[_PendingEvaluation] = deque()
        # The count is on the disk. Otherwise a worker could reset the count with a claim, which reloads an idle job.
        self._failures_file = session.participant.directory / session.job_id / "evaluations" / "failures"
        self._failures = int(self._failures_file.read_text()) if self._failures_file.exists() else 0
        self._has_uploaded_results = False
        self._overdue_seconds = 0.0  # The waits for answers beyond their stated time, since the queue was last empty.
        messages = session.feed.messages(ValidationLossMessage)
        self._measured = [signed.message for signed in messages if signed.signer == session.participant.key.address]
        self._scheduled = {message.checkpoint for message in self._measured}

    @property
    def is_idle(self) -> bool:
        """Whether no evaluation is waiting."""
        return not self._pending

    @property
    def is_behind(self) -> bool:
        """Whether more than one evaluation waits. The loop then computes a part after each step, to catch up."""
        return len(self._pending) > 1

    @property
    def awaits_answer(self) -> bool:
        """Whether the oldest evaluation waits for the submitter."""
        return any(pending.paused_part for pending in self._pending)

    @property
    def best(self) -> str | None:
        """The trained checkpoint with the lowest loss or the highest reward so far, or None."""
        best = find_best(message.to_point() for message in self._measured if message.steps)
        return None if best is None else best.checkpoint

    def close(self) -> None:
        """Give up all waiting evaluations."""
        self._keep_only(None)

    def list_candidates(self) -> list[str | None]:
        """Return the checkpoints that may still turn out to be the best."""
        return [self.best, *(pending.checkpoint for pending in self._pending)]

    def schedule(self, snapshot: JobSnapshot, weights: Sequence[Tensor]) -> None:
        """Queue the newest record's checkpoint, whose stages have these weights, if an evaluation is paid for.

        The start fee pays for the evaluation before the first step. The steps pay for an evaluation after each
        multiple of `eval_steps`, and at the end.
        """
        training = self._session.spec.training
        plan = snapshot.plan
        assert plan.checkpoint is not None
        steps = plan.recorded_steps
        interval = training.eval_steps
        previous_steps = steps - plan.parent_steps
        is_paid = steps in (0, training.steps) or steps // interval > previous_steps // interval
        is_possible = training.eval_sequences > 0 and self._failures < _MAX_FAILURES and self.failure is None
        if is_paid and is_possible and plan.checkpoint not in self._scheduled:
            self._scheduled.add(plan.checkpoint)
            self._pending.append(_PendingEvaluation(checkpoint=plan.checkpoint, steps=steps, weights=weights))

    def evaluate_part(self, snapshot: JobSnapshot) -> None:
        """Compute the next part of the oldest evaluation, and after the job's end upload its results.

        If the job is closed early, only its newest checkpoint is evaluated, and only after the job has ended.

        Raises:
            ProcessFailedError, JobUnavailableError, StoppedError: See `JobProcess.call`. The call can be repeated.
            DeviceError, DiskError: The process has failed, and this machine is at fault.
        """
        job, session = snapshot.job, self._session
        if (job.is_closed or job.has_ended) and job.recorded_steps < job.terms.steps:
            self._keep_only(job.recorded_steps or None)  # Without any recorded step, nothing is evaluated.
            if not job.has_ended:
                return
        message = self._score_on_device(self._pending[0]) if self._pending else None
        if not self._pending:
            self._overdue_seconds = 0.0
        elif not self.awaits_answer:
            session.wake()
        if self.is_idle and job.has_ended and not self._has_uploaded_results:
            # The submitter waits for the last loss, and then finds the best checkpoint at the coordinator.
            results = {snapshot.plan.checkpoint, self.best} if job.recorded_steps else set()
            for checkpoint in filter(None, results):
                session.outbox.add("results", blobs=self._checkpoints.read_blobs(checkpoint))
            self._has_uploaded_results = True
        if message is not None:
            session.publish(message, label="validation losses")

    def _score_on_device(self, pending: _PendingEvaluation) -> ValidationLossMessage | None:
        """Score the next part. If that means pausing a replay, score all parts, so that the replay pauses only once."""
        device = self._context.checker.device
        interrupts_replay = device.is_held
        if interrupts_replay and pending.paused_part:  # The loop must not wait for a replay in each iteration.
            return None
        with device:
            message = self._score_part(pending)
            while interrupts_replay and self._pending and self._pending[0] is pending and not pending.paused_part:
                message = self._score_part(pending)
        return message

    def _score_part(self, pending: _PendingEvaluation) -> ValidationLossMessage | None:
        """Score the next part, and return the loss once all parts are scored."""
        spec, corpus = self._session.spec, self._context.corpus
        config = training_config(spec)
        size = evaluation_part_size(spec)
        start = len(pending.measurements) * size
        batch = validation_batch(spec, corpus, slice(start, start + size), position=pending.steps)
        report = partial(
            ValidationLossMessage, job=self._session.job_id, checkpoint=pending.checkpoint, steps=pending.steps
        )
        is_last = pending.steps == spec.training.steps
        try:
            measurement = self._measure(pending, batch)
        except NonFiniteError:
            self._pending.popleft()
            self._count_failure()
            # After the last step, no worker is left to find that training has diverged.
            return report(loss=None, error=DIVERGED_MODEL) if is_last else None
        except RewardError as error:
            self.failure = Reason.from_error(error)
            self._pending.clear()
            # After the last step, no record is left to carry the reason.
            return report(loss=None, error=self.failure.details) if is_last else None
        except ProcessFailedError:
            require_working_devices(self._session.participant.devices)
            self._count_failure()
            raise
        if measurement is None:
            if self._overdue_seconds <= MAX_OVERDUE_SECONDS:
                return None
            self._overdue_seconds = 0.0
            # Only the last evaluation is still worth asking for. Its report ends the submitter's wait for the result.
            self._keep_only(None if is_last else spec.training.steps)
            return report(loss=None, error="the submitter has not answered in time") if is_last else None
        pending.measurements.append(measurement)
        if start + size < min(len(corpus.validation), spec.training.eval_sequences):
            return None
        values = torch.cat(self._pending.popleft().measurements)
        metrics = summarize_measurements(values, config, validation_batch(spec, corpus).loss_sources)
        message = report(
            loss=None if metrics.loss is None else to_micronats(metrics.loss),
            reward=None if metrics.reward is None else encode_metric(metrics.reward),
            accuracy_ppm=None if metrics.accuracy is None else round(metrics.accuracy * PPM),
            chosen_reward=None if metrics.chosen_reward is None else encode_metric(metrics.chosen_reward),
            rejected_reward=None if metrics.rejected_reward is None else encode_metric(metrics.rejected_reward),
            source_losses=tuple(None if loss is None else to_micronats(loss) for loss in metrics.source_losses),
        )
        self._measured.append(message)
        schedule_generation(self._session.participant, message.job, spec, weights=pending.weights, steps=pending.steps)
        return message

    def _measure(self, pending: _PendingEvaluation, batch: Batch) -> Tensor | None:
        """Return the result of `measure_batch`, or None while the batch waits for an answer."""
        spec = self._session.spec
        clock = self._session.participant.clock
        if batch.prompts is None:
            return measure_batch(self._context.stages, pending.weights, batch, config=training_config(spec))
        rewards, pending.paused_part = pending.paused_part, None  # After an error, the part starts again.
        if rewards is None:
            rewards = RewardMeasurement(
                self._context, batch.prompts, pending.weights[0], checkpoint=pending.checkpoint, steps=pending.steps
            )
            self._overdue_seconds -= spec.rounds.reply_seconds  # Each part may wait this long without being late.
        waited = clock.now() - rewards.paused_at
        num_questions = rewards.num_questions
        measurement = rewards.advance()
        if measurement is None:
            pending.paused_part = rewards
            # A new question means that the previous one was answered, so the delay may be this verifier's own.
            # Such a delay counts against the submitter only if evaluations pile up.
            if rewards.num_questions == num_questions or self.is_behind:
                self._overdue_seconds += waited
        return measurement

    def _keep_only(self, steps: int | None) -> None:
        """Give up all evaluations except that of the checkpoint with these steps."""
        for pending in self._pending:
            if pending.paused_part and pending.steps != steps:
                pending.paused_part.close()
        self._pending = deque(pending for pending in self._pending if pending.steps == steps)

    def _count_failure(self) -> None:
        self._failures += 1
        write_atomically(self._failures_file, str(self._failures))
        if self._failures == _MAX_FAILURES:
            self._pending.clear()
