"""The worker's side of a swarm's round.

1. A round record on the chain names the merged update of the previous round. Every worker takes the same optimizer
   step with it, even one that is not on the roster, so that it is ready to take over.
2. Each replica on the roster computes one update from those weights, and publishes it. With local steps, it does as
   many as let it deliver by the round's stated time.
3. The workers wait while the verifier checks and merges the updates, and sends the next record.
"""

from __future__ import annotations

import logging
from functools import cached_property, partial

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.network.retry import WarningLog
from sentinel_market.node.estimates.machines import workload_on
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.listing import Machine
from sentinel_market.protocol.messages import (
    QualifyingStepMessage,
)
from sentinel_market.protocol.steps import EARLIEST_STOP
from sentinel_market.utils.errors import (
    RecoverableError,
)
from sentinel_market.verification.claims import digest_claim
from sentinel_market.verification.qualifying import compute_qualifying_claim
from worker.run import LeaseContext, RunEndedError, TrainingRun

log = logging.getLogger(__name__)


class SwarmMember:
    """One lease's part in a swarm. It keeps the stage's weights and optimizer state between the rounds."""

    def __init__(self, context: LeaseContext, machine: Machine | None = None) -> None:
        self._context = context
        self._session = context.session
        self._warnings = WarningLog(log)
        self._state: Checkpoint | None = None
        self._checkpoint: str | None = None
        self._has_qualified = False
        self._clock = context.session.participant.clock
        # The time to quantize and upload an update. It is an estimate until the first round has measured it.
        spec = context.session.spec
        self._delivery_seconds = spec.rounds.seconds / 4
        if machine is not None:
            workload = workload_on(spec, machine)
            self._delivery_seconds = workload.optimizer_seconds() + workload.upload_seconds(spec.training.bits)

    def train_round(self, snapshot: JobSnapshot) -> None:
        """Take part in the snapshot's round. Return after the optimizer step if the worker is not on the roster.

        Raises:
            RunEndedError: The round is over, or must be tried again. This is the normal way out.
            MalformedError: The records do not fit the job.
            ProcessFailedError: The job's process has failed.
        """
        # A newcomer computes its qualifying step before it catches up, because the swarm trains on in the meantime.
        qualifying_step = self._qualifying_step

        state = self.apply_merged_updates(snapshot)
        if self._session.snapshot.plan.parent != snapshot.plan.parent:
            raise RunEndedError  # A newer record has arrived during the download.

        # The qualifying step asks for a place on the roster, so it is published only once the weights are current.
        if qualifying_step is not None and not self._has_qualified:
            self._session.publish(qualifying_step, label="qualifying step")
            self._has_qualified = True
            log.info("Job %d: caught up, and ready for the next round.", snapshot.job.number)

        replica = snapshot.plan.find_replica(self._context.lease_manager.lease.id)
        if replica is None:
            return
        run = TrainingRun(self._context, snapshot, replica)
        run.wait_until_step_is_due()
        batch = run.read_batch()
        # A worker that has restarted may have published this round's update already.
        if run.reuse_published_update(batch) is None:
            spec = self._session.spec
            lead_seconds = self._delivery_seconds
            if spec.parallelism.stages > 1:  # An earlier stop would waste the other stages' round, and lead to a drop.
                lead_seconds = min(lead_seconds, (1 - EARLIEST_STOP) * spec.rounds.seconds)
            stop_at = run.retry(self._find_deadline) - lead_seconds
            try:
                with run.reporting_divergence():
                    update, claim = run.compute_update(state.weights, batch, stop_at=stop_at)
                run.require_running()  # If the round is recorded by now, the upload would only delay the next one.
            except RunEndedError:
                self._context.pay_tracker.log_unpaid(self._session.snapshot, "an unsent update")
                raise
            run.retry(partial(run.publish_update, update, claim))
            self._measure_delivery(run)
        run.wait_for_end()

    def apply_merged_updates(self, snapshot: JobSnapshot) -> Checkpoint:
        """Take the optimizer step of each round that was recorded since the last call, and return the stage's state.

        That is usually one step. A newcomer starts from a kept state or a checkpoint. Raises as `train_round` does.
        """
        plan = snapshot.plan
        if self._state is not None and self._checkpoint == plan.checkpoint:
            return self._state
        self._state = None  # Catching up may overwrite or free it.
        try:
            state = self._context.state.catch_up(snapshot.job, wait=self._wait_after_error, after_step=self._after_step)
        except RecoverableError as error:
            self._wait_after_error(error)
            raise RunEndedError from None
        self._state = state
        self._checkpoint = plan.checkpoint
        self._context.lease_manager.report_obstacle(None)
        return state

    def _find_deadline(self) -> float:
        """Return the monotonic time at which this round's update is due. The machine's date and time play no part."""
        session = self._session
        began_at = session.record_seen_at
        if began_at is None:  # The worker has restarted in this round, so only the chain knows the record's age.
            job = session.snapshot.job
            age = job.time - session.participant.chain.market.list_record_times(job)[-1]
            began_at = self._clock.now() - age
        return began_at + session.spec.rounds.seconds

    def _measure_delivery(self, run: TrainingRun) -> None:
        """Wait for the upload, and keep its duration for the next round."""
        try:
            run.wait_for_delivery()
        except RunEndedError:  # The round has ended first, so the upload takes longer by an unknown amount.
            self._delivery_seconds = 2 * (self._clock.now() - run.stepped_at)
            raise
        self._delivery_seconds = self._clock.now() - run.stepped_at

    def _wait_after_error(self, error: RecoverableError) -> None:
        self._warnings.warn(error)
        self._context.lease_manager.report_obstacle(str(error))
        self._require_staying()
        self._session.wait()

    def _after_step(self) -> None:
        if not self._has_qualified:
            self._context.pay_tracker.excuse_catching_up()
        self._require_staying()

    def _require_staying(self) -> None:
        """Raise RunEndedError if the worker leaves. A new record must not cancel a slow download."""
        if not self._context.lease_manager.update(
            self._session.snapshot, self._session.spec, self._context.pay_tracker
        ):
            raise RunEndedError

    @cached_property
    def _qualifying_step(self) -> QualifyingStepMessage | None:
        """The message of the qualifying step, or None after NaN or Inf. The verifier then ends the job."""
        spec, model = self._session.spec, self._context.trainer
        model.cursor = None
        try:
            claim = compute_qualifying_claim(model, spec, self._context.corpus)
        except NonFiniteError as error:
            log.warning("Job %d: the qualifying step has failed: %s.", self._session.snapshot.job.number, error)
            return None
        digests = digest_claim(model, claim, training_config(spec), class_id=spec.compute_class.id)
        return QualifyingStepMessage(
            job=self._session.job_id, worker=self._context.lease_manager.lease.id, claim=digests
        )
