"""The worker's training loop. It publishes each step, and continues without waiting for the verifiers.

`worker.service` calls `TrainingRun.train`. The worker trains one pipeline stage of one replica (a copy of the model).
It computes each step with `train.engine.step.compute_update`, and publishes signed messages in the job's feed.
Verifiers check the steps later, and put a round record on the chain, which pays them and plans the next round.

In a swarm the run is one round. The worker publishes one update, and `worker.member` applies the merged one.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace
from typing import Any, NoReturn

import torch

from sentinel_market.network.retry import WarningLog
from sentinel_market.node.catch_up import CheckpointSource
from sentinel_market.node.session import JobSession
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.market import Lease
from sentinel_market.protocol.messages import (
    ClaimDigests,
    DivergedMessage,
    UpdateMessage,
    encode_metric,
    encode_metrics,
)
from sentinel_market.protocol.rounds import number_steps
from sentinel_market.train.config.boundaries import Direction
from sentinel_market.train.data.corpus import Corpus, Sequences
from sentinel_market.train.data.shards import ShardError
from sentinel_market.train.engine.batches import Batch
from sentinel_market.train.engine.checkpoint import Checkpoint, apply_gradient
from sentinel_market.train.engine.codecs.gradients import QuantizedGradient
from sentinel_market.train.engine.inputs import train_batch, training_config
from sentinel_market.train.engine.metrics import step_metrics
from sentinel_market.train.engine.payloads import decode_update, encode_update, max_update_bytes
from sentinel_market.train.engine.step import Update, compute_update
from sentinel_market.train.engine.tensors import NonFiniteError
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError, RecoverableError, RewardError
from worker.lease import LeaseManager
from worker.link import StepLink
from worker.pay_tracker import PayTracker, StepId
from worker.trainer import StageTrainer

log = logging.getLogger(__name__)


class RunEndedError(Exception):
    """The run has ended: a record has changed the plan, the job is closed, or the worker has left."""


class TrainingRun:
    """One stage's part in a training run: an unbroken series of steps by the same workers.

    Args:
        snapshot: The job on the chain. Its plan must put the worker in a replica. See `protocol.rounds.ReplicaPlan`.
        lease_manager: Holds the worker's lease, and ends the run when the worker has left.
        corpus: The job's tokenized data.
    """

    def __init__(
        self,
        session: JobSession,
        snapshot: JobSnapshot,
        *,
        lease_manager: LeaseManager,
        trainer: StageTrainer,
        corpus: Corpus,
        pay_tracker: PayTracker,
    ) -> None:
        replica = snapshot.plan.find_replica(lease_manager.lease.id)
        assert replica is not None
        self._session = session
        self._clock = session.participant.clock
        self._job = snapshot.job
        self._round = snapshot.plan
        self._replica = replica
        self._members = [snapshot.leases[member] for member in replica.members]
        self._lease_manager = lease_manager
        self._worker = lease_manager.lease
        self._model = trainer
        self._config = training_config(session.spec)
        self._corpus = corpus
        self._cursor = replica.cursor
        self._first_step = self._step_id()
        self._pay_tracker = pay_tracker
        # This is the time for which the current step has waited for the neighbouring stages.
        self._waited_seconds = 0.0
        self._download_error: str | None = None
        self._warnings = WarningLog(log)

    def train(self, state: Checkpoint | None = None) -> None:
        """Train from the round's checkpoint until the run is over.

        Args:
            state: This stage's part of that checkpoint, if the caller has it.

        Raises:
            MalformedError: The recorded checkpoint cannot be used.
            ProcessFailedError: The job's process has failed.
        """
        spec = self._session.spec
        model = self._model
        config = self._config
        corpus = replace(self._corpus, read_shard=self._await_shard)
        # Each update names the digest of the one before it, so the updates form a hash chain.
        previous_digest = self._replica.previous[model.stage]
        with suppress(RunEndedError):
            state = state or self._load_checkpoint()
            while True:
                # The batch follows from the job and the cursor alone, so the verifiers build the same one.
                self._wait_until_step_is_due()
                batch = train_batch(spec, corpus, self._replica.replica, self._cursor)

                # After a restart, the steps that are in the feed are replayed, and not computed again.
                if published := self._read_own_update(batch):
                    previous_digest, gradient = published
                    state = self._apply(state, gradient)
                    self._cursor += config.local_steps
                    continue

                # Run the forward and backward passes. Like the verifiers, step with the quantized gradient.
                start = self._clock.now()
                link = self._begin_step(state.weights, batch)
                try:
                    with link:
                        update = compute_update(
                            model,
                            state.weights,
                            batch,
                            config=config,
                            link=link,
                            after_local_step=lambda _: self._require_running(),
                        )
                    state = self._apply(state, update.gradient)
                except (NonFiniteError, RewardError) as error:
                    number = number_steps(spec, self._replica.replica, self._cursor).start
                    log.warning("Job %d: step %d has failed: %s.", self._job.number, number, error)
                    self._session.publish(DivergedMessage(**self._step_fields()), label=self._step_id())
                    self._wait_until_run_is_over()
                seconds = self._clock.now() - start - self._waited_seconds

                # Sign the step, and upload it in the background. A later round record pays for it.
                previous_digest = self._publish_update(
                    update, link.digest_step(update), previous_digest, seconds=seconds
                )
                self._pay_tracker.add_step(self._step_id(), seconds)
                self._cursor += config.local_steps

    def _apply(self, state: Checkpoint, gradient: QuantizedGradient | None) -> Checkpoint:
        """Return the state after this worker's own update. In a swarm, only the merged update changes it."""
        if self._session.spec.is_swarm:
            return state
        assert gradient is not None
        return apply_gradient(self._model, state, gradient, config=self._config, position=self._cursor)

    def _begin_step(self, weights: torch.Tensor, batch: Batch) -> StepLink:
        model = self._model
        model.cursor = self._cursor
        self._waited_seconds = 0.0
        senders: dict[Direction, Lease] = {}
        if not model.is_first:
            senders["forward"] = self._members[model.stage - 1]
        if not model.is_last:
            senders["backward"] = self._members[model.stage + 1]
        return StepLink(
            self._session,
            model,
            weights,
            batch,
            senders=senders,
            fields=self._step_fields(),
            wait=self._wait_for_neighbours,
        )

    def _wait_for_neighbours(self) -> None:
        start = self._clock.now()
        self._wait()
        self._waited_seconds += self._clock.now() - start

    def _publish_update(self, update: Update, claim: ClaimDigests, previous_digest: str, *, seconds: float) -> str:
        """Sign the step's inputs and outputs (`claim`), and queue the upload. Return the digest of the message."""
        blob = encode_update(update)
        loss, metrics = encode_metrics(step_metrics(update, self._config))
        message = UpdateMessage(
            **self._step_fields(),
            previous=previous_digest,
            claim=claim,
            blob=digest_blob(blob),
            loss=loss,
            metrics=metrics,
            grad_norm=encode_metric(update.grad_norm),
            compute_ms=max(0, round(1000 * seconds)),
        )
        return self._session.publish(message, label=self._step_id(), blobs=[blob]).digest

    def _load_checkpoint(self) -> Checkpoint:
        """Return this stage's weights and optimizer state at the start of the round. Try while the run lasts."""
        participant = self._session.participant

        def after_step() -> None:
            self._pay_tracker.excuse_catching_up()
            self._require_running()

        source = CheckpointSource(participant.coordinator, self._round.job, self._session.spec, wait=self._wait_after)
        while True:
            try:
                records = participant.chain.market.iter_records(self._job)
                return source.rebuild(self._model, records, after_step=after_step)
            except RecoverableError as error:
                self._wait_after(error)

    def _await_shard(self, digest: str) -> Sequences:
        """Return a shard. Try while the run lasts: verifiers that meet the same error wait too, or end the job."""
        assert self._corpus.read_shard is not None
        while True:
            try:
                return self._corpus.read_shard(digest)
            except (ShardError, CoordinatorUnavailableError) as error:
                self._wait_after(error)

    def _wait_after(self, error: Exception) -> None:
        """Publish the error of a download, and wait before the next try."""
        self._warnings.warn(error)
        self._download_error = str(error)
        self._wait()
        self._download_error = None

    def _read_own_update(self, batch: Batch) -> tuple[str, QuantizedGradient] | None:
        """Return the digest and the gradient of this step's update, if the feed has it already."""
        session, run, replica = self._session, self._replica.run, self._replica.replica
        signed = session.feed.find_step_message(UpdateMessage, self._worker, run, replica=replica, cursor=self._cursor)
        if signed is None:
            return None
        blob = self._download(signed.message.blob, max_update_bytes(self._model, self._config))
        # Keep the update in the outbox, so that it is uploaded again if the coordinator loses the feed.
        session.outbox.add(self._step_id(), blobs=[blob], envelope=signed.envelope, sent_to=session.feed.id)
        self._pay_tracker.add_step(self._step_id(), signed.message.compute_ms / 1000)
        gradient = decode_update(blob, self._model, batch, config=self._config).gradient
        assert gradient is not None
        return signed.digest, gradient

    def _wait_until_step_is_due(self) -> None:
        """Wait while the plan has no further step, or while too many steps still wait for a round record."""
        spec, outbox = self._session.spec, self._session.outbox
        # A single replica needs no merge, so it may run ahead of the round records.
        end = self._replica.cursor + self._replica.steps if spec.is_swarm else spec.training.steps
        while True:
            self._require_running()
            # The outbox labels each upload with its step. Delete the uploads that no record can pay any more.
            steps = (label for label in outbox.labels() if isinstance(label, StepId))
            finished = {step for step in steps if not self._pay_tracker.is_unrecorded(step)}
            if finished:
                outbox.release(finished)
            if (last_cursor := self._lease_manager.last_cursor) is not None:
                if self._cursor < last_cursor:
                    return
                self._lease_manager.excuse()
                raise RunEndedError
            if self._cursor < end and self._pay_tracker.may_start_step():
                return
            self._wait()

    def _download(self, digest: str, max_bytes: int) -> bytes:
        """Return a blob. Try again for as long as the run lasts."""
        while True:
            with suppress(CoordinatorUnavailableError):
                if (blob := self._session.fetch_blob(digest, max_bytes=max_bytes)) is not None:
                    return blob
            self._wait()

    def _wait_until_run_is_over(self) -> NoReturn:
        """Wait for the next round record, which ends this run by RunEndedError."""
        while True:
            self._wait()

    def _wait(self) -> None:
        """Wait for a change on the chain or in the feed, unless the run has ended."""
        self._require_running()
        self._session.wait()

    def _require_running(self) -> None:
        """Raise RunEndedError unless the newest plan continues this run, and the worker stays in it."""
        snapshot = self._session.snapshot
        replica = snapshot.plan.find_replica(self._worker.id)
        if replica is None or replica.run != self._replica.run:
            raise RunEndedError
        # A record can be ahead of a worker that has restarted. The chain can also undo the record of this run's start.
        if not self._replica.cursor <= replica.cursor <= self._cursor:
            raise RunEndedError
        self._lease_manager.report_obstacle(self._download_error or self._session.outbox.refusal)
        has_delivered = self._cursor > self._first_step.cursor and self._session.outbox.is_sent(self._first_step)
        if not self._lease_manager.update(snapshot, self._session.spec, self._pay_tracker, has_delivered=has_delivered):
            raise RunEndedError

    def _step_id(self) -> StepId:
        return StepId(self._replica.run, self._cursor)

    def _step_fields(self) -> dict[str, Any]:
        """Return the fields that all messages about the current step share. See `StepMessage`."""
        return {
            "job": self._round.job,
            "worker": self._worker.id,
            "run": self._replica.run,
            "replica": self._replica.replica,
            "cursor": self._cursor,
        }
