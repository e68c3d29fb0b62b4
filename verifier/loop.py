"""The verifier's loop for one job. It checks the steps behind the workers, and votes whenever a round can end.

`verifier.service` calls `JobVerifier.run`. Workers publish their steps in the *feed*, the job's message list at the
coordinator. The verifier screens each step for statistical outliers, and audits (replays) some. A round ends with a
*round record*: a transaction that pays the accepted steps, drops faulty workers, and fixes the *plan* of the next
round, with its checkpoint and its workers. Each verifier computes that record itself, and publishes its signature as a
vote. When enough votes agree, one verifier sends the record to the chain.

A `RoundEnd` is a record that still lacks its checkpoint. `plan.parent` is the digest of the previous record, and so
identifies the round. A `GenerationId` identifies a worker: it is the n-th worker that has held a certain slot.
"""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from sentinel_market.protocol.market import GenerationId
from sentinel_market.protocol.messages import (
    DIVERGED_REASON,
    MAX_INDEX_BYTES,
    CheckpointManifest,
    FindingMessage,
    VoteMessage,
)
from sentinel_market.protocol.rounds import ReplicaResult
from sentinel_market.runtime.job_process import require_working_devices
from sentinel_market.runtime.retry import WarningLog
from sentinel_market.runtime.snapshot import JobSnapshot
from sentinel_market.training.checkpoint import Checkpoint, max_checkpoint_bytes
from sentinel_market.utils.errors import (
    JobUnavailableError,
    ProcessFailedError,
    RecoverableError,
    StoppedError,
    TransactionRejectedError,
)
from verifier.decision import RoundEnd, RoundState, decide_round_ends
from verifier.evaluation import HeldOutEvaluator
from verifier.replica import JobContext, ReplicaTracker, StepStatus
from verifier.reporter import Reporter
from verifier.votes import find_quorum, publish_vote

log = logging.getLogger(__name__)

# Verifiers take turns to send a record. Each waits this long for the one before it.
_SEND_DELAY_SECONDS: Final = 3.0
MAX_PROCESS_FAILURES: Final = 3
"""When the job's process has failed this often in one round, the verifier votes to end the job."""


@dataclass(kw_only=True)
class _Round:
    """This verifier's progress in one round. Times are those of `time.monotonic`.

    Attributes:
        snapshot: The job when the round began.
        feed_id: The id of the feed from which the steps were read. It changes if the coordinator loses the feed.
        start: The checkpoint with which the round began, by stage.
        trackers: The accepted steps of each replica of the plan.
        voted_for: The records for which this verifier has published a vote.
        send_at: When it is this verifier's turn to send a record, once that has enough votes.
        unanswered_seconds: The time that it has waited for a record that is due.
        process_failures: The errors with which the job's process has failed in this round.
    """

    snapshot: JobSnapshot
    feed_id: str | None
    start: Sequence[Checkpoint]
    trackers: list[ReplicaTracker]
    began_at: float = field(default_factory=time.monotonic)
    voted_for: list[RoundEnd] = field(default_factory=list)
    send_at: float | None = None
    unanswered_seconds: float = 0.0
    process_failures: list[ProcessFailedError] = field(default_factory=list)

    @property
    def can_compute(self) -> bool:
        """Whether the job's process is still worth starting again."""
        return len(self.process_failures) < MAX_PROCESS_FAILURES

    @property
    def failure(self) -> str | None:
        """Why the job cannot go on, or None."""
        if any(tracker.has_diverged for tracker in self.trackers):
            return DIVERGED_REASON
        if not self.can_compute:
            return f"a verifier cannot replay its steps: {self.process_failures[-1]}"
        return None


class JobVerifier:
    """One verifier's state in one job: the current round, each worker's delay, and the workers under suspicion."""

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._session = context.session
        self._spec = context.session.spec
        self._reporter = Reporter(context.session, context.qualifications)
        self._evaluator = HeldOutEvaluator(context)
        self._round: _Round | None = None
        # The seconds that each worker has kept this verifier waiting, beyond what its steps allow.
        self._delays: dict[GenerationId, float] = defaultdict(float)
        # Every step of these workers is audited.
        self._suspects: set[GenerationId] = set()

    def run(self) -> None:
        """Verify until the job has ended or the program stops.

        Raises:
            MalformedError: A recorded checkpoint or roster does not fit the job.
            ProcessFailedError: The job's process has failed before the first round could begin.
            DeviceError: The device no longer works.
        """
        session = self._session
        warnings = WarningLog(log)
        while not session.participant.stopping.is_set():
            snapshot = session.snapshot
            try:
                # Report violations to the court, once their evidence is uploaded.
                self._reporter.send_reports()

                # Each record on the chain begins a new round, from the record's checkpoint.
                current = self._sync_round(snapshot)

                # Screen and audit all steps that have arrived, and replay the optimizer on those that pass.
                is_running = not snapshot.job.has_ended
                if is_running and self._check_next_steps(current, snapshot):
                    continue

                # Vote for each record that is due, unless one more poll brings a further step, or the audit that
                # each slot gets before a record fails.
                due_records = self._find_due_round_ends(current, snapshot) if is_running else []
                new_records = [record for record in due_records if record not in current.voted_for]
                if new_records:
                    session.feed.poll()
                    if self._check_next_steps(current, snapshot) or not self._audit_before_record(current):
                        continue
                for record in new_records:
                    publish_vote(session, snapshot.plan, record, start=current.start, trackers=current.trackers)
                    current.voted_for.append(record)

                # Send a record that has enough votes. The contract pays its steps, and drops its faulty workers.
                if is_running:
                    self._send_record(current, snapshot)

                self._evaluator.evaluate_if_due(snapshot)
                if snapshot.job.has_ended and self._evaluator.is_idle and not self._reporter.pending:
                    break
                self._wait_for_change(current, snapshot, due_records)
            except (RecoverableError, TransactionRejectedError, JobUnavailableError) as error:
                if snapshot.job.has_ended and not self._reporter.pending:
                    break
                warnings.warn(error)
                session.wait()
            except ProcessFailedError as error:
                self._note_process_failure(error, snapshot)
            except StoppedError:
                break
        session.flush()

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
        start, blobs = self._load_checkpoint(plan.checkpoint or self._spec.start.checkpoint)
        # Keep the checkpoint in case the coordinator loses it, and delete the uploads of the previous round.
        session.outbox.add(plan.parent, blobs=blobs)
        obsolete_labels = []
        if current is not None and current.snapshot.plan.parent != plan.parent:
            obsolete_labels.append(current.snapshot.plan.parent)
        session.outbox.release(obsolete_labels)  # This also deletes the files that an earlier process has left.
        self._context.checker.begin_round()
        self._context.qualifications.keep_only(snapshot.generations)  # No other worker can have a step audited.
        trackers = [ReplicaTracker(self._context, snapshot, replica, start=start) for replica in plan.replicas]
        self._round = _Round(snapshot=snapshot, feed_id=feed_id, start=start, trackers=trackers)
        if plan.checkpoint is not None:
            job = snapshot.job
            log.info("Job %d: %d of %d steps are recorded.", job.number, plan.recorded_steps, job.terms.steps)
            self._evaluator.schedule(snapshot, start, turn=self._turn(snapshot))
        return self._round

    def _load_checkpoint(self, digest: str) -> tuple[list[Checkpoint], list[bytes]]:
        """Return the state of each stage, and the checkpoint's files. An empty digest gives the initial state."""
        session, stages = self._session, self._context.stages
        if not digest:
            return [Checkpoint.initial(model, self._spec.seed) for model in stages], []
        manifest = session.require_blob(digest, "a checkpoint", max_bytes=MAX_INDEX_BYTES)
        stage_digests = CheckpointManifest.for_stages(manifest, len(stages)).stages
        blobs = [
            session.require_blob(stage_digest, "a checkpoint", max_bytes=max_checkpoint_bytes(model.size))
            for model, stage_digest in zip(stages, stage_digests, strict=True)
        ]
        states = [Checkpoint.from_bytes(blob, size=model.size) for model, blob in zip(stages, blobs, strict=True)]
        return states, [*blobs, manifest]

    def _check_next_steps(self, current: _Round, snapshot: JobSnapshot) -> bool:
        """Check the next step of each replica, where it has arrived. Return whether anything has changed."""
        if not current.can_compute:
            return False
        self._suspects |= self._find_accused(snapshot)
        has_progressed = False
        for index, tracker in enumerate(current.trackers):
            if tracker.unaudited & self._suspects:
                # Check this replica's round again from its start, to audit all unrecorded steps of the suspect.
                current.trackers[index] = ReplicaTracker(
                    self._context, current.snapshot, tracker.replica_plan, start=current.start
                )
                has_progressed = True
            elif tracker.is_open:
                has_progressed |= self._check_next_step(tracker)
        return has_progressed

    def _check_next_step(self, tracker: ReplicaTracker) -> bool:
        """Check one replica's next step, and act on the result. Return whether the step was complete."""
        members = tracker.replica_plan.members
        status = tracker.check_next_step(self._suspects)
        if status is StepStatus.INCOMPLETE and self._has_timed_out(tracker):
            # A false input from another stage may be why the worker is silent.
            status = tracker.audit_awaited_inputs()

        if status is StepStatus.ACCEPTED:
            # Each accepted step excuses `step_seconds` of a worker's delay.
            for member in members:
                self._delays[member] = max(0.0, self._delays[member] - self._spec.rounds.step_seconds)
        elif status is StepStatus.REFUSED:
            self._publish_fault(tracker)
        elif status is StepStatus.DIVERGED:
            self._suspects.update(members)  # A false step may have led there.
        return status is not StepStatus.INCOMPLETE

    def _audit_before_record(self, current: _Round) -> bool:
        """Make sure that each slot has had a random audit in this round. Return whether these audits have passed."""
        for tracker in current.trackers if current.can_compute else ():
            if tracker.audit_before_record() is StepStatus.REFUSED:
                self._publish_fault(tracker)
                return False
        return True

    def _publish_fault(self, tracker: ReplicaTracker) -> None:
        assert tracker.fault is not None
        self._reporter.publish(tracker.replica_plan, tracker.fault)
        if tracker.fault.cause == "first step":
            log.warning("%s", self._context.process.describe_mismatch())
        # The other stages may have waited for the guilty one.
        self._delays.update(dict.fromkeys(tracker.replica_plan.members, 0.0))

    def _find_due_round_ends(self, current: _Round, snapshot: JobSnapshot) -> list[RoundEnd]:
        """Gather the state of all replicas, and return the records that this verifier should sign now."""
        trackers = current.trackers
        faulty = {}
        timed_out = {}
        compute_ms: dict[GenerationId, int] = {}
        for tracker in trackers:
            compute_ms |= tracker.compute_ms
            if tracker.fault is not None:
                faulty[tracker.replica_plan.members[tracker.fault.stage]] = tracker.fault.reason
            if tracker.awaited_worker is not None and self._has_timed_out(tracker):
                timed_out[tracker.awaited_worker] = "it was silent, or far below the job's minimum speed"
        state = RoundState(
            results=[self._payable_result(tracker, snapshot) for tracker in trackers],
            faulty=faulty,
            timed_out=timed_out,
            accused=self._find_accused(snapshot),
            compute_ms=compute_ms,
            failure=current.failure,
            seconds=time.monotonic() - current.began_at,
            unanswered_seconds=current.unanswered_seconds,
        )
        return decide_round_ends(self._spec, snapshot.plan, snapshot.job, state=state)

    def _payable_result(self, tracker: ReplicaTracker, snapshot: JobSnapshot) -> ReplicaResult:
        """Return a replica's accepted steps, or zero steps if it is too late to pay them, or a suspect is unaudited.

        After a worker has left, it can still be reported during the slashable period. Its steps are paid only in the
        first half of that period, so that there is time left to report a false one.
        """
        first_departure = min(snapshot.generations[member].ends_at for member in tracker.replica_plan.members)
        slashable_period = self._session.participant.chain.deployment.slashable_period
        is_in_time = snapshot.job.time < first_departure + slashable_period // 2
        is_trusted = tracker.unaudited.isdisjoint(self._suspects)  # It is false only if audits have become impossible.
        return tracker.result() if is_in_time and is_trusted else replace(tracker.result(), steps=0)

    def _send_record(self, current: _Round, snapshot: JobSnapshot) -> None:
        """Send a record that has enough votes, unless another verifier has done so before it is this one's turn."""
        chain = self._session.participant.chain
        if (quorum := find_quorum(self._session.feed.messages(VoteMessage), snapshot, chain.domain)) is None:
            return
        delay = _SEND_DELAY_SECONDS + chain.network.poll_seconds
        if current.send_at is None:
            current.send_at = time.monotonic() + self._turn(snapshot) * delay
        if time.monotonic() < current.send_at:
            return
        try:
            chain.market.close_round(*quorum)
        except TransactionRejectedError as error:
            # These two errors mean that another record came first, or that the time for records is over.
            if error.name not in ("WrongParent", "JobHasEnded"):
                raise
        finally:
            current.send_at = time.monotonic() + delay

    def _wait_for_change(self, current: _Round, snapshot: JobSnapshot, due_records: Sequence[RoundEnd]) -> None:
        """Wait for a change on the chain or in the feed, and add the time to the delay of each awaited worker.

        No worker is blamed while this verifier is disconnected, while a record without timeouts is due, or while the
        worker's replica lacks a member.
        """
        seconds = self._session.wait()
        if not self._session.is_connected:
            return
        is_waiting_for_votes = any(not record.has_timeouts for record in due_records)
        if is_waiting_for_votes:
            current.unanswered_seconds += seconds
            return
        for tracker in current.trackers:
            is_staffed = all(member in snapshot.job.holders for member in tracker.replica_plan.members)
            if tracker.awaited_worker is not None and is_staffed:
                self._delays[tracker.awaited_worker] += seconds

    def _has_timed_out(self, tracker: ReplicaTracker) -> bool:
        """Return whether the worker for which this replica waits has exceeded the delay that the job allows."""
        rounds = self._spec.rounds
        limit = rounds.step_seconds + rounds.timeout_seconds
        return tracker.awaited_worker is not None and self._delays[tracker.awaited_worker] > limit

    def _find_accused(self, snapshot: JobSnapshot) -> set[GenerationId]:
        """Return the workers against which any verifier of the job has published a finding (a refused step)."""
        findings = self._session.feed.messages(FindingMessage)
        published = {signed.message.accused for signed in findings if snapshot.is_verifier(signed.signer)}
        return self._reporter.accused | published

    def _turn(self, snapshot: JobSnapshot) -> int:
        """Return how many verifiers come before this one in the current round. The order rotates with each round."""
        verifiers = snapshot.job.terms.verifiers
        return (verifiers.index(self._session.participant.account) - snapshot.job.rounds) % len(verifiers)
