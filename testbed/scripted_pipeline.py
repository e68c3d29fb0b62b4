"""The round of a pipeline in a `ScriptedJob`, with the moves that `worker.link` makes.

    pipeline = job.begin_pipeline(lies={0: ("activation", scale(-1))}, first_false_step=2)
    pipeline.step(3)   # all stages put their tensors and sign them
    pipeline.stop()
    pipeline.deliver()

The verifier runs only when the test lets it, for example with `job.settle()`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.payloads import save_boundary
from sentinel_market.engine.steps.pipeline import list_boundaries
from sentinel_market.engine.steps.round import LocalUpdate, Update
from sentinel_market.engine.steps.step import run_all_stages
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.protocol.messages import (
    BoundaryDigests,
    DivergedMessage,
    LocalStepMessage,
    Message,
    StopMessage,
    sign_message,
)
from sentinel_market.protocol.relay import TensorKey, join_digests
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.verification.claims import StepClaim, digest_start

if TYPE_CHECKING:
    from testbed.scripted_job import Lie, ScriptedJob

ChangeMessage = Callable[[Any], Message | None]
"""Returns the message to sign in place of an honest one, or None to withhold it."""
ChangeTensor = Callable[[TensorKey, bytes], bytes | None]
"""Returns the bytes to put in place of the signed ones, or None to put nothing."""


def _keep_message(message: Message) -> Message:
    return message


def describe_sender(job_id: str, plan: ReplicaPlan, stage: int, *, step: int = 0) -> dict[str, Any]:
    """Return the fields of a stage's `StepMessage` about the round's step with this index."""
    return {
        "job": job_id,
        "worker": plan.members[stage],
        "run": plan.run,
        "replica": plan.replica,
        "cursor": plan.cursor + step,
    }


class ScriptedPipeline:
    """One replica's round.

    Args:
        lies: The lie of each stage that cheats. Its neighbours go on with the false tensors.
        first_false_step: The index of the first step with false tensors.

    Attributes:
        num_steps: The steps that have been played.
    """

    def __init__(
        self, job: ScriptedJob, plan: ReplicaPlan, *, lies: Mapping[int, Lie | None], first_false_step: int = 0
    ) -> None:
        self.plan = plan
        self.num_steps = 0
        self._job = job
        self._lies = lies
        self._first_false_step = first_false_step
        self._config = training_config(job.spec)
        self._class_id = job.spec.compute_class.id
        self._stages = job.build_stages()
        self._weights = [state.weights for state in job.rebuild()]
        self._batch = train_batch(job.spec, job.corpus, plan.replica, plan.cursor, position=plan.position)
        self._tensors: dict[TensorKey, bytes] = {}
        self._updates: dict[int, Update] = {}
        self._num_computed = 0
        self._diverged: list[int] = []  # The stages in which `_compute` has met NaN or Inf.
        # For each stage, the digest of its start and of each of its messages about a step.
        self._digests = [
            [digest_start(model, weights, self._batch, self._config, class_id=self._class_id)]
            for model, weights in zip(self._stages, self._weights, strict=True)
        ]

    def play(self) -> None:
        """Play the whole round. As a real worker does, a stage stops the replica at NaN or Inf."""
        self._compute(self.plan.steps)
        self.step(self._num_computed)
        if self.num_steps < self.plan.steps:
            self.stop(self._diverged[0], has_diverged=True)
        if self.num_steps:
            self.deliver(list(self._updates))
            for stage in range(len(self._stages)):
                if stage not in self._updates:
                    self._send(DivergedMessage(**describe_sender(self._job.id, self.plan, stage)), _keep_message)

    def step(
        self, count: int = 1, *, change: ChangeMessage = _keep_message, put: ChangeTensor = lambda _, data: data
    ) -> None:
        """Let all stages put the tensors of their next steps, and sign them."""
        self._compute(self.num_steps + count)
        for _ in range(count):
            cursor = self.plan.cursor + self.num_steps
            tensors = {key: data for key, data in self._tensors.items() if key.cursor == cursor}
            for key, data in tensors.items():
                changed = put(key, data)
                if changed is not None:
                    self._job.workers[self.plan.members[key.stage]].coordinator.put_tensor(self._job.id, key, changed)
            for stage in reversed(range(len(self._stages))):
                message = LocalStepMessage(
                    **describe_sender(self._job.id, self.plan, stage, step=self.num_steps),
                    previous=self._digests[stage][-1],
                    received=_digest_tensors({key: data for key, data in tensors.items() if key.receiver == stage}),
                    sent=_digest_tensors({key: data for key, data in tensors.items() if key.stage == stage}),
                )
                self._digests[stage].append(self._send(message, change))
            self.num_steps += 1

    def stop(self, stage: int = 0, *, has_diverged: bool = False, change: ChangeMessage = _keep_message) -> None:
        """Let a stage post its stop."""
        self._send(StopMessage(**describe_sender(self._job.id, self.plan, stage), has_diverged=has_diverged), change)

    def deliver(
        self, stages: Iterable[int] | None = None, *, steps: int | None = None, change: ChangeMessage = _keep_message
    ) -> None:
        """Let some stages, or all, publish their updates of the first `steps`, or of all steps so far."""
        steps = steps or self.num_steps
        self._compute(steps)
        for stage in reversed(range(len(self._stages))) if stages is None else stages:
            claim = StepClaim(self._weights[stage], self._batch.take_steps(steps), self._updates[stage])
            previous = self._digests[stage][steps]
            message = self._job.describe_update(self.plan, self._stages[stage], claim, previous=previous)
            self._send(message, change)

    def _compute(self, num_steps: int) -> None:
        """Compute the round's first steps. The verifier shares the models, so nothing can stay in them."""
        if self._num_computed == num_steps:
            return
        steps = self._batch.take_steps(num_steps)
        updates = [LocalUpdate(model, self._weights[model.stage], self._config) for model in self._stages]
        self._num_computed = 0
        self._diverged = []
        for batch, lr in zip(steps.batches(self._config), steps.learning_rates(self._config), strict=True):
            self._set_lies()
            self._compute_step(updates, batch, lr)
            if self._diverged:
                break
        self._set_lies()
        # A stage has no update if it could not apply a step that counts.
        self._updates = {
            stage: update.finish(with_secret=True)
            for stage, update in enumerate(updates)
            if 0 < update.num_steps == self._num_computed
        }

    def _set_lies(self) -> None:
        for model in self._stages:
            model.lie = self._lies.get(model.stage) if self._num_computed >= self._first_false_step else None

    def _compute_step(self, updates: Sequence[LocalUpdate], batch: Batch, lr: float) -> None:
        senders = [stage for _, stage in list_boundaries(len(updates))] + [0]  # The stage of each pass that is left.

        def keep_tensors(direction: Direction, stage: int, codes: Sequence[Tensor]) -> None:
            senders.pop(0)
            for index, tensor in enumerate(codes):
                key = TensorKey(self.plan.run, self.plan.cursor + self._num_computed, stage, direction, index)
                self._tensors[key] = save_boundary(direction, tensor)

        try:
            outputs = run_all_stages(self._stages, batch, self._config, keep_tensors)
        except NonFiniteError:
            self._diverged.append(senders[0])
            return
        self._num_computed += 1
        for stage, update in enumerate(updates):
            try:
                update.apply_step(lr, outputs)
            except NonFiniteError:
                self._diverged.append(stage)

    def _send(self, message: Any, change: ChangeMessage) -> str:
        worker = self._job.workers[message.worker]
        changed = change(message)
        return (sign_message(worker.key, message) if changed is None else self._job.post(worker, changed)).digest


def _digest_tensors(tensors: Mapping[TensorKey, bytes]) -> BoundaryDigests:
    digests = {}
    for direction in {key.direction for key in tensors}:
        digests[direction] = join_digests(
            digest_blob(data) for key, data in tensors.items() if key.direction == direction
        )
    return BoundaryDigests(**digests)
