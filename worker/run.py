"""The operations from which `worker.solo` and `worker.swarm` build their rounds: read, compute, publish and wait.

A worker trains one pipeline stage of one replica (a copy of the model). A *run* is an unbroken series of steps by the
same workers. A single replica's run lasts for many rounds, and a swarm's run is one update.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NoReturn, TypeVar, cast

import torch

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import Corpus, Sequences
from sentinel_market.engine.corpus.shards import PARALLEL_DOWNLOADS, ShardError
from sentinel_market.engine.steps.inputs import list_shards, train_batch
from sentinel_market.engine.steps.payloads import decode_update, encode_update, max_update_bytes
from sentinel_market.engine.steps.step import Update, compute_update
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.network.retry import WarningLog
from sentinel_market.node.outbox import read_blob
from sentinel_market.node.session import JobSession
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.market import Lease
from sentinel_market.protocol.messages import (
    ClaimDigests,
    DivergedMessage,
    Envelope,
    Signed,
    UpdateMessage,
    encode_metric,
    open_envelope,
    stage_topic,
    to_micronats,
)
from sentinel_market.protocol.rounds import ReplicaPlan, number_step
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError, RecoverableError
from sentinel_market.utils.files import disk_errors, write_atomically
from sentinel_market.verification.claims import StepClaim, digest_claim
from sentinel_market.verification.proofs import derive_audit_key
from worker.lease import LeaseManager
from worker.link import StepLink
from worker.pay_tracker import PayTracker, StepId
from worker.pipeline import PipelineSteps
from worker.state import StageState
from worker.trainer import StageTrainer

log = logging.getLogger(__name__)

T = TypeVar("T")


class RunEndedError(Exception):
    """The run has ended: a record has changed the plan, the job is closed, or the worker has left."""


@dataclass(frozen=True, kw_only=True)
class LeaseContext:
    """The objects that all runs of one lease share."""

    session: JobSession
    lease_manager: LeaseManager
    pay_tracker: PayTracker
    trainer: StageTrainer
    corpus: Corpus
    state: StageState


class TrainingRun:
    """One stage's part in a run. Any method that waits or computes raises RunEndedError once the run is over.

    Args:
        snapshot: The job on the chain at the start of the run.
        replica: The worker's replica in the snapshot's plan.

    Attributes:
        cursor: The number of batches that the replica has read before the current step.
        stepped_at: The clock's time at the end of the newest local step.
    """

    def __init__(self, context: LeaseContext, snapshot: JobSnapshot, replica: ReplicaPlan) -> None:
        self.model = context.trainer
        self.config = training_config(context.session.spec)
        self.cursor = replica.cursor
        self.stepped_at = 0.0
        self._session = context.session
        self._lease_manager = context.lease_manager
        self._pay_tracker = context.pay_tracker
        self._corpus = context.corpus
        self._clock = context.session.participant.clock
        self._lease = context.lease_manager.lease
        self._replica = replica
        self._members = [snapshot.leases[member] for member in replica.members]
        self._first_step = self._step_id()
        # Each update names the digest of the update before it, so the updates form a hash chain.
        self._previous_digest = replica.previous[self.model.stage]
        self._step_began_at = 0.0
        # The newest update of local steps is a whole round's work, so its message outlives a restart in this file.
        self._update_file = context.session.participant.directory / self._lease.job / "messages" / "update.json"
        self._download_error: str | None = None
        self._warnings = WarningLog(log)
        self._uses_relay = self.config.has_local_steps and len(replica.members) > 1
        self._session.follow(replica.run if self._uses_relay else stage_topic(replica.run, self.model.stage))

    def wait_until_step_is_due(self) -> None:
        """Wait while the job has no further step, or while too many steps still wait for a round record."""
        while True:
            self._require_more_work()
            if self._lease_manager.last_cursor is not None:
                return  # A worker that has left owes the rest of its round, however many steps are unpaid.
            if self.cursor < self.config.steps and self._pay_tracker.may_start_step():
                return
            self._session.wait()

    def read_batch(self) -> Batch:
        """Return the current step's batch. The verifier derives the same batch from the job and the cursor."""
        shards: dict[str, Sequences] = {}
        if self._corpus.shards:  # If the verifier cannot get a shard either, it blames nobody.
            self.retry(partial(self._download_shards, shards))
        corpus = replace(self._corpus, read_shard=shards.__getitem__)
        return train_batch(
            self._session.spec, corpus, self._replica.replica, self.cursor, position=self._replica.position
        )

    def reuse_published_update(self, batch: Batch) -> QuantizedGradient | None:
        """If this step's update is published already, advance the cursor and return the update's gradient."""
        session = self._session
        signed = self._find_update(self.cursor) or self._find_queued_update() or self._resume_upload()
        if signed is None:
            return None
        max_bytes = max_update_bytes(self.model, self.config)
        blob = self.retry(lambda: session.require_blob(signed.message.blob, "an update", max_bytes=max_bytes))
        # Keep the update in the outbox, so that it is uploaded again if the coordinator loses the feed.
        session.outbox.add(self._step_id(), blobs=[blob], envelope=signed.envelope, sent_to=session.feed.id)
        self._advance(signed.digest, signed.message)
        return decode_update(blob, self.model, batch.take_steps(signed.message.steps), config=self.config).gradient

    def compute_update(
        self, weights: torch.Tensor, batch: Batch, *, stop_at: float = math.inf
    ) -> tuple[Update, ClaimDigests]:
        """Run the forward and backward passes. Return the update, and the digests of the step's inputs and outputs.

        Args:
            weights: The stage's trained parameters: fp32, shape [N].
            stop_at: The clock's time by which the local steps should end. There is always at least one.

        Raises:
            NonFiniteError: The step has diverged. See `reporting_divergence`.
        """
        model = self.model
        model.cursor = self.cursor
        self._step_began_at = self.stepped_at = self._clock.now()
        if self._uses_relay:
            return self._take_pipeline_steps(weights, batch, stop_at=stop_at)
        senders: dict[Direction, Lease] = {}
        if not model.is_first:
            senders["forward"] = self._members[model.stage - 1]
        if not model.is_last:
            senders["backward"] = self._members[model.stage + 1]
        link = StepLink(
            self._session,
            model,
            weights,
            batch,
            senders=senders,
            fields=self._step_fields(),
            wait=self._wait_for_input,
        )

        def should_stop(_loss: float) -> bool:
            self.require_running()
            now = self._clock.now()
            step_seconds = now - self.stepped_at
            self.stepped_at = now
            return self._lease_manager.is_in_last_round or now + step_seconds > stop_at

        with link:
            update = compute_update(
                model, weights, batch, config=self.config, link=link, after_local_step=should_stop, with_secret=True
            )
        return update, link.digest_step(update)

    def _take_pipeline_steps(
        self, weights: torch.Tensor, batch: Batch, *, stop_at: float
    ) -> tuple[Update, ClaimDigests]:
        def is_leaving() -> bool:
            self.require_running()
            return self._lease_manager.is_in_last_round

        steps = PipelineSteps(
            self._session,
            self.model,
            self._replica,
            self._members,
            stop_at=stop_at,
            is_leaving=is_leaving,
            wait=self._wait_for_input,
        )
        update = steps.run(weights, batch)
        if update is None:
            self.wait_for_end()
        self.stepped_at = self._clock.now()
        self._previous_digest = steps.newest_counted
        claim = StepClaim(weights, batch.take_steps(update.num_steps), update)
        return update, digest_claim(self.model, claim, self.config, class_id=self.model.process.spec.compute_class.id)

    @contextmanager
    def reporting_divergence(self) -> Iterator[None]:
        """Tell the verifier if the step gives NaN or Inf. A record then ends the run."""
        try:
            yield
        except NonFiniteError as error:
            number = number_step(self._session.spec, self._replica.replica, self.cursor)
            log.warning("Job %d: step %d has failed: %s.", self._lease_manager.job.number, number, error)
            self._session.publish(DivergedMessage(**self._step_fields()), label=self._step_id())
            while True:  # Unlike `wait_for_end`, this keeps the unpaid step's uploads, which the verifier needs.
                self._wait()

    @disk_errors()
    def publish_update(self, update: Update, claim: ClaimDigests) -> None:
        """Sign the result of `compute_update`, upload it in the background, and advance the cursor.

        Raises:
            DiskError: The update does not fit on the disk. The call can be repeated.
        """
        seconds = self._clock.now() - self._step_began_at
        blob = encode_update(update)
        audit_key = derive_audit_key(update.secret, self._lease.job, self._lease.id).address if update.secret else None
        message = UpdateMessage(
            **self._step_fields(),
            previous=self._previous_digest,
            steps=update.num_steps,
            claim=claim,
            blob=digest_blob(blob),
            audit_key=audit_key,
            loss=None if update.loss is None else to_micronats(update.loss),
            grad_norm=encode_metric(update.grad_norm),
            compute_ms=max(0, round(1000 * seconds)),
        )
        signed = self._session.publish(message, label=self._step_id(), blobs=[blob])
        if self.config.has_local_steps:
            with suppress(OSError):  # Without this file, a restart only computes the update again.
                write_atomically(self._update_file, signed.envelope.to_bytes())
        self._advance(signed.digest, message)

    def wait_for_delivery(self) -> None:
        """Wait until the run's first update is in the feed. Raises RunEndedError as `wait_for_end` does."""
        # The feed shows the update a moment before the outbox does, but forgets it with the next record. With the
        # relay, the worker follows a topic without updates, so only the outbox shows it.
        while not self._find_update(self._replica.cursor) and not self._session.outbox.is_sent(self._first_step):
            self._require_more_work()
            self._session.wait()

    def wait_for_end(self) -> NoReturn:
        """Wait until a record ends the run, or until the worker has left and owes no further step."""
        while True:
            self._require_more_work()
            self._session.wait()

    def retry(self, download: Callable[[], T]) -> T:
        """Return the result of a download. Try again after a transient error, for as long as the run lasts."""
        while True:
            try:
                return download()
            except (RecoverableError, ShardError) as error:
                self.wait_after_error(error)

    def wait_after_error(self, error: Exception) -> None:
        """Publish the error of a download, and wait before the next try."""
        self._warnings.warn(error)
        self._download_error = str(error)
        self._wait()
        self._download_error = None

    def require_running(self) -> None:
        """Raise RunEndedError unless the newest plan continues this run, and the worker stays in it."""
        session = self._session
        snapshot = session.snapshot
        replica = snapshot.plan.find_replica(self._lease.id)
        if replica is None or replica.run != self._replica.run:
            raise RunEndedError
        if replica.cursor > self.cursor:
            raise RunEndedError  # A record is ahead of this worker, which has restarted.
        if replica.cursor < self._replica.cursor:
            raise RunEndedError  # The chain has undone the record from which this run started.
        self._lease_manager.report_obstacle(self._download_error or session.outbox.refusal)
        has_delivered = self.cursor > self._first_step.cursor and session.outbox.is_sent(self._first_step)
        if not self._lease_manager.update(snapshot, session.spec, self._pay_tracker, has_delivered=has_delivered):
            raise RunEndedError

    def _require_more_work(self) -> None:
        """Like `require_running`, but also end the run of a worker that has left and has finished its last round."""
        self.require_running()
        self._release_settled_uploads()
        last_cursor = self._lease_manager.last_cursor
        if last_cursor is not None and self.cursor >= last_cursor:
            self._lease_manager.excuse()
            raise RunEndedError

    def _release_settled_uploads(self) -> None:
        """Delete the uploads of the steps that a record has paid or discarded."""
        outbox = self._session.outbox
        steps = (label for label in outbox.labels() if isinstance(label, StepId))
        settled = {step for step in steps if not self._pay_tracker.is_unrecorded(step)}
        if settled:
            outbox.release(settled)

    def _find_update(self, cursor: int) -> Signed[UpdateMessage] | None:
        feed, replica = self._session.feed, self._replica
        return feed.find_step_message(UpdateMessage, self._lease, replica.run, replica=replica.replica, cursor=cursor)

    def _find_queued_update(self) -> Signed[UpdateMessage] | None:
        """Return the current step's update from the outbox. After an error, a run can restart before its upload."""
        for signed in map(open_envelope, self._session.outbox.list_envelopes(self._step_id())):
            if isinstance(signed.message, UpdateMessage):
                return cast("Signed[UpdateMessage]", signed)
        return None

    def _resume_upload(self) -> Signed[UpdateMessage] | None:
        """Queue and return the current step's update, if an earlier process has signed it and its files are intact."""
        try:
            signed = open_envelope(Envelope.from_bytes(self._update_file.read_bytes()))
        except (OSError, MalformedError):
            return None
        message = signed.message
        if not isinstance(message, UpdateMessage) or signed.signer != self._lease.key:
            return None
        expected = self._step_fields()
        if any(getattr(message, name) != value for name, value in expected.items()):
            return None
        blob = read_blob(self._session.participant.directory / self._lease.job, message.blob)
        if blob is None:
            return None
        self._session.outbox.add(self._step_id(), blobs=[blob], envelope=signed.envelope)
        return cast("Signed[UpdateMessage]", signed)

    def _advance(self, digest: str, message: UpdateMessage) -> None:
        """Move past a published update, given its message with that message's digest."""
        self._previous_digest = digest
        self._pay_tracker.add_step(self._step_id(), message.compute_ms / 1000, message.steps)
        # However few local steps an update has, it completes the worker's part of the round.
        self.cursor += self.config.local_steps

    def _wait_for_input(self) -> None:
        start = self._clock.now()
        self._wait()
        self._step_began_at += self._clock.now() - start  # Waiting does not count as compute time.

    def _download_shards(self, shards: dict[str, Sequences]) -> None:
        """Add the current step's missing shards to `shards`, by digest. After an error, earlier ones stay."""
        spec, corpus = self._session.spec, self._corpus
        assert corpus.read_shard is not None
        batches = spec.remaining_batches(self._replica.replica, self.cursor)
        steps = self.config.local_steps
        missing = [digest for digest in list_shards(spec, corpus, batches[:steps]) if digest not in shards]
        with ThreadPoolExecutor(PARALLEL_DOWNLOADS, "shards") as pool:
            shards.update(zip(missing, pool.map(corpus.read_shard, missing), strict=True))

        # Prefetch the next step's first shards into the reader's cache. That step repeats any download that fails.
        prefetcher = ThreadPoolExecutor(1, "prefetch")
        for digest in list_shards(spec, corpus, batches[steps : 2 * steps])[:PARALLEL_DOWNLOADS]:
            prefetcher.submit(corpus.read_shard, digest)
        prefetcher.shutdown(wait=False)

    def _wait(self) -> None:
        """Wait for a change on the chain or in the feed, unless the run has ended."""
        self.require_running()
        self._session.wait()

    def _step_id(self) -> StepId:
        return StepId(self._replica.run, self.cursor)

    def _step_fields(self) -> dict[str, Any]:
        """Return the fields that all messages about the current step share. See `StepMessage`."""
        return {
            "job": self._lease.job,
            "worker": self._lease.id,
            "run": self._replica.run,
            "replica": self._replica.replica,
            "cursor": self.cursor,
        }
