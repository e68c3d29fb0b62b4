"""The verifier's loop for one job, which checks the steps behind the workers and votes whenever a round can end.

`verifier.jobs` calls `JobVerifier.run`. It screens each step in the feed and audits some. Each verifier computes the
round record itself and publishes its signature as a vote. When enough votes agree, one verifier submits the record.

A `RoundEnd` is a record that still lacks its checkpoint. `plan.parent` is the digest of the previous record, and so
identifies the round. The verifier signs a record once `verifier.decision` finds it due, its own audits have passed, and
`verifier.peers` awaits no other verifier.

A swarm adds `verifier.newcomers` before the roster, `verifier.cuts` for stragglers, and the merge before the vote. An
awaited worker is *overdue* after its deadline (see `verifier.timeouts`), and *late* if a cut has ended its round first.
"""

from __future__ import annotations

import logging
from collections.abc import Hashable, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from typing import Final

from torch import Tensor

from sentinel_market.network.retry import WarningLog
from sentinel_market.node.job_process import require_working_devices
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import Reason
from sentinel_market.protocol.rounds import ReplicaPlan, ReplicaResult
from sentinel_market.protocol.status import Awaited
from sentinel_market.train.data.shards import ShardError
from sentinel_market.train.engine.checkpoint import Checkpoint
from sentinel_market.train.engine.tensors import NonFiniteError
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import (
    JobUnavailableError,
    ProcessFailedError,
    RecoverableError,
    StoppedError,
    TransactionRejectedError,
)
from verifier.capacity import has_complete_replica, has_threshold
from verifier.checkpoints import CheckpointManager
from verifier.cuts import find_cut, make_cut
from verifier.decision import RoundEnd, RoundState, decide_round_ends
from verifier.evaluation import HeldOutEvaluator
from verifier.newcomers import QUALIFICATION, Newcomers
from verifier.obstacles import StorageCheck
from verifier.peers import Peers
from verifier.replica import JobContext, ReplicaTracker, SoloTracker, StepStatus
from verifier.reporter import Reporter
from verifier.shards import QUALIFYING_BATCHES, ShardCheck
from verifier.swarm import SwarmTracker, clear_spool
from verifier.timeouts import Deadline, WorkerClocks, find_liable
from verifier.votes import RecordSender, publish_vote

log = logging.getLogger(__name__)

MAX_PROCESS_FAILURES: Final = 3
"""When the job's process has failed this often in one round, the verifier votes to end the job."""
_IDLE_SHARE: Final = 1 / 2
"""A job without a complete replica keeps its model for this share of a contact period, for late steps and workers."""


@dataclass(kw_only=True)
class _Round:
    """This verifier's progress in one round.

    Attributes:
        snapshot: The job when the round began.
        feed_id: The id of the feed from which the steps were read. It changes if the coordinator loses the feed.
        is_first_of_feed: Whether this verifier has followed no earlier round in that feed.
        weights: The trained weights with which the round began, by stage.
        start: The whole state at that time. A swarm leaves it on the disk.
        trackers: The accepted steps of each replica of the plan.
        suspects: Every step of these workers is audited.
        voted_for: The records for which this verifier has published a vote.
        held_back: The records that are due, while its vote waits for the passes of other verifiers.
        process_failures: The errors with which the job's process has failed in this round.
        late_before: The workers that were awaited at the previous round's cut.
        has_posted_cut: Whether this verifier has posted its cut.
        is_cut: Whether the threshold's cut was known before the trackers last read the feed.
        manifests: The manifest of the saved checkpoint after each of the results that were due.
        has_diverged: Whether the optimizer step on the merged update has given NaN or Inf.
        shard_failure: The error of a shard that an awaited step needs, once the job no longer waits for it.
    """

    snapshot: JobSnapshot
    feed_id: str | None
    is_first_of_feed: bool
    weights: Sequence[Tensor]
    start: Sequence[Checkpoint]
    trackers: list[ReplicaTracker] = field(default_factory=list)
    began_at: float
    suspects: set[LeaseId]
    voted_for: list[RoundEnd] = field(default_factory=list)
    held_back: list[RoundEnd] = field(default_factory=list)
    process_failures: list[ProcessFailedError] = field(default_factory=list)
    late_before: set[LeaseId] = field(default_factory=set)
    has_posted_cut: bool = False
    is_cut: bool = False
    manifests: dict[tuple[ReplicaResult, ...], bytes] = field(default_factory=dict)
    has_diverged: bool = False
    shard_failure: Reason | None = None

    @property
    def late(self) -> set[LeaseId]:
        """The workers that are awaited at the cut, or none before it."""
        return {worker for tracker in self.trackers if self.is_cut and (worker := tracker.awaited_worker) is not None}

    @property
    def accepted(self) -> list[SwarmTracker]:
        """A swarm's replicas whose update is accepted."""
        return [tracker for tracker in self.trackers if isinstance(tracker, SwarmTracker) and tracker.result().steps]

    @property
    def can_compute(self) -> bool:
        """Whether the job's process is still worth starting again."""
        return len(self.process_failures) < MAX_PROCESS_FAILURES

    @property
    def failure(self) -> Reason | None:
        """The failure that ends the job early, or None."""
        for tracker in self.trackers:
            if tracker.failure is not None:
                return tracker.failure
        if not self.can_compute:
            return Reason.from_error(f"a verifier cannot replay its steps: {self.process_failures[-1]}")
        return Reason(cause=Cause.DIVERGED) if self.has_diverged else self.shard_failure


@dataclass(frozen=True, kw_only=True)
class _Wait:
    """The wait for the worker that holds up a replica, or for a swarm's newcomer.

    Attributes:
        message: A value that changes with each message of the worker that arrives.
        is_liable: Whether the worker is dropped at the deadline. Otherwise the replica is given up without blame.
    """

    worker: LeaseId
    message: Hashable
    deadline: Deadline
    is_liable: bool

    @property
    def is_overdue(self) -> bool:
        """Whether the deadline has passed."""
        return self.deadline.seconds_left <= 0


class JobVerifier:
    """One verifier's state in one job: the current round, each worker's delay, and the other verifiers' conduct."""

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._session = context.session
        self._spec = context.session.spec
        self._reporter = Reporter(context.session, context.qualifications)
        self._checkpoints = CheckpointManager(context.session, context.stages)
        self._storage = StorageCheck(context, self._checkpoints)
        self._shards = ShardCheck(context)
        self._evaluator = HeldOutEvaluator(context, self._checkpoints)
        self._peers = Peers(context)
        self._newcomers = Newcomers(context)
        self._round: _Round | None = None
        self._sender = RecordSender(context.session.participant, context.session.feed)
        self._contact_seconds = context.session.participant.chain.network.contact_seconds
        self._clock = context.session.participant.clock
        # The clocks wait for messages, and an update covers all its local steps.
        timeouts = replace(self._spec.rounds, step_seconds=self._spec.update_seconds)
        self._clocks = WorkerClocks(timeouts, self._contact_seconds, self._clock)
        self._warnings = WarningLog(log)
        self._idle_record: str | None = None
        self._busy_at = self._clock.now()
        # The error that kept the job's process from restarting in the last iteration.
        self._obstacle: str | None = None

    def run(self) -> str | None:
        """Verify until the job has ended or is idle, or `stopping` is set.

        Returns:
            For an idle job, the digest of its newest record. It has no complete replica, and nothing is unrecorded.

        Raises:
            MalformedError: A recorded checkpoint or roster does not fit the job.
            ProcessFailedError, RecoverableError: The first round cannot begin.
            DeviceError: The device no longer works.
        """
        with closing(self._checkpoints):
            is_active = True
            while is_active and not self._session.participant.stopping.is_set():
                is_active = self.advance()
        self._session.flush()
        return self._idle_record

    def advance(self) -> bool:
        """Run one iteration of the loop, and return whether the job needs another. Raises the errors of `run`."""
        session = self._session
        snapshot = session.snapshot
        try:
            # Each record on the chain begins a new round, from the record's checkpoint.
            current = self._sync_round(snapshot)
            self._read_shards(current, snapshot)
            self._clocks.observe(snapshot.job, is_watching=self._is_watching(snapshot))
            self._publish_status(current, snapshot)
            if self._evaluator.is_behind:  # Otherwise evaluations wait until there is no step to check.
                self._evaluator.evaluate_part(snapshot)
                if self._spec.is_swarm:  # A single iteration can accept any number of its steps.
                    return True

            # Screen and audit all steps that have arrived.
            is_running = not snapshot.job.has_ended
            if is_running and self._check_next_steps(current, snapshot):
                return True

            # Vote for each record that is due. A swarm whose stragglers have had their time gets a cut.
            may_vote = is_running and not self._checkpoints.is_awaited
            due_records = self._find_due_round_ends(current, snapshot) if may_vote else []
            if not self._vote(current, snapshot, due_records):
                return True
            if may_vote and not due_records:
                self._cut_if_due(current, snapshot)

            # Send a record that has enough votes. The contract pays its steps, and applies its drops.
            if is_running:
                self._sender.send_if_due(snapshot)

            self._evaluator.evaluate_part(snapshot)
            if snapshot.job.has_ended and self._evaluator.is_idle and not self._has_last_uploads():
                return False
            self._wait_for_change(current, snapshot, due_records)
            is_idle = not due_records and self._is_idle(current, snapshot)
            if is_idle and self._checkpoints.hand_over(snapshot, self._evaluator.best):
                self._idle_record = snapshot.plan.parent
        except (RecoverableError, TransactionRejectedError, JobUnavailableError) as error:
            if self._round is None:
                raise
            if snapshot.job.has_ended and not self._reporter.is_uploading:
                return False
            self._clocks.observe(snapshot.job, is_watching=False)
            self._obstacle = str(error) if isinstance(error, JobUnavailableError) else None
            self._warnings.warn(error)
            session.wait()
        except ShardError as error:
            self._clocks.observe(snapshot.job, is_watching=False)
            self._context.presence.set("queued", str(error))
            self._warnings.warn(error)
            session.wait()
        except ProcessFailedError as error:
            self._note_process_failure(error, snapshot)
        except StoppedError:
            return False
        return self._idle_record is None

    @property
    def _refusal(self) -> str | None:
        """The error with which the coordinator refuses this verifier's uploads, or None."""
        return self._session.outbox.refusal or self._storage.refusal

    def _has_last_uploads(self) -> bool:
        """Return whether evidence, or the best checkpoint with the last loss, is still on its way."""
        outbox = self._session.outbox
        return self._reporter.is_uploading or not (outbox.refusal or outbox.is_empty(self._session.feed.id))

    def _note_process_failure(self, error: ProcessFailedError, snapshot: JobSnapshot) -> None:
        """Count a failure against the job, unless the device is at fault. The next computation starts a new process."""
        if self._round is None:
            raise error
        require_working_devices(self._session.participant.devices)
        self._round.process_failures.append(error)
        consequence = "It is started again" if self._round.can_compute else "This verifier votes to end the job"
        log.warning("Job %d: %s. %s.", snapshot.job.number, error, consequence)

    def _sync_round(self, snapshot: JobSnapshot) -> _Round:
        """Return the current round. Begin a new one after a record, and when the coordinator has lost the feed."""
        current = self._round
        session, plan = self._session, snapshot.plan
        if current is not None and (current.snapshot.plan.parent, current.feed_id) == (plan.parent, session.feed.id):
            return current

        feed_id = session.feed.id
        start = [] if self._spec.is_swarm else list(self._checkpoints.load(snapshot))
        weights = [state.weights for state in start or self._checkpoints.load(snapshot)]
        is_new_feed = current is None or current.feed_id != feed_id
        # A vote from before a loss can still become a record, so the round after the first one is checked too.
        if is_new_feed or (current is not None and current.is_first_of_feed):
            self._checkpoints.upload_if_lost(snapshot)
        self._checkpoints.upload_if_due(snapshot)
        obsolete_labels = []
        if current is not None and current.snapshot.plan.parent != plan.parent:
            obsolete_labels.append(current.snapshot.plan.parent)
            self._checkpoints.keep_only([digest_blob(self._checkpoints.newest), *self._evaluator.list_candidates()])
            clear_spool(session)
        session.outbox.release(obsolete_labels)  # This also deletes the files that an earlier process has left.
        self._context.checker.begin_round(len(plan.replicas))
        self._shards.begin_round()
        self._clocks.witnessed.clear()
        self._busy_at = self._clock.now()
        # No other worker can have a step audited.
        self._context.qualifications.keep_only(snapshot.leases, self._newcomers.evidence)
        begun = _Round(
            snapshot=snapshot,
            feed_id=feed_id,
            is_first_of_feed=is_new_feed,
            weights=weights,
            start=start,
            began_at=self._clock.now(),
            suspects=set(self._reporter.accused),
            late_before=set() if current is None or is_new_feed else current.late,
        )
        begun.trackers = [self._make_tracker(begun, replica) for replica in plan.replicas]
        self._round = begun
        if plan.checkpoint is not None:
            job = snapshot.job
            log.info("Job %d: %d/%d steps verified.", job.number, plan.recorded_steps, job.terms.steps)
            self._evaluator.schedule(snapshot, weights)
        return begun

    def _make_tracker(self, current: _Round, replica: ReplicaPlan) -> ReplicaTracker:
        if self._spec.is_swarm:
            return SwarmTracker(self._context, current.snapshot, replica, weights=current.weights)
        return SoloTracker(self._context, current.snapshot, replica, start=current.start)

    def _read_shards(self, current: _Round, snapshot: JobSnapshot) -> None:
        """Read the data of all awaited steps, or note why that fails. Raises MissingShardError while it may come."""
        failure = None
        if self._newcomers.list_awaited(snapshot):
            failure = self._shards.find_failure(QUALIFYING_BATCHES, snapshot.job)
        for tracker in current.trackers:
            tracker.lacks_data = False
            if tracker.is_open and (own := self._shards.find_failure(tracker.batches, snapshot.job)):
                tracker.lacks_data, failure = True, failure or own
        current.shard_failure = failure

    def _check_next_steps(self, current: _Round, snapshot: JobSnapshot) -> bool:
        """Check the next step of each replica, where it has arrived. Return whether anything has changed."""
        if not current.can_compute or self._may_defer_steps(current, snapshot):
            return False
        self._check_storage(current, snapshot)
        newcomers = [] if current.shard_failure else self._newcomers.check(snapshot)
        self._clocks.excuse(newcomers)
        is_cut = self._spec.is_swarm and find_cut(self._session, snapshot) is not None
        has_progressed = bool(newcomers) or is_cut != current.is_cut
        current.is_cut = False  # Until all that precedes the cut is read, nobody is late.
        for index, tracker in enumerate(current.trackers):
            if self._lacks_audits(current, tracker, snapshot):
                # The accepted steps are not kept, so check this replica's round again from its start.
                current.trackers[index] = self._make_tracker(current, tracker.replica_plan)
                has_progressed = True
            elif tracker.is_open:
                has_progressed |= self._check_next_step(current, tracker, snapshot, is_cut=is_cut)
        current.is_cut = is_cut
        return has_progressed

    def _may_defer_steps(self, current: _Round, snapshot: JobSnapshot) -> bool:
        """Return whether further steps can wait with the vote. Each would need another last audit, and another pass."""
        return (
            bool(current.held_back)
            and not self._peers.is_ahead(snapshot)
            and not any(self._peers.find_disputed(snapshot, tracker) for tracker in current.trackers)
            and current.held_back == self._find_due_round_ends(current, snapshot)
        )

    def _lacks_audits(self, current: _Round, tracker: ReplicaTracker, snapshot: JobSnapshot) -> bool:
        """Return whether a step was accepted without an audit, although it is disputed or its worker is a suspect.

        Once the replica has a fault, this first makes a suspect of every accused worker.
        """
        disputed = self._peers.find_disputed(snapshot, tracker)
        if tracker.fault is not None:
            # Steps after the fault cannot be replayed. Auditing all accused leads every verifier to the same fault.
            current.suspects |= self._reporter.accused | {worker for worker, _ in disputed}
        return any(worker in current.suspects or (worker, cursor) in disputed for worker, cursor in tracker.unaudited)

    def _check_storage(self, current: _Round, snapshot: JobSnapshot) -> None:
        """Forgive the workers' delays if the coordinator lacks a blob that they need, or refuses their uploads."""
        waits = [wait for wait in self._list_waits(current, snapshot) if wait.is_liable]
        keys = {snapshot.leases[wait.worker].key for wait in waits}
        is_reported = any(seen.key in keys and seen.status.reason for seen in self._context.presence.statuses)
        overdue = {wait.worker for wait in waits if wait.is_overdue} | (current.late & current.late_before)
        batches = [tracker.batches for tracker in current.trackers if tracker.awaited_worker in overdue]
        if not overdue.isdisjoint(self._newcomers.list_awaited(snapshot)):
            batches.append(QUALIFYING_BATCHES)
        has_lost_shard = self._shards.find_lost(batches)
        if self._storage.find_obstacle(snapshot, is_overdue=bool(overdue), is_reported=is_reported) or has_lost_shard:
            self._clocks.excuse(snapshot.leases)
            current.late_before.clear()

    def _check_next_step(
        self, current: _Round, tracker: ReplicaTracker, snapshot: JobSnapshot, *, is_cut: bool
    ) -> bool:
        """Check one replica's next step, and act on the result. Return whether the step was complete."""
        members = tracker.replica_plan.members
        accused = {
            worker for worker, cursor in self._peers.find_disputed(snapshot, tracker) if cursor == tracker.cursor
        }
        status = tracker.check_next_step(current.suspects | accused)
        # Before an awaited worker is blamed or called late, look for a false or malformed message that holds it up.
        is_late_twice = is_cut and tracker.awaited_worker in current.late_before
        if (accused or is_late_twice) and status is StepStatus.INCOMPLETE:
            status = tracker.audit_awaited_inputs()
        elif is_cut and status is StepStatus.INCOMPLETE and isinstance(tracker, SwarmTracker):
            status = tracker.check_incomplete_step()
        wait = self._find_wait(tracker, snapshot) if status is StepStatus.INCOMPLETE else None
        if wait is not None and wait.is_overdue and wait.is_liable and not tracker.has_tried_awaited_step:
            # The job, or a false input from another stage, may explain the worker's silence.
            is_job_suspect = self._is_job_suspect(current, wait, snapshot)
            status = tracker.try_awaited_step() if is_job_suspect else tracker.audit_awaited_inputs()

        if status is StepStatus.ACCEPTED:
            self._clocks.excuse(members, self._spec.update_seconds)
            self._peers.find_disputed(snapshot, tracker)  # Refute its accusers before they cause further audits.
        elif status is StepStatus.REFUSED:
            self._publish_fault(tracker)
        elif status is StepStatus.FAILED:
            current.suspects.update(members)  # A false step may have led there.
        return status is not StepStatus.INCOMPLETE

    def _vote(self, current: _Round, snapshot: JobSnapshot, due_records: list[RoundEnd]) -> bool:
        """Sign the due records that have no vote yet, or hold them back while another verifier is still auditing.

        Returns:
            False if these records are out of date: one more poll has brought a step, an audit has failed, or the
            merge has diverged.
        """
        new_records = [record for record in due_records if record not in current.voted_for]
        if new_records:
            self._session.feed.poll()
            if self._check_next_steps(current, snapshot) or not self._audit_before_record(current, snapshot):
                return False
        watched = self._clock.now() - self._clocks.outage_at
        self._peers.exchange_passes(snapshot, new_records[0].results if new_records else (), watched=watched)
        current.held_back = due_records if self._peers.awaited else []
        for record in [] if current.held_back else new_records:
            pairs = zip(current.trackers, record.results, strict=True)
            paid = [tracker for tracker, result in pairs if result.steps]
            try:
                if record.results not in current.manifests:
                    current.manifests[record.results] = self._save_checkpoint(snapshot, paid)
            except NonFiniteError:
                current.has_diverged = True
                return False
            publish_vote(
                self._session,
                snapshot.plan,
                record,
                manifest=current.manifests[record.results],
                paid=paid,
                flagged=self._context.checker.flagged,
                checkpoints=self._checkpoints,
            )
            current.voted_for.append(record)
        return True

    def _save_checkpoint(self, snapshot: JobSnapshot, paid: Sequence[ReplicaTracker]) -> bytes:
        """Save the state after the steps of these replicas, and return its manifest. Raises NonFiniteError."""
        if not paid:
            return self._checkpoints.newest
        if isinstance(paid[0], SoloTracker):
            return self._checkpoints.save(paid[0].states)
        replicas = [tracker.contributions for tracker in paid if isinstance(tracker, SwarmTracker)]
        return self._checkpoints.save_merged(snapshot, replicas)

    def _audit_before_record(self, current: _Round, snapshot: JobSnapshot) -> bool:
        """Run a single replica's last audit, or audit a swarm's updates that disagree with the others.

        Returns:
            Whether they have passed, and no finding has come meanwhile.
        """
        directions = {tracker.replica_plan.replica: tracker.directions for tracker in current.accepted}
        flags = self._context.checker.find_disagreeing(directions)
        for tracker in current.trackers if current.can_compute else ():
            if tracker.audit_before_record(flags.get(tracker.replica_plan.replica, "")) is StepStatus.REFUSED:
                self._publish_fault(tracker)
                return False
            if self._lacks_audits(current, tracker, snapshot):
                return False
        return True

    def _cut_if_due(self, current: _Round, snapshot: JobSnapshot) -> None:
        """Post a cut once a swarm's round has an update, and this verifier has watched it for `rounds.seconds`."""
        watched = self._clock.now() - max(current.began_at, self._clocks.outage_at)
        if current.accepted and not current.has_posted_cut and watched >= self._spec.rounds.seconds:
            self._session.publish(make_cut(self._session, snapshot), label=snapshot.plan.parent)
            current.has_posted_cut = True

    def _publish_fault(self, tracker: ReplicaTracker) -> None:
        assert tracker.fault is not None
        # A dismissed worker that stays must not get new time in each round that another replica ends.
        is_repeated = tracker.dismissed_worker in self._reporter.accused
        self._reporter.publish(tracker.members[tracker.fault.stage], tracker.replica_plan, tracker.fault)
        if tracker.fault.trigger is Trigger.QUALIFYING_STEP:
            log.warning("%s", self._context.process.describe_mismatch())
        if not is_repeated:  # The other stages may have waited for the guilty one.
            self._clocks.excuse(tracker.replica_plan.members)

    def _find_due_round_ends(self, current: _Round, snapshot: JobSnapshot) -> list[RoundEnd]:
        """Gather the state of all replicas, and return the records that this verifier should sign now."""
        trackers = current.trackers
        faulty = self._newcomers.list_refused(snapshot)
        dismissed: dict[LeaseId, Reason] = {}
        timed_out = {
            wait.worker: Reason(cause=wait.deadline.cause)
            for wait in self._list_newcomer_waits(snapshot)
            if wait.is_overdue
        }
        compute_ms: dict[LeaseId, int] = {}
        expected = set(snapshot.job.holders)
        for tracker in trackers:
            if tracker.fault is None:  # Verifiers may have found a fault before or after they accepted the step.
                compute_ms |= tracker.compute_ms
            members = tracker.replica_plan.members
            if current.is_cut and tracker.is_open:  # The late worker comes last, so it cannot keep its neighbours.
                compute_ms |= dict.fromkeys(members, 0)
            if (fault := tracker.fault) is not None:
                (faulty if tracker.dismissed_worker is None else dismissed)[members[fault.stage]] = fault.to_drop()
            if (wait := self._find_wait(tracker, snapshot)) is not None:
                expected.update(members)
                if reason := self._find_timeout(current, tracker, wait, snapshot):
                    timed_out[wait.worker] = Reason(cause=reason)
            elif tracker.is_open:
                expected.difference_update(members)
        state = RoundState(
            results=[self._payable_result(current, tracker, snapshot) for tracker in trackers],
            faulty=faulty,
            dismissed=dismissed,
            admitted=self._newcomers.list_admitted(snapshot),
            expected=expected,
            timed_out=timed_out,
            compute_ms=compute_ms,
            failure=current.failure or self._newcomers.failure or self._evaluator.failure,
            seconds=self._clock.now() - current.began_at,
            is_cut=current.is_cut,
            late=current.late,
        )
        return decide_round_ends(self._spec, snapshot.plan, snapshot.job, state=state)

    def _find_timeout(
        self, current: _Round, tracker: ReplicaTracker, wait: _Wait, snapshot: JobSnapshot
    ) -> Cause | None:
        """Return the reason to drop the worker that holds up a replica, or None if it has more time."""
        if wait.is_overdue and wait.worker == tracker.dismissed_worker:
            return Cause.STAYED
        if wait.is_overdue and (tracker.has_tried_awaited_step or not self._is_job_suspect(current, wait, snapshot)):
            return wait.deadline.cause
        is_late_twice = wait.is_liable and wait.worker in current.late & current.late_before
        # Another stage may have used up the round.
        if is_late_twice and self._clocks.is_slowest(wait.worker, tracker.replica_plan.members):
            return Cause.LATE_TWICE
        return None

    def _payable_result(self, current: _Round, tracker: ReplicaTracker, snapshot: JobSnapshot) -> ReplicaResult:
        """Return a replica's accepted steps, or zero steps if it is too late to pay them, or a due audit is missing.

        After a worker has left, it can still be reported during the slashable period. Its steps are paid only in the
        first half of that period, so that there is time left to report a false one.
        """
        first_departure = min(snapshot.leases[member].ends_at for member in tracker.replica_plan.members)
        slashable_period = self._session.participant.chain.deployment.slashable_period
        is_in_time = snapshot.job.time < first_departure + slashable_period // 2
        is_trusted = current.can_compute or not self._lacks_audits(current, tracker, snapshot)
        is_payable = is_in_time and is_trusted and not current.has_diverged
        return tracker.result() if is_payable else replace(tracker.result(), steps=0)

    def _list_waits(self, current: _Round, snapshot: JobSnapshot) -> list[_Wait]:
        waits = (self._find_wait(tracker, snapshot) for tracker in current.trackers)
        return [*filter(None, waits), *self._list_newcomer_waits(snapshot)]

    def _list_newcomer_waits(self, snapshot: JobSnapshot) -> list[_Wait]:
        statuses = self._context.presence.statuses
        return [
            _Wait(
                worker=worker,
                message=QUALIFICATION,
                deadline=self._clocks.deadline(snapshot.leases[worker], QUALIFICATION, statuses, has_left=False),
                is_liable=True,
            )
            for worker in self._newcomers.list_awaited(snapshot)
        ]

    def _find_wait(self, tracker: ReplicaTracker, snapshot: JobSnapshot) -> _Wait | None:
        """Return the wait for a replica's next message or for a dismissed worker's departure, or None."""
        if (worker := tracker.awaited_worker or self._find_overstaying(tracker, snapshot)) is None:
            return None
        holders = snapshot.job.holders
        members = [snapshot.leases[member] for member in tracker.replica_plan.members]
        liable = find_liable(members, snapshot.job, self._clocks.witnessed)
        is_staffed = all(member.id in holders for member in members)
        deadline = self._clocks.deadline(
            snapshot.leases[worker],
            tracker.awaited_message,
            self._context.presence.statuses,
            has_left=snapshot.job.is_closed or not is_staffed,
        )
        wait = _Wait(worker=worker, message=tracker.awaited_message, deadline=deadline, is_liable=worker in liable)
        if wait.is_overdue and not wait.is_liable:
            return None
        # In a closed swarm, each stage leaves as soon as it has delivered, and the others may still be at work.
        is_finishing = self._spec.is_swarm and snapshot.job.is_closed and worker in holders
        if not (is_staffed or is_finishing) and (not liable or self._clocks.is_disputed(deadline)):
            return None
        return wait

    def _find_overstaying(self, tracker: ReplicaTracker, snapshot: JobSnapshot) -> LeaseId | None:
        """Return a replica's dismissed worker, if it still holds its slot although the contract lets it leave."""
        job, worker = snapshot.job, tracker.dismissed_worker
        if worker is None or worker not in job.holders:
            return None
        min_hold_period = self._session.participant.chain.deployment.min_hold_period
        return worker if job.time >= job.holders[worker].claimed_at + min_hold_period else None

    def _is_job_suspect(self, current: _Round, wait: _Wait, snapshot: JobSnapshot) -> bool:
        """Return whether the job itself may be why a worker is overdue.

        It is not if another replica has delivered, or if the worker has lost contact without having given up the job.
        """
        key = snapshot.leases[wait.worker].key
        states = [seen.status.state for seen in self._context.presence.statuses if seen.key == key]
        return not current.accepted and (wait.deadline.cause is not Cause.LOST_CONTACT or "skipping" in states)

    def _is_watching(self, snapshot: JobSnapshot) -> bool:
        """Return whether this verifier is connected and can vote, and enough verifiers work to sign a record."""
        presence, account = self._context.presence, self._session.participant.account
        has_verifiers = has_threshold(
            snapshot.job, presence.statuses, ["working"], account=account, contact_seconds=self._contact_seconds
        )
        can_vote = self._session.is_connected and self._refusal is None and not self._checkpoints.is_awaited
        return can_vote and presence.is_current and has_verifiers

    def _publish_status(self, current: _Round, snapshot: JobSnapshot) -> None:
        if (obstacle := self._obstacle or self._refusal or self._checkpoints.obstacle) is not None:
            self._context.presence.set("queued", obstacle)
            self._obstacle = None
            return
        awaited = []
        for wait in self._list_waits(current, snapshot):
            if wait.is_liable:
                seconds = int(self._clocks.waited(wait.worker, wait.message))
                seconds_left = max(0, int(wait.deadline.seconds_left))
                awaited.append(Awaited(worker=wait.worker, seconds=seconds, seconds_left=seconds_left))
        awaited.sort(key=lambda entry: entry.seconds_left)
        self._context.presence.set("working", self._sender.describe_failure(snapshot), awaited=awaited)

    def _wait_for_change(self, current: _Round, snapshot: JobSnapshot, due_records: Sequence[RoundEnd]) -> None:
        """Wait for a change on the chain or in the feed, and add the time to the clock of each awaited worker.

        No clock runs while this verifier is not watching or awaits a pass, or a record without timeouts is due.
        """
        seconds = self._session.wait()
        if not self._is_watching(snapshot):
            return
        self._peers.add_wait(seconds)
        if current.held_back or any(not record.has_timeouts for record in due_records):
            return
        for wait in self._list_waits(current, snapshot):
            self._clocks.add_wait(wait.worker, wait.message, seconds)

    def _is_idle(self, current: _Round, snapshot: JobSnapshot) -> bool:
        """Return whether a job for which no record is due has had nothing to verify for a while."""
        is_busy = (
            has_complete_replica(snapshot.job)
            or any(self._find_wait(tracker, snapshot) for tracker in current.trackers)
            or not self._session.is_connected
            or not self._evaluator.is_idle
            or self._reporter.is_uploading
        )
        if is_busy:
            self._busy_at = self._clock.now()
        return self._clock.now() - self._busy_at > _IDLE_SHARE * self._contact_seconds
