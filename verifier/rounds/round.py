"""One round, from its first step to its record. Start at `Round.advance`.

Each replica delivers one update for each stage, all from the same weights, and then waits. The verifier merges the
updates that arrive before the deadline, and the round's record names the merged update for everybody to apply. The
record only holds the pay. With `--audit all`, the record waits for the replays of `verifier.rounds.follower`.
With `--audit sample`, the replays that release the pay run after the record, in `verifier.audits.auditor`.

A `RoundEnd` is a record that still lacks its checkpoint. `plan.parent` is the digest of the previous record, and so
identifies the round.
"""

import itertools
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cached_property
from typing import Final

from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.costs.fees import OPENING_RECORDS
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import NO_CHECKPOINT, LeaseId, RoundRecord
from sentinel_market.protocol.messages import MAX_FINDINGS, Reason, RoundMessage
from sentinel_market.protocol.rounds import ReplicaPlan, ReplicaResult, build_record, choose_replicas, measure_paces
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ProcessFailedError
from sentinel_market.verification.claims import digest_weights
from sentinel_market.verification.qualifying import QUALIFYING_BATCHES
from verifier.audits.merges import ReplicaMerge
from verifier.audits.proven import ProvenPay
from verifier.rounds.clock import RoundClock
from verifier.rounds.crowd import CrowdCheck
from verifier.rounds.decision import RoundEnd, RoundSummary, decide_round_end, is_grace_half_over, is_past_deadline
from verifier.rounds.drops import DropCheck
from verifier.rounds.merge import merge_updates
from verifier.rounds.pipeline import RoundStart
from verifier.rounds.state import VerifierState
from verifier.rounds.tracker import ReplicaTracker, Status

MAX_PROCESS_FAILURES: Final = 3
"""When the job's process has failed this often in one round, the verifier ends the job."""


class Round:
    """The verifier's progress in one round. The weights and the outer optimizer's state stay on the disk.

    Args:
        has_lost_feed: Whether the coordinator has lost the feed during this round.

    Attributes:
        start: The job on the chain when the round began.
        weights: The trained weights with which the round began, by stage.
        trackers: The work of each replica of the plan.
        due: The end of the round, if a record is due.
        record: The record whose message is published, and which the loop then sends.
        process_failures: The errors with which the job's process has failed in this round.
    """

    def __init__(self, state: VerifierState, *, has_lost_feed: bool) -> None:
        self.start = state.snapshot
        self.weights = [stage.extract_weights() for stage in state.checkpoints.load(state.snapshot)]
        self._state = state
        self._session = state.context.session
        self._clock = self._session.participant.clock
        self._began_at = self._clock.now()
        self._has_lost_feed = has_lost_feed
        self._round_clock = RoundClock(self._session, state.clocks, self.start.plan.parent, has_lost_feed=has_lost_feed)
        self._shard_failure: Reason | None = None
        self._was_closed = False  # Whether the job was closed when `record` was decided.
        self._is_past_deadline = False  # The deadline has passed, and all messages before it are checked.
        self._has_diverged = False  # The merge, or a trial step from the job's weights, has given NaN or Inf.
        self.trackers = [self._make_tracker(replica) for replica in self.start.plan.replicas]
        self.drops = DropCheck(state, self.trackers)
        self._crowd = CrowdCheck(state, self.trackers)
        self.due: RoundEnd | None = None
        self.record: RoundRecord | None = None
        self.process_failures: list[ProcessFailedError] = []

    def advance(self) -> bool:
        """Do the work that is possible now. Return True to be called again at once, or False to wait for news."""
        # 1. Check what has arrived.
        if self._check_work():
            return True

        # 2. Decide whether a record is due, and whom it pays and drops. A finished replay can change both.
        for tracker in self._list_partly_caught():
            tracker.stop_for_replay()
        self.due = end = self._decide()
        if self._check_replays():
            return True
        if end is None or self._must_wait(end):
            return False

        # 3. Take in an update that has just arrived, because it can change the record.
        self._session.feed.poll()
        if self._check_work():
            return True

        # 4. Merge the paid updates. If that gives NaN or Inf, decide again.
        self._state.context.presence.clear_awaited()  # A merge can take minutes, and no worker is to blame for them.
        try:
            manifest, harmful = self._merge(self._list_paid(end))
        except NonFiniteError:
            self._has_diverged = True
            return True

        # 5. Publish the round's message with the merged update. The loop then sends the record.
        self._publish(end, manifest, harmful)
        return False

    @property
    def can_compute(self) -> bool:
        """Whether the job's process is still worth starting again."""
        return len(self.process_failures) < MAX_PROCESS_FAILURES

    @property
    def is_decided(self) -> bool:
        """Whether the round only waits for its record. If the job closes meanwhile, a last record must take its place.

        Only a last record is exempt from the coordinator's usual quota, and a closed job's pay cannot wait for room.
        """
        is_outdated = self._state.snapshot.job.is_closed and not self._was_closed
        return self.record is not None and not is_outdated

    @property
    def awaits_replays(self) -> bool:
        """Whether the record must wait for a replay. Updates whose replays cannot end in time are not recorded."""
        return any(tracker.awaits_replay for tracker in self.trackers) and self._can_await_replays

    @property
    def _can_await_replays(self) -> bool:
        """Whether a record may wait for replays. With `--audit sample`, only if each replica has a caught stage."""
        if not self.can_compute or self._has_diverged or is_grace_half_over(self._state.snapshot.job):
            return False
        return self._session.spec.audits_every_step or self._list_partly_caught() == self.trackers

    def _list_partly_caught(self) -> list[ReplicaTracker]:
        """Return the pipelines in which some workers, but not all, are caught for an earlier round."""
        caught = self.drops.find_caught().keys()
        return [tracker for tracker in self.trackers if 0 < len(caught & tracker.members) < len(tracker.members)]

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
                failure = shards.find_failure(tracker.updates.batches, snapshot.job)
                tracker.awaits_shard = failure is not None
                first_failure = first_failure or failure
        # A shard that can still arrive does not end the job.
        self._shard_failure = None if shards.missing else first_failure
        if shards.missing and not any(map(self._may_earn, self.trackers)):
            shards.is_suspended = True

    def _may_earn(self, tracker: ReplicaTracker) -> bool:
        """Return whether a replica has unpaid steps, or is still at work."""
        return tracker.result().steps > 0 or self.drops.find_wait(tracker) is not None

    # 1. Check what has arrived.

    def _check_work(self) -> bool:
        """Check the qualifying steps, the local steps and the updates. Return whether anything has changed."""
        state = self._state
        if state.snapshot.job.has_ended or not self.can_compute:
            return False
        self.drops.check_storage()
        self._round_clock.save_if_due()
        newcomers = [] if self._shard_failure or state.shards.missing else state.newcomers.check(state.snapshot)
        state.clocks.excuse(newcomers)
        is_over = self._has_deadline_passed()
        has_progressed = bool(newcomers) or is_over != self._is_past_deadline

        # No update is late until all messages before the deadline are checked. Reset first, in case a check raises.
        self._is_past_deadline = False
        for index, tracker in enumerate(self.trackers):
            if tracker.spec != self._find_spec(tracker.plan):  # See `Newcomers.find_class`.
                self.trackers[index] = self._make_tracker(tracker.plan)
        has_progressed |= self._check_replicas(is_past_deadline=is_over)
        has_progressed |= self._check_nan_reports()
        self._is_past_deadline = is_over
        has_progressed |= self._check_weights()
        return has_progressed

    def _check_replicas(self, *, is_past_deadline: bool) -> bool:
        """Check one replica after the other, while the next updates download. Return whether anything has changed."""
        has_progressed = False
        trackers = [tracker for tracker in self.trackers if tracker.is_open]
        downloader = ThreadPoolExecutor(1, "download")
        try:
            for tracker in trackers:
                tracker.start_download(downloader)
            for tracker in trackers:
                try:
                    has_changed = self._check_replica(tracker, is_past_deadline=is_past_deadline)
                finally:
                    tracker.updates.free_rows()  # Only one replica's rows are in memory at a time.
                if has_changed:  # Checking all replicas can take minutes, in which the device should not idle.
                    self._state.auditor.advance(self._state.snapshot)
                    has_progressed = True
        finally:
            downloader.shutdown(cancel_futures=True)
        return has_progressed

    def _check_replica(self, tracker: ReplicaTracker, *, is_past_deadline: bool) -> bool:
        """Check an open replica, and act on the result. Return whether anything has changed."""
        status = tracker.check_work()
        if status is Status.INCOMPLETE and is_past_deadline:
            status = tracker.check_late_work()
        if status is Status.INCOMPLETE:
            status = self.drops.check_overdue_step(tracker)
        return self._act_on(tracker, status)

    def _check_replays(self) -> bool:
        """Keep the devices at the replays before the record, and act on their results. Return whether one has ended."""
        state = self._state
        is_possible = self.can_compute and not state.snapshot.job.has_ended
        requests = [tracker.request_replay() for tracker in self.trackers if is_possible]
        has_progressed = False
        try:
            is_due, busy = self.due is not None, state.auditor.busy_devices
            state.follower.advance(list(filter(None, requests)), is_record_due=is_due, busy_devices=busy)
            for tracker in self.trackers:
                has_progressed |= self._act_on(tracker, tracker.check_replay())
        finally:
            for tracker in self.trackers:
                tracker.updates.free_rows()
        return has_progressed

    def _act_on(self, tracker: ReplicaTracker, status: Status) -> bool:
        """Excuse or accuse a replica's workers after a check. Return whether the check has changed anything."""
        if status is Status.ACCEPTED:
            self._state.clocks.excuse(tracker.members, self._session.spec.update_seconds)
        elif status is Status.REFUSED:
            self._accuse(tracker)
        return status is not Status.INCOMPLETE

    def _accuse(self, tracker: ReplicaTracker) -> None:
        for stage, fault in tracker.faults.items():
            self._state.auditor.add_fault(tracker.leases[stage], tracker.replica, fault)
        self._state.clocks.excuse(tracker.members)  # The other stages may have waited for the faulty stage.

    def _check_nan_reports(self) -> bool:
        """If no replica delivers, compute the local steps of the first that reports NaN or Inf.

        If the steps diverge here too, the job ends. Otherwise a worker has lied, and is dropped.

        Returns:
            Whether local steps were computed.
        """
        reports = [tracker for tracker in self.trackers if tracker.reports_nan]
        # Only the first report is tested, and only while no update has arrived. An update shows that the job works.
        if self._num_delivered or not reports or any(map(self.drops.find_wait, self.trackers)):
            return False
        first = reports[0]
        if first.faults or first.failure:
            return False
        first.check_nan_report()
        if first.faults:
            self._accuse(first)
        return True

    def _check_weights(self) -> bool:
        """After a replay has given NaN or Inf, end the job if a step from the newest weights diverges too.

        The replay alone must not end the job, because a replay can begin from the weights of a much earlier round.

        Returns:
            Whether a step was computed.
        """
        replayer = self._state.replayer
        tracker = next((tracker for tracker in self.trackers if not tracker.awaits_shard), None)
        if tracker is None or not replayer.suspects_divergence or self._has_diverged:
            return False
        try:
            tracker.run_trial_step(self.weights)
            replayer.suspects_divergence = False
        except NonFiniteError:
            self._has_diverged = True
        return True

    def _has_deadline_passed(self) -> bool:
        """Return `is_past_deadline` for this round. Only the missing updates get more time because of an outage."""
        is_complete = self._num_delivered == len(self.trackers)
        if self._round_clock.is_recovering and not is_complete:
            return False
        contact_seconds = self._session.participant.chain.network.contact_seconds
        return is_past_deadline(
            num_delivered=self._num_delivered,
            num_replicas=len(self.trackers),
            seconds=self._age if is_complete else self._round_clock.seconds,
            stated_seconds=self._crowd.early_end.stated_seconds(contact_seconds),
        )

    @property
    def _age(self) -> float:
        """The seconds since the previous record."""
        return self._clock.now() - self._recorded_at

    @property
    def _num_delivered(self) -> int:
        return sum(tracker.result().steps > 0 for tracker in self.trackers)

    def _find_spec(self, replica: ReplicaPlan) -> JobSpec:
        """Return the job in the class of a replica's workers. A mixed job has a single stage."""
        return self._session.spec.in_class(self._state.newcomers.find_class(self.start.leases[replica.members[0]]))

    def _make_tracker(self, replica: ReplicaPlan) -> ReplicaTracker:
        return ReplicaTracker(self._state, self._round_start, replica, spec=self._find_spec(replica))

    @cached_property
    def _round_start(self) -> RoundStart:
        return RoundStart(
            snapshot=self.start,
            weights=self.weights,
            weights_digests=[digest_weights(weights) for weights in self.weights],
            recorded_at=self._recorded_at,
            has_lost_feed=self._has_lost_feed,
        )

    @cached_property
    def _recorded_at(self) -> float:
        """The clock's time of the previous record. After an idle time, that is long before this object was made."""
        job = self.start.job
        age = job.time - self._session.participant.chain.market.get_newest_record_time(job)
        return self._began_at - age

    # 2. Decide whether the round can end.

    def _decide(self) -> RoundEnd | None:
        """Return the end of the round, or None. If the round ends early, stop its pipelines first.

        No record is due after the job's end, or while an upload is awaited.
        """
        snapshot = self._state.snapshot
        if snapshot.job.has_ended or self._state.checkpoints.is_awaited:
            return None
        summary = self._crowd.advance(self._summarize(), self._round_clock.seconds)
        is_delivering = any(tracker.is_open and tracker.has_counted_steps for tracker in self._list_partly_caught())
        if is_delivering and self._can_await_replays:  # The caught worker's drop would waste its neighbours' steps.
            return None
        return decide_round_end(self._session.spec, snapshot.plan, snapshot.job, summary=summary)

    def _summarize(self) -> RoundSummary:
        """Return the facts on which the decision rests."""
        state = self._state
        results = self._list_results()
        awaited = [tracker.awaited_worker for tracker in self.trackers] if self._is_past_deadline else []
        # While a shard is missing, no further round starts: the workers without data would become laggards.
        eligible = set() if state.shards.missing else state.newcomers.list_eligible(state.snapshot)
        return RoundSummary(
            results=results,
            drops=self.drops.find_drops(),
            eligible=eligible - state.auditor.turned_away,
            expected=self._list_expected(),
            step_seconds={worker: times.step for worker, times in self._crowd.list_times().items()},
            failure=self._find_failure(),
            is_past_deadline=self._is_past_deadline,
            late={*filter(None, awaited), *state.clocks.silent_since},
            paces=measure_paces(results, self.start.recent_records),
        )

    def _list_results(self) -> list[ReplicaResult]:
        """Return the steps that a record may pay, by replica."""
        caught, partly_caught = self.drops.find_caught().keys(), self._list_partly_caught()
        results = []
        for tracker in self.trackers:
            is_trusted = caught.isdisjoint(tracker.members) or tracker in partly_caught
            is_paid = not self._has_diverged and is_trusted and self._is_payable(tracker)
            results.append(tracker.result() if is_paid else replace(tracker.result(), steps=0))
        return results

    def _is_payable(self, tracker: ReplicaTracker) -> bool:
        """Return whether a record may pay a replica's accepted steps."""
        if tracker.awaits_replay and not self.awaits_replays:
            return False
        # A worker that has left can be reported only during the slashable period. Its steps are paid only in the first
        # half of that period, so that there is time left to report a false step.
        snapshot = self._state.snapshot
        first_departure = min(snapshot.leases[member].ends_at for member in tracker.members)
        slashable_period = self._session.participant.chain.deployment.slashable_period
        return snapshot.job.time < first_departure + slashable_period // 2

    def _list_expected(self) -> set[LeaseId]:
        """Return the workers from which steps can still come."""
        if self._state.shards.missing:  # Wait only for the replicas that have data.
            return {member for tracker in self.trackers if self._may_earn(tracker) for member in tracker.members}
        expected = set(self._state.snapshot.job.holders)
        for tracker in self.trackers:
            if self.drops.find_wait(tracker) is not None:
                expected.update(tracker.members)
            elif tracker.is_open or tracker.is_abandoned:
                expected.difference_update(tracker.members)
        return expected

    def _find_failure(self) -> Reason | None:
        """Return the reason to end the job early, or None."""
        if self._has_diverged:
            return Reason(cause=Cause.DIVERGED)
        damage = self._state.auditor.find_damage(self._state.snapshot.job)
        for failure in (damage, *(tracker.failure for tracker in self.trackers)):
            if failure is not None:
                return failure
        if not self.can_compute:
            return Reason.from_error(f"the verifier cannot replay its steps: {self.process_failures[-1]}")
        return self._shard_failure or self._state.newcomers.failure

    def _must_wait(self, end: RoundEnd) -> bool:
        """Return whether a due record waits. That of a closed job cannot wait long, or nobody would be paid."""
        if self.awaits_replays:
            return True
        if self._state.snapshot.job.is_closed:
            return False
        auditor = self._state.auditor
        if self.can_compute and (auditor.is_deciding_damage or (auditor.is_disk_full and not end.last)):
            return True
        is_first_roster = self.start.job.rounds < OPENING_RECORDS and not end.last and self._resumes_training(end)
        if is_first_roster and self._state.newcomers.delays_start(self._state.snapshot):
            return True
        if self._list_paid(end):
            most_steps = max(result.steps for result in end.results)
            return end.failure is None and self._age < self._crowd.early_end.find_earliest_record(most_steps)
        # Nobody pays for the gas of a record without work, and any stranger can cause one after the other.
        takes_its_time = not end.last and not self.start.plan.parent_steps
        takes_its_time &= self.start.job.rounds > OPENING_RECORDS and not self._resumes_training(end)
        return takes_its_time and self._age < self._session.spec.rounds.seconds

    def _resumes_training(self, end: RoundEnd) -> bool:
        """Return whether a record gives an idle job a replica. Two such records never follow each other."""
        plan = self.start.plan
        return not plan.replicas and bool(choose_replicas(self._session.spec, end.roster, plan.cursors))

    def _list_paid(self, end: RoundEnd) -> list[ReplicaTracker]:
        pairs = zip(self.trackers, end.results, strict=True)
        return [tracker for tracker, result in pairs if result.steps]

    # 4. Merge.

    def _merge(self, paid: Sequence[ReplicaTracker]) -> tuple[bytes, tuple[int, ...]]:
        """Return the result of `merge_updates`. Also raises NonFiniteError if the job's final weights diverge."""
        checkpoints = self._state.checkpoints
        if not paid:
            return checkpoints.newest, ()
        # Without a process, the loss is not checked. The record then ends the job, and must still pay.
        manifest, harmful = merge_updates(self._state, paid, checks_loss=self.can_compute)
        # No worker trains from the final weights, so only a trial step can show divergence before the job completes.
        steps = self.start.plan.recorded_steps + sum(tracker.steps for tracker in paid)
        if steps == self._session.spec.training.steps and self.can_compute:
            paid[0].run_trial_step(checkpoints.read_weights(digest_blob(manifest)))
        return manifest, harmful

    # 5. Publish.

    def _hand_over(self, paid: Sequence[ReplicaTracker], harmful: tuple[int, ...]) -> int:
        """Queue the replays that follow the record, and return `RoundMessage.lost_flags`."""
        auditor = self._state.auditor
        if isinstance(auditor, ProvenPay):
            return 0
        for tracker in self.trackers:  # A struck replica is replayed even if the record does not pay it.
            if tracker.suspicion is not None:
                auditor.add_strike_out(tracker.store(), tracker.suspicion)
                tracker.updates.free_rows()
        return auditor.add_flags([tracker.recorded for tracker in paid if tracker.recorded], harmful)

    def _publish(self, end: RoundEnd, manifest: bytes, harmful: tuple[int, ...]) -> None:
        """Set `record`, and publish the round's message. The other arguments are the result of `merge_updates`."""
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
        findings, ema_checks = self._state.findings, self._state.ema_checks
        struck = tuple(tracker.replica for tracker in paid if tracker.suspicion)
        lost_flags = self._hand_over(paid, harmful)
        count = self._state.merges.add(self.start.job, record, [_describe_merge(tracker, harmful) for tracker in paid])
        message = RoundMessage(
            job=record.job,
            record=record,
            flagged=tuple(tracker.replica for tracker in paid if tracker.is_flagged),
            left_out=(*harmful, *struck),
            struck=struck,
            lost_flags=lost_flags,
            merged_steps=count.steps,
            drops=tuple(end.dropped[worker] for worker in record.dropped),
            findings=tuple(findings[worker] for worker in record.faulty if worker in findings)[:MAX_FINDINGS],
            failure=end.failure,
            checks=ema_checks.summarize([tracker.members for tracker in self.trackers]),
        )

        # Only the last checkpoint's tensors go with the message, because the others can be rebuilt from the updates.
        # The pay of a closed job cannot wait for an upload, so its last checkpoint follows the record.
        is_closed = self._state.snapshot.job.is_closed
        is_result = end.last and not is_closed
        merged = checkpoints.read_updates(manifest) if paid else ()
        state = checkpoints.read_blobs(digest_blob(manifest)) if is_result else [manifest]
        session.publish(message, label=plan.parent, blobs=itertools.chain(merged, state))
        self._state.follower.close()  # A replay that is still running has missed the record.
        self.record = record
        self._was_closed = is_closed
        self._state.times = self._crowd.list_times()
        if end.postponed:
            self._state.postponed_drops[record.digest()] = end.postponed
        ema_checks.merged = [tracker.members for tracker in paid if tracker.replica not in message.left_out]


def _describe_merge(tracker: ReplicaTracker, harmful: Sequence[int]) -> ReplicaMerge:
    is_harmful = tracker.replica in harmful
    is_merged = not is_harmful and tracker.suspicion is None
    stages = [stage for stage, contribution in enumerate(tracker.contributions) if contribution and is_merged]
    return ReplicaMerge(tracker.steps, stages, is_harmful)
