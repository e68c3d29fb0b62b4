"""The parts that both kinds of round call. Read `verifier.rounds.solo` or `verifier.rounds.swarm` first, for the order.

A subclass implements the abstract methods of `Round`, and overrides no other method.

A `RoundEnd` is a record that still lacks its checkpoint. `plan.parent` is the digest of the previous record, and so
identifies the round. An `AllClearMessage` says that a verifier's audits are over (see `verifier.audits.peers`).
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
from sentinel_market.protocol.market import NO_CHECKPOINT, LeaseId
from sentinel_market.protocol.messages import Reason, VoteMessage
from sentinel_market.protocol.rounds import ReplicaPlan, ReplicaResult, build_record
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ProcessFailedError
from sentinel_market.verification.ema_log import summarize_round
from sentinel_market.verification.qualifying import QUALIFYING_BATCHES
from verifier.rounds.decision import RoundEnd, RoundSummary
from verifier.rounds.drops import DropCheck
from verifier.rounds.state import VerifierState
from verifier.rounds.votes import sign_record
from verifier.steps.tracker import ReplicaTracker, StepStatus

log = logging.getLogger(__name__)

MAX_PROCESS_FAILURES: Final = 3
"""When the job's process has failed this often in one round, the verifier votes to end the job."""

TrackerT = TypeVar("TrackerT", bound=ReplicaTracker)


class Round(ABC, Generic[TrackerT]):
    """This verifier's progress in one round.

    Attributes:
        start: The job on the chain when the round began.
        weights: The trained weights with which the round began, by stage.
        trackers: The accepted steps of each replica of the plan.
        due: The records that could end the round now.
        held_back: The due records, while this verifier's vote waits for the all-clears of other verifiers.
        process_failures: The errors with which the job's process has failed in this round.
    """

    def __init__(self, state: VerifierState, weights: Sequence[Tensor]) -> None:
        self._state = state
        self._context = state.context
        self._session = state.context.session
        self._clock = self._session.participant.clock
        self._began_at = self._clock.now()
        self._always_audited = set(state.reporter.accused)
        self._shard_failure: Reason | None = None
        self._voted_for: list[RoundEnd] = []
        self._manifests: dict[tuple[ReplicaResult, ...], bytes] = {}  # The checkpoint after each set of paid steps.
        self.start = state.snapshot
        self.weights = weights
        self.trackers = [self._make_tracker(replica) for replica in self.start.plan.replicas]
        self.drops = DropCheck(state, self.trackers)
        self.due: list[RoundEnd] = []
        self.held_back: list[RoundEnd] = []
        self.process_failures: list[ProcessFailedError] = []

    @abstractmethod
    def advance(self) -> bool:
        """Do the work that is possible now. Return True to be called again at once, or False to wait for news."""

    @abstractmethod
    def _find_due_ends(self) -> list[RoundEnd]:
        """Return the records that could end the round now, the preferred one first."""

    @abstractmethod
    def _make_tracker(self, replica: ReplicaPlan) -> TrackerT:
        """Return a tracker that begins at the replica's first step of this round."""

    @property
    def can_compute(self) -> bool:
        """Whether the job's process is still worth starting again."""
        return len(self.process_failures) < MAX_PROCESS_FAILURES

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
        if self._state.snapshot.job.has_ended or not self.can_compute or self._may_defer_steps():
            return False
        self.drops.check_storage()
        return True

    def _may_defer_steps(self) -> bool:
        """Return whether new steps can wait for the next round. Each would need another last audit and all-clear."""
        if not self.held_back or self._state.peers.is_ahead(self._state.snapshot):
            return False
        if any(self._find_accusations(tracker) for tracker in self.trackers):
            return False
        return self.held_back == self._find_due_ends()

    def _check_replica(self, index: int, *, is_cut: bool = False) -> bool:
        """Check the next step of `trackers[index]`, and act on the result. Return whether anything has changed.

        Args:
            is_cut: Whether a swarm's deadline for updates is over, so that an incomplete step is about to be late.
        """
        tracker = self.trackers[index]
        if self._lacks_audits(tracker):
            # The tensors of accepted steps are not kept, so check this replica's round again from its start.
            self.trackers[index] = self._make_tracker(tracker.replica_plan)
            return True
        if not tracker.is_open:
            return False

        accused = {worker for worker, cursor in self._find_accusations(tracker) if cursor == tracker.cursor}
        status = tracker.check_next_step(self._always_audited | accused)
        if status is StepStatus.INCOMPLETE and accused:  # Another verifier has refused it, so it may never complete.
            status = tracker.audit_awaited_inputs()
        elif status is StepStatus.INCOMPLETE and is_cut:  # A malformed message may be what holds the worker up.
            status = tracker.decode_incomplete_step()
        if status is StepStatus.INCOMPLETE:
            status = self.drops.check_overdue_step(tracker)

        members = tracker.members
        if status is StepStatus.ACCEPTED:
            self._state.clocks.excuse(members, self._session.spec.update_seconds)
            # Called for its side effect: peers that have wrongly accused this step are ignored from now on.
            self._find_accusations(tracker)
        elif status is StepStatus.REFUSED:
            self._publish_fault(tracker)
        elif status is StepStatus.FAILED:
            self._always_audited.update(members)  # An earlier false step may have caused the failure.
        return status is not StepStatus.INCOMPLETE

    def _find_accusations(self, tracker: TrackerT) -> set[tuple[LeaseId, int]]:
        return self._state.peers.find_accusations(self._state.snapshot, tracker)

    def _lacks_audits(self, tracker: TrackerT) -> bool:
        """Return whether a step was accepted without an audit that has become necessary since."""
        if self._session.spec.audits_only_after_records:
            return False
        accusations = self._find_accusations(tracker)
        if tracker.fault is not None:
            # Steps after the fault cannot be replayed. Auditing all steps of all accused workers leads every verifier
            # to the same, earliest fault.
            self._always_audited |= self._state.reporter.accused | {worker for worker, _ in accusations}
        if accusations & tracker.unaudited:
            return True
        return any(worker in self._always_audited for worker, _ in tracker.unaudited)

    def _publish_fault(self, tracker: TrackerT) -> None:
        fault, reporter = tracker.fault, self._state.reporter
        assert fault is not None
        reporter.publish(tracker.leases[fault.stage], tracker.replica_plan, fault)
        if fault.trigger is Trigger.QUALIFYING_STEP:
            log.warning("%s", self._context.process.describe_mismatch())
        self._state.clocks.excuse(tracker.members)  # The other stages may have waited for the faulty stage.

    # Decide whether the round can end.

    @property
    def _may_vote(self) -> bool:
        return not self._state.snapshot.job.has_ended and not self._state.checkpoints.is_awaited

    def _find_unsigned_ends(self) -> list[RoundEnd]:
        """Update `due`, and return the due records for which this verifier has not voted yet."""
        self.due = self._find_due_ends() if self._may_vote else []
        return [end for end in self.due if end not in self._voted_for]

    def _summarize(self, *, pays: bool = True) -> RoundSummary:
        """Return what the decision needs to know about the round. With `pays=False`, no step counts."""
        snapshot = self._state.snapshot
        caught = self._state.auditor.find_drops(snapshot).keys()  # The workers whose earlier update was false.
        results = []
        compute_ms: dict[LeaseId, int] = {}
        expected = set(snapshot.job.holders)  # The workers from which steps can still come.
        for tracker in self.trackers:
            result = tracker.result()
            is_paid = pays and caught.isdisjoint(tracker.members) and self._is_payable(tracker)
            results.append(result if is_paid else replace(result, steps=0))
            # Some verifiers accept a step before they find its fault. So the times of a faulty replica are ignored, or
            # the verifiers would build different rosters.
            if tracker.fault is None:
                compute_ms |= tracker.compute_ms
            if self.drops.find_wait(tracker) is not None:
                expected.update(result.plan.members)
            elif tracker.is_open or tracker.reports_nan:
                expected.difference_update(result.plan.members)
        # Once the wait for a shard is over, the finished steps are paid at once.
        seconds = math.inf if self._state.shards.missing else self._clock.now() - self._began_at
        return RoundSummary(
            results=results,
            drops=self.drops.find_drops(),
            eligible=self._state.newcomers.list_eligible(snapshot),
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
            return Reason.from_error(f"a verifier cannot replay its steps: {self.process_failures[-1]}")
        return self._shard_failure or self._state.newcomers.failure

    # Vote.

    def _exchange_all_clears(self, ends: Sequence[RoundEnd]) -> bool:
        """Tell the other verifiers that the audits have passed here. Return whether the vote can go ahead."""
        state = self._state
        watched = self._clock.now() - state.clocks.outage_at
        state.peers.exchange_all_clears(state.snapshot, ends[0].results if ends else (), watched=watched)
        self.held_back = self.due if state.peers.awaited else []
        return not self.held_back

    def _list_paid(self, end: RoundEnd) -> list[TrackerT]:
        pairs = zip(self.trackers, end.results, strict=True)
        return [tracker for tracker, result in pairs if result.steps]

    def _vote(self, end: RoundEnd, *, flagged: tuple[int, ...] = (), left_out: tuple[int, ...] = ()) -> None:
        """Sign and publish a record. If it pays any steps, its checkpoint must be in `_manifests`.

        Args:
            flagged: The paid replicas of a swarm that the EMA check has flagged.
            left_out: See `VoteMessage.left_out`.
        """
        session = self._session
        checkpoints = self._state.checkpoints
        plan = self.start.plan
        paid = self._list_paid(end)
        manifest = self._manifests[end.results] if paid else checkpoints.newest
        # A job that ends before its first roster has no checkpoint, as in the vote of an `IdleJobVoter`.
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
        vote = VoteMessage(
            job=record.job,
            record=record,
            signature=sign_record(session.participant, record),
            flagged=flagged,
            left_out=left_out,
            drops=tuple(end.dropped[worker] for worker in record.dropped),
            failure=end.failure,
            ema=summarize_round(tracker.ema_log for tracker in paid),
        )

        # Only the last checkpoint's tensors go with the vote, because the others can be rebuilt from the updates.
        # The pay of a closed job cannot wait for an upload, so its last checkpoint follows the record.
        is_result = end.last and not session.snapshot.job.is_closed
        merged = checkpoints.read_updates(manifest) if paid else ()
        state = checkpoints.read_blobs(digest_blob(manifest)) if is_result else [manifest]
        session.publish(vote, label=plan.parent, blobs=itertools.chain(merged, state))
        self._voted_for.append(end)
