"""The parts that both kinds of round call. Read `verifier.rounds.solo` or `verifier.rounds.swarm` first, for the order.

A subclass implements the abstract methods of `Round`, and overrides no other method.

A `RoundEnd` is a record that still lacks its checkpoint. `plan.parent` is the digest of the previous record, and so
identifies the round.
"""

from __future__ import annotations

import itertools
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, Generic, TypeVar

from torch import Tensor

from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.market import NO_CHECKPOINT, LeaseId, RoundRecord
from sentinel_market.protocol.messages import MAX_FINDINGS, EmaHistory, Reason, RoundMessage
from sentinel_market.protocol.rounds import ReplicaPlan, build_record
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ProcessFailedError
from sentinel_market.verification.qualifying import QUALIFYING_BATCHES
from verifier.rounds.decision import RoundEnd, RoundSummary
from verifier.rounds.drops import DropCheck
from verifier.rounds.state import VerifierState
from verifier.steps.tracker import ReplicaTracker, StepStatus

log = logging.getLogger(__name__)

MAX_PROCESS_FAILURES: Final = 3
"""When the job's process has failed this often in one round, the verifier ends the job."""

TrackerT = TypeVar("TrackerT", bound=ReplicaTracker)


class Round(ABC, Generic[TrackerT]):
    """The verifier's progress in one round.

    Attributes:
        start: The job on the chain when the round began.
        weights: The trained weights with which the round began, by stage.
        trackers: The accepted steps of each replica of the plan.
        due: The end of the round, if a record is due.
        record: The record whose message is published, and which the loop then sends.
        process_failures: The errors with which the job's process has failed in this round.
    """

    def __init__(self, state: VerifierState, weights: Sequence[Tensor]) -> None:
        self._state = state
        self._context = state.context
        self._session = state.context.session
        self._clock = self._session.participant.clock
        self._began_at = self._clock.now()
        self._always_audited = set(state.reporter.findings)
        self._shard_failure: Reason | None = None
        self._was_closed = False  # Whether the job was closed when `record` was decided.
        self.start = state.snapshot
        self.weights = weights
        self.trackers = [self._make_tracker(replica) for replica in self.start.plan.replicas]
        self.drops = DropCheck(state, self.trackers)
        self.due: RoundEnd | None = None
        self.record: RoundRecord | None = None
        self.process_failures: list[ProcessFailedError] = []

    @abstractmethod
    def advance(self) -> bool:
        """Do the work that is possible now. Return True to be called again at once, or False to wait for news."""

    @abstractmethod
    def _find_due_end(self) -> RoundEnd | None:
        """Return the end of the round, or None if the round should continue."""

    @abstractmethod
    def _make_tracker(self, replica: ReplicaPlan) -> TrackerT:
        """Return a tracker that begins at the replica's first step of this round."""

    @property
    def can_compute(self) -> bool:
        """Whether the job's process is still worth starting again."""
        return len(self.process_failures) < MAX_PROCESS_FAILURES

    @property
    def is_decided(self) -> bool:
        """Whether the round only waits for its record. If the job closes meanwhile, its last record must replace that.

        Only a last record is exempt from the coordinator's usual quota, and a closed job's pay cannot wait for room.
        """
        is_outdated = self._state.snapshot.job.is_closed and not self._was_closed
        return self.record is not None and not is_outdated

    def read_shards(self) -> None:
        """Read the data of all awaited steps, or note why that fails. Raises MissingShardError in a starved job."""
        shards = self._state.shards
        snapshot = self._state.snapshot
        shards.check_missing(snapshot.job)
        first_failure = None
        if self._state.newcomers.list_awaited(snapshot):
            first_failure = shards.find_failure(QUALIFYING_BATCHES, snapshot.job)
        for tracker in self.trackers:
            tracker.awaits_shard = shards.is_suspended
            if tracker.is_open:
                failure = shards.find_failure(tracker.batches, snapshot.job)
                tracker.awaits_shard = failure is not None
                first_failure = first_failure or failure
        # A shard that can still arrive does not end the job.
        self._shard_failure = None if shards.missing else first_failure
        if shards.missing and not any(map(self._may_earn, self.trackers)):
            shards.is_suspended = True

    def _may_earn(self, tracker: TrackerT) -> bool:
        """Return whether a replica has unpaid steps, or is still at work."""
        return tracker.result().steps > 0 or self.drops.find_wait(tracker) is not None

    # Check the steps.

    def _begin_checks(self) -> bool:
        """Return whether the steps that have arrived should be checked now. If so, first check the storage."""
        if self._state.snapshot.job.has_ended or not self.can_compute:
            return False
        self.drops.check_storage()
        return True

    def _check_replica(self, index: int, *, is_past_deadline: bool = False) -> bool:
        """Check the next step of `trackers[index]`, and act on the result. Return whether anything has changed.

        Args:
            is_past_deadline: Whether a swarm waits for no more updates, so that an incomplete step is about to be late.
        """
        tracker = self.trackers[index]
        if self._lacks_audits(tracker):
            # The tensors of accepted steps are not kept, so check this replica's round again from its start.
            self.trackers[index] = self._make_tracker(tracker.replica_plan)
            return True
        if not tracker.is_open:
            return False

        status = tracker.check_next_step(self._always_audited)
        if status is StepStatus.INCOMPLETE and is_past_deadline:
            status = tracker.check_late_step()
        if status is StepStatus.INCOMPLETE:
            status = self.drops.check_overdue_step(tracker)

        members = tracker.members
        if status is StepStatus.ACCEPTED:
            self._state.clocks.excuse(members, self._session.spec.update_seconds)
        elif status is StepStatus.REFUSED:
            self._accuse(tracker)
        elif status is StepStatus.FAILED:
            self._always_audited.update(members)  # An earlier false step may have caused the failure.
        return status is not StepStatus.INCOMPLETE

    def _lacks_audits(self, tracker: TrackerT) -> bool:
        """Return whether a step was accepted without an audit that has become necessary since."""
        return any(worker in self._always_audited for worker, _ in tracker.unaudited)

    def _accuse(self, tracker: TrackerT) -> None:
        fault = tracker.fault
        assert fault is not None
        self._state.reporter.accuse(tracker.leases[fault.stage], tracker.replica, fault)
        self._always_audited.add(tracker.members[fault.stage])  # Its earlier steps may be false too.
        if fault.trigger is Trigger.QUALIFYING_STEP:
            log.warning("%s", self._context.process.describe_mismatch())
        self._state.clocks.excuse(tracker.members)  # The other stages may have waited for the faulty stage.

    # Decide whether the round can end.

    def _update_due(self) -> RoundEnd | None:
        """Set `due`, and return it. No record is due after the job's end, or while a checkpoint must be uploaded."""
        may_record = not self._state.snapshot.job.has_ended and not self._state.checkpoints.is_awaited
        self.due = self._find_due_end() if may_record else None
        return self.due

    def _summarize(self, *, pays: bool = True) -> RoundSummary:
        """Return what the decision needs to know about the round. With `pays=False`, no step counts."""
        snapshot = self._state.snapshot
        caught = self.drops.find_caught().keys()
        results = []
        compute_ms: dict[LeaseId, int] = {}
        expected = set(snapshot.job.holders)  # The workers from which steps can still come.
        for tracker in self.trackers:
            result = tracker.result()
            is_paid = pays and caught.isdisjoint(tracker.members) and self._is_payable(tracker)
            results.append(result if is_paid else replace(result, steps=0))
            compute_ms |= tracker.compute_ms
            if self.drops.find_wait(tracker) is not None:
                expected.update(result.plan.members)
            elif tracker.is_open or tracker.reports_nan or tracker.is_abandoned:
                expected.difference_update(result.plan.members)
        # Once the wait for a shard is over, the finished steps are paid at once.
        seconds = math.inf if self._state.shards.missing else self._clock.now() - self._began_at
        return RoundSummary(
            results=results,
            drops=self.drops.find_drops(),
            eligible=self._state.newcomers.list_eligible(snapshot) - self._state.auditor.turned_away,
            expected=expected,
            compute_ms=compute_ms,
            failure=self._find_failure(),
            seconds=seconds,
        )

    def _is_payable(self, tracker: TrackerT) -> bool:
        """Return whether a record may pay a replica's accepted steps."""
        if not self.can_compute and self._lacks_audits(tracker):
            return False
        # A worker that has left can be reported only during the slashable period. Its steps are paid only in the first
        # half of that period, so that there is time left to report a false step.
        snapshot = self._state.snapshot
        first_departure = min(snapshot.leases[member].ends_at for member in tracker.members)
        slashable_period = self._session.participant.chain.deployment.slashable_period
        return snapshot.job.time < first_departure + slashable_period // 2

    def _find_failure(self) -> Reason | None:
        """Return the reason to end the job early, or None."""
        for tracker in self.trackers:
            if tracker.failure is not None:
                return tracker.failure
        if not self.can_compute:
            return Reason.from_error(f"the verifier cannot replay its steps: {self.process_failures[-1]}")
        return self._shard_failure or self._state.newcomers.failure

    # Publish the decision.

    def _list_paid(self, end: RoundEnd) -> list[TrackerT]:
        pairs = zip(self.trackers, end.results, strict=True)
        return [tracker for tracker, result in pairs if result.steps]

    def _publish(
        self,
        end: RoundEnd,
        manifest: bytes,
        *,
        ema: tuple[EmaHistory, ...] = (),
        flagged: tuple[int, ...] = (),
        left_out: tuple[int, ...] = (),
        struck: tuple[int, ...] = (),
    ) -> None:
        """Set `record`, and publish the round's message with the record's checkpoint.

        Args:
            manifest: The manifest of the checkpoint after the paid steps.
            ema, flagged, left_out, struck: As in `RoundMessage`.
        """
        session = self._session
        checkpoints = self._state.checkpoints
        plan = self.start.plan
        paid = self._list_paid(end)
        # A job that ends before its first roster has no checkpoint, as in `send_empty_record`.
        checkpoint = NO_CHECKPOINT if end.last and plan.checkpoint is None else digest_blob(manifest)
        record = build_record(
            plan,
            end.results,
            checkpoint=checkpoint,
            roster=end.roster,
            dropped=end.dropped,
            faulty=end.faulty,
            last=end.last,
        )
        findings = self._state.findings
        message = RoundMessage(
            job=record.job,
            record=record,
            flagged=flagged,
            left_out=left_out,
            struck=struck,
            drops=tuple(end.dropped[worker] for worker in record.dropped),
            findings=tuple(findings[worker] for worker in record.faulty if worker in findings)[:MAX_FINDINGS],
            failure=end.failure,
            ema=ema,
        )

        # Only the last checkpoint's tensors go with the message, because the others can be rebuilt from the updates.
        # The pay of a closed job cannot wait for an upload, so its last checkpoint follows the record.
        is_closed = self._state.snapshot.job.is_closed
        is_result = end.last and not is_closed
        merged = checkpoints.read_updates(manifest) if paid else ()
        state = checkpoints.read_blobs(digest_blob(manifest)) if is_result else [manifest]
        session.publish(message, label=plan.parent, blobs=itertools.chain(merged, state))
        self.record = record
        self._was_closed = is_closed
