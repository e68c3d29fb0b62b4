"""Compare the steps that a worker has computed with those that the chain has paid, to limit the unpaid work.

A worker computes first, and a round record pays later. The worker leaves a job that stalls, does not pay, or pays
less for an hour than the worker's owner accepts. The worker's log shows the real hourly pay, and all work that went
unpaid. A record only holds the pay, which `worker.held_pay` follows from there.
"""

import logging
import math
from collections import deque
from contextlib import suppress
from statistics import median_low
from typing import Final, NamedTuple

from sentinel_market.network.pay import read_hourly_pay
from sentinel_market.node.job.snapshot import JobSnapshot
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.costs.rates import hourly_price
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Lease, LeaseId
from sentinel_market.protocol.rounds import max_stall_seconds, max_unrecorded_seconds, max_unrecorded_steps
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import ChainUnavailableError, JobUnavailableError, TransactionRejectedError
from sentinel_market.utils.text import format_count

log = logging.getLogger(__name__)

PAY_RETRY_SECONDS: Final = 1.0
"""A failed read of the pay is retried only for this long, because the worker's round waits for the read."""
_LOG_SECONDS: Final = 60
_UNCHANGED_LOG_SECONDS: Final = 600
"""A long round still gets a line now and then. `worker.wait_log` explains the waits."""
_NUM_TIMED_UPDATES: Final = 5
"""The speed is the median of this many updates, so that one sleep or one slow start does not count."""
_MISSED_PERCENT: Final = 5
"""The steps that an honest worker may lose to deadlines, as a percentage of its paid steps."""
_GRACE_SECONDS: Final = 600
"""This much time on the roster need not be paid, so that a slow start does not end a lease."""


class JobNotWorthwhileError(JobUnavailableError):
    """The job has stalled, does not pay this worker's steps, or pays too little for the worker's time."""


class _Update(NamedTuple):
    num_steps: int
    seconds: float


def describe_low_pay(hourly_pay: int, min_hourly_pay: int) -> str:
    """Return a worker's reason for skipping or leaving a job that pays too little. Amounts are in base units."""
    return f"it pays this machine {show_amount(hourly_pay)} an hour, and --min-pay needs {show_amount(min_hourly_pay)}"


class PayTracker:
    """The unpaid and the paid steps of one worker, from its claim of a slot until it leaves.

    An update is unrecorded until a record ends the round. Then the update's steps are decided. A decided step is paid
    only if the record lists the step under `work`.

    Args:
        price: The pay for a step, in base units.
        min_hourly_pay: The owner's minimum, in base units.
    """

    def __init__(
        self, spec: JobSpec, lease: Lease, participant: Participant, *, price: int, min_hourly_pay: int
    ) -> None:
        self._clock = participant.clock
        self._chain = participant.chain
        self._spec = spec
        self._min_hourly_pay = min_hourly_pay
        self._worker = lease.id
        self._price = price
        self._pipeline: tuple[LeaseId, ...] = ()  # The workers of its replica at the last `update`.
        self._step_seconds: deque[float] = deque(maxlen=_NUM_TIMED_UPDATES)
        self._logged_at = -math.inf
        self._logged_step = 0
        self._hourly_pay: int | None = None
        self._hourly_pay_rounds = -1  # The job's records when the hourly pay was last read.
        self._unrecorded: dict[str, _Update] = {}  # By `ReplicaPlan.run`.
        self._decided_steps = 0
        self._decided_seconds = 0.0
        self._paid_steps = 0
        self._training_seconds = 0.0
        self._progress_time = self._step_time = self._update_time = self._clock.now()

    @property
    def seconds_since_step(self) -> float:
        """The seconds since the newest step, or since the last call of `excuse_wait` if that is later."""
        return self._clock.now() - self._step_time

    @property
    def num_steps(self) -> int:
        """The steps that have been published, paid or not."""
        return self._decided_steps + self._num_unrecorded

    @property
    def _num_unrecorded(self) -> int:
        return sum(update.num_steps for update in self._unrecorded.values())

    def add_update(self, run: str, *, num_steps: int, seconds: float) -> None:
        """Count the published update of a round, given as `ReplicaPlan.run`, with the time that the steps took."""
        self._unrecorded[run] = _Update(num_steps, seconds)
        self._step_seconds.append(seconds / num_steps)
        self._progress_time = self._step_time = self._clock.now()

    def excuse_wait(self) -> None:
        """Do not count the time until now as a stall."""
        self._progress_time = self._step_time = self._clock.now()

    def excuse_catching_up(self) -> None:
        """Count the time since the last `update` neither as a stall, nor as time for which the job should pay."""
        self.excuse_wait()
        self._update_time = self._clock.now()

    def update(self, snapshot: JobSnapshot, *, is_training: bool) -> None:
        """Take in the newest record and the time that has passed, and log the progress now and then.

        Args:
            is_training: Whether nothing but the job's own pace has held up the worker since the last call.

        Raises:
            JobNotWorthwhileError: The job has stalled, does not pay, or pays less than `min_hourly_pay`.
        """
        now = self._clock.now()
        if is_training:
            self._training_seconds += now - self._update_time
        self._update_time = now
        self.decide_steps(snapshot)
        self._require_enough_paid()
        self._log_progress(snapshot)
        limit = max_stall_seconds(self._spec)
        if now - self._progress_time > limit:
            raise JobNotWorthwhileError(f"it has stood still for {limit // 60} minutes")
        self._require_min_pay()

    def decide_steps(self, snapshot: JobSnapshot) -> None:
        """Count the steps that a record has covered, or that no record can pay any more. Log the unpaid ones."""
        replica = None if snapshot.job.has_ended else snapshot.plan.find_replica(self._worker)
        newly_decided = 0
        for run in list(self._unrecorded):
            if replica is None or run != replica.run:
                update = self._unrecorded.pop(run)
                newly_decided += update.num_steps
                self._decided_seconds += update.seconds
        self._decided_steps += newly_decided
        newly_paid = max(0, snapshot.paid_steps.get(self._worker, 0) - self._paid_steps)
        if newly_paid:
            self._paid_steps += newly_paid
            self._progress_time = self._clock.now()
        if newly_decided > newly_paid:
            self.log_unpaid(snapshot, format_count(newly_decided - newly_paid, "step"))
        if replica is not None:
            self._pipeline = replica.members

    def log_unpaid(self, snapshot: JobSnapshot, work: str) -> None:
        """Log that some work, such as "3 steps", went unpaid, with the reason that the chain shows."""
        job = snapshot.job
        if any(self._worker in record.dropped for record in snapshot.recent_records):
            reason = "this worker was dropped"
        elif job.is_closed:
            reason = "the job was closed or has ended"
        elif self._worker not in job.holders:
            reason = "this worker has left its slot"
        elif any(member not in job.holders for member in self._pipeline):
            reason = "another stage of its pipeline was dropped or has left"
        else:
            reason = "its replica missed the round's deadline"
        log.info("Job %d, record %d: %s went unpaid, because %s.", job.number, job.rounds, work, reason)

    def log_pay(self, snapshot: JobSnapshot) -> None:
        """Log the pay, and once a record has paid a step, the hourly pay that `status` and the web page show too."""
        if self._hourly_pay_rounds != snapshot.job.rounds:  # A slow node may delay the work only once for a record.
            self._hourly_pay_rounds = snapshot.job.rounds
            with (
                suppress(ChainUnavailableError, TransactionRejectedError),
                self._chain.waiting_at_most(PAY_RETRY_SECONDS),
            ):
                self._hourly_pay = read_hourly_pay(self._chain, snapshot.job, self._worker)
        rate = ""
        if self._hourly_pay is not None:
            rate = f" Held and released pay comes to {show_amount(self._hourly_pay)} an hour."
        log.info(
            "Job %d: %s recorded and %s pending.%s",
            snapshot.job.number,
            show_amount(self._price * self._paid_steps),
            show_amount(self._price * self._num_unrecorded),
            rate,
        )

    def _require_min_pay(self) -> None:
        """Raise JobNotWorthwhileError if the time on the roster, with all its waits, has paid too little."""
        seconds = self._training_seconds
        # The round in progress may have all its steps.
        pay = self._price * (self.num_steps + self._spec.training.local_steps)
        if seconds > _GRACE_SECONDS and hourly_price(pay, seconds - _GRACE_SECONDS) < self._min_hourly_pay:
            raise JobNotWorthwhileError(describe_low_pay(hourly_price(pay, seconds), self._min_hourly_pay))

    def _require_enough_paid(self) -> None:
        """Raise JobNotWorthwhileError if too many decided steps were not paid.

        An honest job discards steps too, as when another stage cheats. So the limit grows with the paid steps.
        """
        # `limit` is the steps of a few rounds, by count and by time at the mean speed so far.
        limit = max_unrecorded_steps(self._spec)
        if self._decided_seconds > 0:
            steps_in_time = int(max_unrecorded_seconds(self._spec) * self._decided_steps / self._decided_seconds)
            limit = min(limit, 1 + steps_in_time)
        unpaid = self._decided_steps - self._paid_steps
        # An honest update can miss the deadline of any round, so the allowance grows with the paid steps.
        missed = self._paid_steps * _MISSED_PERCENT // 100
        # Tolerate `limit` unpaid steps, and one more for every two paid steps, up to twice the limit.
        if unpaid - missed > limit + min(limit, self._paid_steps // 2):
            raise JobNotWorthwhileError(f"its records have left {unpaid} steps of this worker unpaid")

    def _log_progress(self, snapshot: JobSnapshot) -> None:
        """Log the step and the pay after the first step, and then at most once a minute."""
        steps = snapshot.job.terms.steps
        step = min(steps, snapshot.plan.recorded_steps + self._num_unrecorded)
        interval = _UNCHANGED_LOG_SECONDS if step == self._logged_step else _LOG_SECONDS
        if not self._step_seconds or self._clock.now() < self._logged_at + interval:
            return
        self._logged_at, self._logged_step = self._clock.now(), step
        seconds = median_low(self._step_seconds)
        log.info("Job %d: step %d/%d, %.1f s/step.", snapshot.job.number, step, steps, seconds)
        self.log_pay(snapshot)
