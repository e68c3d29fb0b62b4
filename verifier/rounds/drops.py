"""The decision to drop a worker. Start at `DropCheck.find_drops`.

Only this module names the workers to drop. The others supply the facts:

| a worker is dropped for | the facts come from |
|---|---|
| a false or malformed update | `tracker`, or after the record, `verifier.audits.auditor` |
| a false qualifying step | `newcomers` |
| one of these faults, if the previous record had no room for the drop | `decision`, as `RoundEnd.postponed` |
| ending its pipeline's steps, or withholding its update there | `pipeline` and `tracker`; see `_find_pipeline_drops` |
| three strikes of the EMA check | `pipeline`, as one of a watch's `offences` |
| adding too little, or staying although it was asked to leave | `protocol.laggards` |
| being overdue, or in a job of pipelines, losing contact between its rounds | `timeouts` |

A silent worker is dropped in four stages:

1. A worker that has all its inputs and has not sent its output is *awaited* (`find_wait`).
2. The loop adds each second of waiting to the worker's clock. After the `Deadline`, the worker is *overdue*.
3. The verifier checks for other causes of the delay: the coordinator (`check_storage`), or the job itself or another
   stage (`check_overdue_step`).
4. `find_drops` names the worker for the next record, with which the contract frees the slot. A worker that has no pay
   yet also loses its deposit.

A pipeline with counted steps skips the third stage, and is stopped. The record waits for the other stages' updates.
"""

from collections.abc import Collection, Hashable, Sequence
from dataclasses import dataclass
from operator import attrgetter

from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.market import Job, Lease, LeaseId
from sentinel_market.protocol.messages import Reason
from sentinel_market.verification.qualifying import QUALIFYING_BATCHES
from verifier.rounds.state import VerifierState
from verifier.rounds.timeouts import Deadline
from verifier.rounds.tracker import ReplicaTracker, Status


@dataclass(frozen=True, kw_only=True)
class Wait:
    """The wait for the worker that holds up a replica, or for a newcomer.

    Attributes:
        message: A key that identifies the awaited message, or None for a newcomer.
        can_blame: Whether the worker is dropped at the deadline. Otherwise the verifier only stops waiting.
    """

    worker: LeaseId
    message: Hashable = None
    deadline: Deadline
    can_blame: bool = True

    @property
    def is_overdue(self) -> bool:
        """Whether the deadline has passed."""
        return self.deadline.seconds_left <= 0


class DropCheck:
    """Finds the workers that one round waits for, and the workers that the round's record drops."""

    def __init__(self, state: VerifierState, trackers: Sequence[ReplicaTracker]) -> None:
        self._state = state
        self._trackers = trackers
        self._clocks = state.clocks
        self._context = state.context

    def find_drops(self) -> dict[LeaseId, Reason]:
        """Return the workers to drop, each with the reason."""
        snapshot = self._state.snapshot
        drops = self._find_idle_drops() | self._find_unwanted_drops()
        caught = self.find_caught()

        # A newcomer must post its qualifying step in time.
        for wait in self._list_newcomer_waits():
            if wait.is_overdue:
                drops[wait.worker] = Reason(cause=wait.deadline.cause)

        for tracker in self._trackers:
            awaited = None if tracker.has_counted_steps else self.find_wait(tracker)
            # Beside a caught worker only replayed steps are recorded. Without any, a drop would burn a deposit.
            is_recorded = caught.keys().isdisjoint(tracker.members) or (tracker.has_true_tensors and tracker.steps > 0)
            for stage, reason in _find_pipeline_drops(tracker, snapshot.job).items():
                worker = tracker.members[stage]
                if is_recorded or snapshot.leases[worker].earned:
                    drops[worker] = reason
            for stage, fault in tracker.faults.items():
                drops[tracker.members[stage]] = fault.to_drop()
            if awaited and awaited.can_blame and awaited.is_overdue and not self._may_be_job_fault(tracker, awaited):
                drops[awaited.worker] = Reason(cause=awaited.deadline.cause)

        for worker in self._state.newcomers.list_refused(snapshot):
            drops[worker] = Reason(cause=Cause.QUALIFYING_STEP)
        drops.update(self._state.postponed_drops.get(snapshot.plan.parent, {}))
        return drops | caught

    def find_caught(self) -> dict[LeaseId, Reason]:
        """Return the workers whose update in an earlier record has failed its replay, or that the court has slashed."""
        state = self._state
        findings = state.findings
        # A slashed worker has nothing left to lose, so its last update must not be merged without a replay.
        slashed = [worker for worker, lease in state.snapshot.leases.items() if lease.slashed and not lease.dropped]
        caught = {}
        for worker in (*slashed, *state.auditor.findings):
            details = findings[worker].reason if worker in findings else "the court has slashed it"
            caught[worker] = Reason(cause=Cause.FAULT, details=details)
        return caught

    def find_wait(self, tracker: ReplicaTracker) -> Wait | None:
        """Return the wait for the worker that holds up a replica, or None if the replica owes nothing more."""
        worker = tracker.awaited_worker
        if worker is None:
            return None
        job = self._state.snapshot.job
        leases = self._state.snapshot.leases
        members = [leases[member] for member in tracker.members]
        is_staffed = all(member.id in job.holders for member in members)
        droppable = find_droppable(members, job, self._clocks.witnessed)
        if not is_staffed:  # A worker that was asked to leave owes no further step.
            droppable -= self._state.snapshot.laggards
        if tracker.has_lost_steps:
            droppable.clear()
        deadline = self._find_deadline(worker, tracker.progress_marker, has_left=job.is_closed or not is_staffed)
        if tracker.has_counted_steps and tracker.is_stepping and not tracker.is_relay_full:
            deadline = min(deadline, self._find_step_deadline(worker, tracker), key=attrgetter("seconds_left"))
        wait = Wait(worker=worker, message=tracker.progress_marker, deadline=deadline, can_blame=worker in droppable)
        if tracker.has_counted_steps:  # Whoever has left, the other stages get their time to deliver.
            return wait
        if wait.is_overdue and not wait.can_blame:
            return None
        if is_staffed:
            return wait

        # In a closed job, each stage leaves as soon as it has delivered, while the others may still be at work.
        if job.is_closed and worker in job.holders:
            return wait
        # A member has left in mid-round. Waiting is useful only if that member can be blamed.
        return wait if droppable else None

    def list_waits(self) -> list[Wait]:
        """Return the waits for all replicas and newcomers."""
        waits = [wait for wait in map(self.find_wait, self._trackers) if wait is not None]
        return waits + self._list_newcomer_waits()

    def check_storage(self) -> None:
        """Forgive the workers' delays if the coordinator lacks a blob that the workers need, or refuses uploads."""
        state, snapshot = self._state, self._state.snapshot
        for tracker in self._trackers:
            if tracker.is_relay_full:
                self._clocks.excuse(tracker.members)
                self._clocks.restart_waits(tracker.members)
        waits = [wait for wait in self.list_waits() if wait.can_blame]
        keys = {snapshot.leases[wait.worker].key for wait in waits}
        # An awaited worker reports an obstacle by giving a reason in its status.
        is_reported = any(seen.key in keys and seen.status.reason for seen in self._context.presence.statuses)
        overdue = {wait.worker for wait in waits if wait.is_overdue}

        batches = [tracker.updates.batches for tracker in self._trackers if tracker.awaited_worker in overdue]
        if overdue.intersection(state.newcomers.list_awaited(snapshot)):
            batches.append(QUALIFYING_BATCHES)
        has_lost_shard = state.shards.find_lost(batches)
        if state.storage.find_obstacle(snapshot, is_overdue=bool(overdue), is_reported=is_reported) or has_lost_shard:
            self._clocks.excuse(snapshot.leases)

    def check_overdue_step(self, tracker: ReplicaTracker) -> Status:
        """Test whether the job, or a malformed input from another stage, explains why a replica's worker is overdue.

        Returns:
            FAILED if the step fails here too, ABANDONED if an input is malformed, and otherwise INCOMPLETE.
        """
        wait = self.find_wait(tracker)
        if tracker.has_counted_steps:
            if wait is not None and wait.is_overdue:  # The record then waits for the other stages' updates.
                tracker.give_up_awaited(Reason(cause=wait.deadline.cause))
            return Status.INCOMPLETE
        if wait is None or not wait.is_overdue or tracker.has_tried_awaited_step:
            return Status.INCOMPLETE
        if not self._may_be_job_fault(tracker, wait):
            return tracker.check_awaited_inputs()
        # Another replica's update would show that the job works, and a trial here could hold up the round's record.
        if any(other and not other.is_overdue for other in map(self.find_wait, self._trackers)):
            return Status.INCOMPLETE
        return tracker.try_awaited_step()

    def _find_idle_drops(self) -> dict[LeaseId, Reason]:
        """Return the drops of the silent workers that nobody awaits, because each would stall a pipeline's next round.

        Only a worker with pay is dropped for this, so that no deposit is burnt.
        """
        job = self._state.snapshot.job
        if job.terms.stages == 1 or job.is_closed:
            return {}
        at_work = {member for tracker in self._trackers if tracker.is_open for member in tracker.members}
        idle = [worker for worker in self._clocks.list_lost() if worker not in at_work]
        return {worker: Reason(cause=Cause.LOST_CONTACT) for worker in idle if job.holders[worker].earned}

    def _find_unwanted_drops(self) -> dict[LeaseId, Reason]:
        """Return the drops of workers that were asked to leave. An unpaid worker gets time, to keep its deposit."""
        job = self._state.snapshot.job
        session = self._context.session
        rounds = session.spec.rounds
        chain = session.participant.chain
        seconds_to_leave = rounds.step_seconds + rounds.timeout_seconds + chain.network.contact_seconds
        drops = {}
        for worker, asked_at in self._clocks.asked_at.items():
            lease = job.holders.get(worker)
            if lease is None or job.is_closed:
                continue
            if lease.earned:
                is_laggard = worker in self._state.snapshot.laggards
                drops[worker] = Reason(cause=Cause.LAGGARD if is_laggard else Cause.BARRED)
            elif job.time > max(asked_at, lease.claimed_at + chain.deployment.min_hold_period) + seconds_to_leave:
                drops[worker] = Reason(cause=Cause.STAYED)
        return drops

    def _may_be_job_fault(self, tracker: ReplicaTracker, wait: Wait) -> bool:
        """Return whether the job itself may be why a worker is overdue, for example because steps are too slow."""
        has_other_delivered = any(other.result().steps for other in self._trackers if other is not tracker)
        if has_other_delivered or tracker.has_tried_awaited_step:
            return False
        if wait.deadline.cause is not Cause.LOST_CONTACT:
            return True
        # A job cannot cut a worker's connection. But a worker also falls silent after it has given up on the job.
        key = self._state.snapshot.leases[wait.worker].key
        return any(seen.key == key and seen.status.state == "skipping" for seen in self._context.presence.statuses)

    def _list_newcomer_waits(self) -> list[Wait]:
        if self._state.shards.missing:  # No qualifying step is checked meanwhile.
            return []
        awaited = self._state.newcomers.list_awaited(self._state.snapshot)
        newcomers = [worker for worker in awaited if worker not in self._state.auditor.turned_away]
        return [Wait(worker=worker, deadline=self._find_deadline(worker, None, has_left=False)) for worker in newcomers]

    def _find_deadline(self, worker: LeaseId, message: Hashable, *, has_left: bool) -> Deadline:
        lease = self._state.snapshot.leases[worker]
        return self._clocks.deadline(lease, message, self._context.presence.statuses, has_left=has_left)

    def _find_step_deadline(self, worker: LeaseId, tracker: ReplicaTracker) -> Deadline:
        """Return the deadline for a pipeline's next tensor or message, which can come long before the round's end."""
        session = self._context.session
        allowed = session.spec.rounds.step_seconds + session.participant.chain.network.contact_seconds
        return Deadline(allowed - self._clocks.waited(worker, tracker.progress_marker), Cause.TOO_SLOW)


def _find_pipeline_drops(tracker: ReplicaTracker, job: Job) -> dict[int, Reason]:
    """Return the stages of a pipeline to drop once its round is over, besides those in `faults`.

    A refused update is a reason to drop the stage. A missing update and an offence that the watch has noted are
    reasons too, unless something else can explain them: NaN, a closed job, a lost feed or a flood.
    """
    watch = tracker.watch
    if watch is None or not tracker.is_finished:
        return {}
    if tracker.is_spoiled:  # No step is recorded, so a drop could cost the liar's victim its deposit.
        return {}
    drops = {stage: fault.to_drop() for stage, fault in tracker.refusals.items()}
    # A neighbour's false tensor can cause NaN or Inf, so only the verifier's own computation shows who is to blame.
    if tracker.nan_reporter is not None and not tracker.steps:
        return drops | dict([tracker.nan_cause] if tracker.nan_cause else [])
    # The submitter chooses when its job closes, and a new feed has the messages in another order.
    if job.is_closed or (tracker.has_lost_steps and not tracker.steps):
        return drops
    if tracker.has_counted_steps and not watch.is_void:
        flooder = watch.find_flooder()
        if flooder is not None and tracker.undelivered:  # The other stages may have counted fewer steps.
            return drops | {flooder: Reason(cause=Cause.MALFORMED, details="it has flooded the feed")}
        drops = dict.fromkeys(tracker.undelivered, Reason(cause=Cause.NO_UPDATE)) | drops
    for stage, offence in watch.offences.items():
        if not (tracker.has_true_tensors and offence.cause is Cause.STRUCK):  # The replay has shown a false alarm.
            drops[stage] = offence
    return drops


def find_droppable(members: Sequence[Lease], job: Job, witnessed: Collection[LeaseId]) -> set[LeaseId]:
    """Return the members of a replica that can be dropped for keeping the replica waiting.

    A worker that leaves must still finish the round. If several members have left, only the first to leave is blamed.
    Nobody is blamed unless the verifier saw every departed member in its slot during the round.

    Args:
        witnessed: The workers that the verifier has seen in their slots in this round, and watched since.
    """
    holders = job.holders
    departed = [member for member in members if member.id not in holders]
    if job.is_closed:  # Workers stop when the job closes, and the submitter chooses that moment.
        return set()
    if not departed:
        return {member.id for member in members}
    if any(member.id not in witnessed for member in departed):
        return set()
    first_departure = min(member.ends_at for member in departed)
    return {member.id for member in departed if member.ends_at == first_departure}
