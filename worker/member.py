"""A worker's copy of a swarm's shared state, and its admission to the roster.

In a swarm each round is a run of its own. Between them the worker downloads the merged update, and takes the same
optimizer step as everybody else. It does so also while it is not on the roster, so that it is ready to take over.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import cached_property

from sentinel_market.network.retry import WarningLog
from sentinel_market.node.catch_up import CachedState, CheckpointSource
from sentinel_market.node.session import JobSession
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.messages import QualificationMessage
from sentinel_market.train.data.corpus import Corpus
from sentinel_market.train.engine.checkpoint import Checkpoint
from sentinel_market.train.engine.inputs import training_config
from sentinel_market.train.engine.tensors import NonFiniteError
from sentinel_market.utils.errors import RecoverableError
from sentinel_market.verification.claims import digest_claim
from sentinel_market.verification.qualifying import compute_qualifying_claim
from worker.lease import LeaseManager
from worker.loop import RunEndedError
from worker.pay_tracker import PayTracker
from worker.trainer import StageTrainer

log = logging.getLogger(__name__)


class SwarmMember:
    """One lease's part in a swarm, across its rounds."""

    def __init__(
        self,
        session: JobSession,
        *,
        lease_manager: LeaseManager,
        trainer: StageTrainer,
        corpus: Corpus,
        pay_tracker: PayTracker,
    ) -> None:
        self._session = session
        self._lease_manager = lease_manager
        self._trainer = trainer
        self._corpus = corpus
        self._pay_tracker = pay_tracker
        self._source = CheckpointSource(session.participant.coordinator, session.job_id, session.spec, wait=self._wait)
        self._warnings = WarningLog(log)
        self._cached: CachedState | None = None
        self._has_qualified = False

    def catch_up(self, snapshot: JobSnapshot) -> Checkpoint | None:
        """Return the stage's state in the snapshot's round. The first time that it is current, ask for admission.

        Returns:
            None if that round is over by now, or its blobs cannot be had yet. Call again with a new snapshot.

        Raises:
            MalformedError: The records do not fit the job.
            ProcessFailedError: The job's process has failed.
        """
        session, plan = self._session, snapshot.plan
        qualification = self._qualification  # Computing it afterwards would leave the state behind.
        if self._cached is None or self._cached.checkpoint != plan.checkpoint:
            try:
                records = session.participant.chain.market.iter_records(snapshot.job)
                state = self._source.rebuild(self._trainer, records, cached=self._cached, after_step=self._after_step)
            except RunEndedError:
                return None
            except RecoverableError as error:
                with suppress(RunEndedError):
                    self._wait(error)
                return None
            self._cached = CachedState(state, steps=plan.recorded_steps, checkpoint=plan.checkpoint)
            self._lease_manager.report_obstacle(None)
        if session.snapshot.plan.parent != plan.parent:
            return None
        if qualification is not None and not self._has_qualified:
            session.publish(qualification, label="qualification")
            self._has_qualified = True
            log.info("Job %d: caught up, and ready for the next round.", snapshot.job.number)
        return self._cached.state

    def _wait(self, error: RecoverableError) -> None:
        self._warnings.warn(error)
        self._lease_manager.report_obstacle(str(error))
        self._require_staying()
        self._session.wait()

    def _after_step(self) -> None:
        if not self._has_qualified:
            self._pay_tracker.excuse_catching_up()
        self._require_staying()

    def _require_staying(self) -> None:
        """Raise RunEndedError if the worker leaves. A new record must not cancel a slow download."""
        if not self._lease_manager.update(self._session.snapshot, self._session.spec, self._pay_tracker):
            raise RunEndedError

    @cached_property
    def _qualification(self) -> QualificationMessage | None:
        """The message, or None if the step gives NaN or Inf. The verifiers then find the same, and end the job."""
        spec, model = self._session.spec, self._trainer
        model.cursor = None
        try:
            claim = compute_qualifying_claim(model, spec, self._corpus)
        except NonFiniteError as error:
            log.warning("Job %d: the qualifying step has failed: %s.", self._session.snapshot.job.number, error)
            return None
        digests = digest_claim(model, claim, training_config(spec), class_id=model.process.compute_class.id)
        return QualificationMessage(job=self._session.job_id, worker=self._lease_manager.lease.id, claim=digests)
