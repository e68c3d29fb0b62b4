"""One stage's local steps in a round of a pipeline. Start at `PipelineSteps.run`.

For each step, the stage exchanges tensors with its neighbours, signs their digests, and waits until the step counts
(`protocol.steps`). Only then does it apply the step. So all stages end the round with the same number of steps.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch import Tensor

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.step import LocalUpdate, Update, run_loaded
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.node.session import JobSession
from sentinel_market.protocol.market import Lease
from sentinel_market.protocol.messages import LocalStepMessage, StopMessage
from sentinel_market.protocol.rounds import ReplicaPlan, number_step
from sentinel_market.protocol.steps import StepCounter
from sentinel_market.verification.claims import digest_start
from worker.pay_tracker import StepId
from worker.relay_link import RelayLink
from worker.trainer import StageTrainer

log = logging.getLogger(__name__)


class _StoppedError(Exception):
    """The current step can no longer count."""


class PipelineSteps:
    """A stage's part in the local steps of its replica.

    Args:
        members: The lease of each stage.
        stop_at: The clock's time at which this stage must begin its upload.
        is_leaving: Returns whether the worker wants to end the round early. It raises an error if the round is over.
        wait: Waits for a change in the session, and raises an error if the round is over.

    Attributes:
        newest_counted: The digest of this stage's message about the last step that it has applied.
    """

    def __init__(
        self,
        session: JobSession,
        model: StageTrainer,
        plan: ReplicaPlan,
        members: Sequence[Lease],
        *,
        stop_at: float,
        is_leaving: Callable[[], bool],
        wait: Callable[[], None],
    ) -> None:
        self.newest_counted = ""
        self._session = session
        self._config = training_config(session.spec)
        self._model = model
        self._plan = plan
        self._stop_at = stop_at
        self._is_leaving = is_leaving
        self._wait_for_change = wait
        self._counter = StepCounter(plan, partial(session.feed.read_local_step, plan, members))
        self._step = 0  # The index of the current step.
        self._has_stopped = False

    def run(self, weights: Tensor, batch: Batch) -> Update | None:
        """Take the steps that count, and return their update, or None if no step counts.

        A worker that has restarted begins again at the first step. It catches up if the relay still has the tensors.

        Args:
            weights: The stage's trained weights: fp32, shape [N].
            batch: The rows of all steps of the round.

        Raises:
            NonFiniteError: A step that counts cannot be applied, so this stage has no update.
        """
        model, config, steps = self._model, self._config, batch.local_steps
        assert steps is not None
        class_id = self._session.spec.compute_class.id
        self.newest_counted = digest_start(model, weights, batch, config, class_id=class_id)
        update = LocalUpdate(model, weights, config)
        for step_batch, lr in zip(steps.batches(config), steps.learning_rates(config), strict=True):
            try:
                update.apply_step(lr, self._run_step(step_batch))
            except _StoppedError:
                break
            except NonFiniteError as error:
                self._report_divergence(error)
                if self._step < self._counter.num_steps:
                    raise
                break
            self._step += 1
        return update.finish(with_secret=True) if update.num_steps else None

    def _run_step(self, batch: Batch) -> tuple[MicrobatchOutput, ...]:
        """Run the passes of the current step, sign them, and return their outputs once the step counts."""
        self._check()
        cursor = self._model.cursor = self._plan.cursor + self._step
        with RelayLink(
            self._session, self._model, batch, run=self._plan.run, cursor=cursor, check=self._check, wait=self._wait
        ) as link:
            outputs = run_loaded(self._model, batch, self._config, link)
            received, sent = link.finish()
            message = LocalStepMessage(
                **self._fields(cursor), previous=self.newest_counted, received=received, sent=sent
            )
            signed = self._session.publish(message, label=self._label)
            while self._counter.num_steps <= self._step:
                link.wait()
        self.newest_counted = signed.digest
        return outputs

    def _check(self) -> None:
        """Post a stop if it is time. Raise `_StoppedError` if the feed has a stop before the current step."""
        counter = self._counter
        is_due = self._is_leaving() or self._session.participant.clock.now() >= self._stop_at
        counter.update()
        if counter.is_final and self._step >= counter.num_steps:
            raise _StoppedError
        # A stop before the first step would only hide the stage that holds up the pipeline.
        if is_due and counter.num_steps:
            self._post_stop(has_diverged=False)

    def _wait(self) -> None:
        self._wait_for_change()
        self._check()

    def _report_divergence(self, error: NonFiniteError) -> None:
        """Stop the replica, and wait until the steps that count are final."""
        number = number_step(self._session.spec, self._plan.replica, self._plan.cursor + self._step)
        log.warning("Job %d: step %d has failed: %s.", self._session.snapshot.job.number, number, error)
        self._post_stop(has_diverged=True)
        while not self._counter.is_final:
            self._wait_for_change()
            self._counter.update()

    def _post_stop(self, *, has_diverged: bool) -> None:
        if not self._has_stopped and not self._counter.is_final:
            self._has_stopped = True
            message = StopMessage(**self._fields(self._plan.cursor), has_diverged=has_diverged)
            self._session.publish(message, label=self._label)

    @property
    def _label(self) -> StepId:
        return StepId(self._plan.run, self._plan.cursor)

    def _fields(self, cursor: int) -> dict[str, Any]:
        plan = self._plan
        worker = plan.members[self._model.stage]
        return {
            "job": self._session.job_id,
            "worker": worker,
            "run": plan.run,
            "replica": plan.replica,
            "cursor": cursor,
        }
