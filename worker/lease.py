"""Hold a lease, and end it without a drop.

Verifiers drop a worker that goes silent, or that leaves before it has done its part of a round. So a worker that wants
to leave stays in contact, waits for the minimum hold, leaves on the chain, and then delivers the steps of the current
round. `worker.loop` and `worker.service` call `LeaseManager.update` between steps and while they wait.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from sentinel_market.network.retry import WarningLog
from sentinel_market.network.stalls import BlockClock, StallWatch
from sentinel_market.node.availability import Availability
from sentinel_market.node.feed import Feed
from sentinel_market.node.participant import Participant
from sentinel_market.node.presence import Presence
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, Lease
from sentinel_market.protocol.messages import VERDICTS_TOPIC, FindingMessage
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.protocol.status import RENEWALS_PER_CONTACT_PERIOD, SeenStatus
from sentinel_market.protocol.waits import CONTACT_PERIODS_TO_LEAVE, Wait, verifier_silence
from sentinel_market.utils.errors import JobUnavailableError, RecoverableError, StoppedError, TransactionRejectedError
from worker.job_selection import Standstill, find_standstill
from worker.pay_tracker import JobNotWorthwhileError, PayTracker

log = logging.getLogger(__name__)

OTHER_REWARDS: Final = "a reward function gives its verifiers another result than this machine"


class JobIdleError(Exception):
    """The job cannot train at present. The worker leaves, and may come back."""


class LeaseManager:
    """Holds one lease of this worker, and decides when to end it.

    Args:
        presence: It must stay open for as long as the slot is held.
        availability: The worker leaves when its owner pauses it, or its working hours end.
        abandoning: When this is set, the worker gives up at once, whatever that costs.
        find_other_work: Returns the number of a job for which to leave this one, or None.

    Attributes:
        reason: The reason for leaving, or None while the worker stays.
        num_steps: The steps that the worker had published at the last `update`.
    """

    def __init__(
        self,
        participant: Participant,
        job: Job,
        lease: Lease,
        *,
        presence: Presence,
        availability: Availability,
        abandoning: threading.Event,
        find_other_work: Callable[[Standstill], int | None],
    ) -> None:
        self.job = job
        self.lease = lease
        self.reason: Exception | None = None
        self.num_steps = 0
        self._participant = participant
        self._presence = presence
        self._availability = availability
        self._abandoning = abandoning
        self._find_other_work = find_other_work
        self._contact_seconds = participant.chain.network.contact_seconds
        self._hold_ends_at = lease.claimed_at + participant.chain.deployment.min_hold_period
        self._warnings = WarningLog(log)
        self._has_left = False
        self._is_excused = False
        # This is the replica's plan in the round in which the worker has left.
        self._last_round: ReplicaPlan | None = None
        self._verifiers_missed_at: float | None = None
        self._next_search = 0.0
        self._verdicts = Feed(participant.coordinator, job.id, VERDICTS_TOPIC)
        self._next_verdicts = 0.0
        blocks = BlockClock(participant.chain.network, participant.clock.now, participant.clock.wall_time)
        self._watch = StallWatch(job, blocks, record_times=[job.time])
        self._wait = Wait()  # The one that was logged last.

    @property
    def last_cursor(self) -> int | None:
        """The cursor up to which a worker that has left must still train, or None."""
        return None if self._last_round is None else self._last_round.cursor + self._last_round.steps

    @property
    def _is_held(self) -> bool:
        holder = self.job.holders.get(self.lease.id)
        # After a reorganization of the chain, the same id can belong to another worker.
        return holder is not None and holder.key == self.lease.key

    def leave(self, reason: Exception) -> None:
        """Decide to leave. The first reason counts."""
        if self.reason is None:
            self.reason = reason
            log.info("Job %d: leaving slot %d: %s.", self.job.number, self.lease.id.slot, reason)

    def report_obstacle(self, error: str | None) -> None:
        """Publish the error of a download or an upload that holds this worker up, or None. The verifiers test it."""
        self._presence.set("working", error or "")

    def excuse(self) -> None:
        """Note that the worker owes no further step."""
        self._is_excused = True

    def update(self, snapshot: JobSnapshot, spec: JobSpec, pay: PayTracker, *, has_delivered: bool = False) -> bool:
        """Act on the job's present state, and return whether there is still anything to do in the slot.

        Args:
            has_delivered: Whether the first step of the current run has been uploaded.
        """
        self.job = job = snapshot.job
        self.num_steps = pay.num_steps
        replica = snapshot.plan.find_replica(self.lease.id)
        is_held = self._is_held
        if self._abandoning.is_set() or (not is_held and self.reason is None):
            return False
        # By then the verifiers would have dropped any neighbour that holds this worker up.
        drop_seconds = spec.update_seconds + max(spec.rounds.timeout_seconds, self._contact_seconds)
        if job.is_closed:  # A swarm's last record pays the round that has begun.
            is_round_open = spec.rules.finishes_round_after_close and not job.has_ended
            return is_round_open and self._finishes_round(replica, pay, drop_seconds)

        statuses = self._presence.statuses if self._presence.is_current else None
        is_verified = statuses is not None and verifier_silence(job, statuses) <= self._contact_seconds
        standstill = find_standstill(job, snapshot.plan, self.lease, statuses or ())
        try:
            if standstill is not None:
                pay.excuse_wait()
            pay.update(snapshot, is_training=replica is not None and standstill is None and is_verified)
        except JobNotWorthwhileError as error:
            self.leave(error)
        self._watch_verifiers(are_missing=statuses is not None and not is_verified)
        if spec.has_code and is_held and not job.holders[self.lease.id].earned:
            self._leave_if_dismissed(snapshot)
        if self._participant.stopping.is_set():
            self._stop()
        elif (pause := self._availability.reason) is not None:
            self.leave(StoppedError(pause))
        if is_held:
            self._log_wait(spec, statuses)
        if self.reason is None:
            self._search(standstill)
            if self.reason is None:
                return True

        if is_held:  # The worker trains on until the chain shows that it has left.
            # Verifiers give a worker that has left no time to catch up, so it stays until its first step has arrived.
            is_catching_up = (
                replica is not None and standstill is None and not (has_delivered or spec.rules.qualifies_newcomers)
            )
            if not (isinstance(self.reason, StoppedError) and is_catching_up and pay.seconds_since_step < drop_seconds):
                self.try_to_leave()
            return not self._is_excused
        return self._finishes_round(replica, pay, drop_seconds)

    def _finishes_round(self, replica: ReplicaPlan | None, pay: PayTracker, drop_seconds: int) -> bool:
        """Return whether the worker still owes steps of the round in which it has left, or the job was closed."""
        if self._last_round is None:
            self._last_round = replica
            pay.excuse_wait()
        is_same_round = replica is not None and replica == self._last_round
        return is_same_round and not self._is_excused and pay.seconds_since_step < 2 * drop_seconds

    def release(self) -> None:
        """Leave the slot if it is still held. This waits for the minimum hold, unless the worker gives up.

        The slot of a closed job is left too, because it would reserve the stake until the last record.
        """
        while not self._has_left:
            try:
                self.job = self._participant.chain.market.get_job(self.job.id)
            except (RecoverableError, TransactionRejectedError) as error:
                self._warnings.warn(error)
            if not self._is_held:
                return
            if self._participant.stopping.is_set():
                self._stop()
            if self.try_to_leave() or self._abandoning.wait(self._participant.idle_seconds):
                return

    def try_to_leave(self) -> bool:
        """Leave the slot on the chain, unless the minimum hold lasts. Return whether the worker has left."""
        if not self._has_left and (self.job.is_closed or self.job.time >= self._hold_ends_at):
            try:
                self._participant.chain.market.leave_slot(self.job.id, self.lease.id)
                self._has_left = True
            except RecoverableError as error:
                self._warnings.warn(error)
            except TransactionRejectedError as error:
                if error.name != "LeaseHasEnded":  # It has ended a moment ago, or an earlier try has arrived.
                    self._warnings.warn(error)
        return self._has_left

    def _stop(self) -> None:
        if self.reason is None:
            self.leave(StoppedError("its owner has stopped the worker"))
            log.info("Finishing the round to avoid a drop. Press Ctrl-C again to stop at once.")

    def _watch_verifiers(self, *, are_missing: bool) -> None:
        """Leave when the verifiers stay away. Only a time in which this worker reaches the coordinator counts."""
        now = self._participant.clock.now()
        may_leave = self.job.time >= self._hold_ends_at  # Until then it would block the slot without training.
        if not are_missing:
            self._verifiers_missed_at = None
        elif self._verifiers_missed_at is None:
            self._verifiers_missed_at = now
        elif may_leave and now - self._verifiers_missed_at > (CONTACT_PERIODS_TO_LEAVE - 1) * self._contact_seconds:
            self.leave(JobIdleError("too few of its verifiers are in contact"))
            self.excuse()

    def _leave_if_dismissed(self, snapshot: JobSnapshot) -> None:
        """Leave once enough verifiers have refused a step for a reward. A drop would burn an unpaid lease's deposit."""
        if self.reason is not None or self._participant.clock.now() < self._next_verdicts:
            return
        with suppress(RecoverableError):
            self._verdicts.poll()
        self._next_verdicts = self._participant.clock.now() + self._contact_seconds / RENEWALS_PER_CONTACT_PERIOD
        signers = {
            signed.signer
            for signed in self._verdicts.messages(FindingMessage)
            if signed.message.accused == self.lease.id and signed.message.trigger is Trigger.REWARD
        }
        if snapshot.count_verifiers(signers) >= self.job.terms.threshold:
            self.leave(JobUnavailableError(OTHER_REWARDS))

    def _log_wait(self, spec: JobSpec, statuses: Sequence[SeenStatus] | None) -> None:
        wait = self._watch.explain(self.job, spec, "The coordinator does not answer." if statuses is None else statuses)
        if statuses is None and not wait.is_stalled:  # The session warns of that, and the first renewal takes a moment.
            wait = Wait()
        if self._wait.is_stalled and not wait.is_stalled:
            log.info("Job %d is no longer stalled.", self.job.number)
        if wait.text is not None and wait != self._wait:
            log.log(logging.WARNING if wait.is_stalled else logging.INFO, "Job %d: %s", self.job.number, wait.text)
        self._wait = wait

    def _search(self, standstill: Standstill | None) -> None:
        """Look for other work now and then, while this job cannot start."""
        if (
            standstill is None
            or self.job.time < self._hold_ends_at
            or self._participant.clock.now() < self._next_search
        ):
            return
        try:
            if (number := self._find_other_work(standstill)) is not None:
                self.leave(JobIdleError(f"it cannot start yet, and job {number} is closer to starting"))
        except RecoverableError as error:
            self._warnings.warn(error)
        self._next_search = self._participant.clock.now() + self._participant.idle_seconds
