"""Find the slots that a worker would claim, and remember the jobs that the worker skips.

This module reads the chain and the coordinator, and `worker.job_selection` has the rules. Whenever the worker skips or
leaves a job, the worker publishes the reason in a status, which the job's submitter sees.
"""

import logging
import math
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from sentinel_market.network.pay import read_pay
from sentinel_market.network.retry import SkippedJobs
from sentinel_market.node.job.presence import send_status
from sentinel_market.node.machine.discovery import OpenJobsPoller
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.costs.rates import planned_hourly_pay
from sentinel_market.protocol.job import JobSpec, require_current_version
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.waits import awaits_submitter, verifier_silence
from sentinel_market.utils.amounts import brief_amount, show_amount
from sentinel_market.utils.errors import (
    DeviceError,
    DiskError,
    FatalError,
    RecoverableError,
    SentinelError,
    StoppedError,
    TransactionRejectedError,
)
from sentinel_market.utils.files import disk_errors
from worker.held_pay import require_settlements
from worker.job_selection import (
    Opening,
    Standstill,
    choose_slot,
    describe_opening,
    find_missing_stake,
    require_worthwhile,
    should_switch,
)
from worker.lease import AWAITS_SUBMITTER, VERIFIER_IS_AWAY, JobIdleError

log = logging.getLogger(__name__)

_MAX_IDLE_POLLS_TO_WAIT: Final = 8
"""A job that waits for more stake is read again after at most this many idle intervals."""
NOT_ABOUT_THE_JOB: Final = (RecoverableError, TransactionRejectedError, FatalError, DeviceError)
"""These errors come from the network or from this machine, so they are no reason to skip a job."""


@dataclass(frozen=True, kw_only=True)
class Candidate:
    """A slot that this worker would claim now. `spec` has only the class that the worker would take."""

    job: Job
    spec: JobSpec
    slot: int
    opening: Opening


class JobSearch:
    """A worker's view of the open jobs.

    Args:
        only_job, only_slot: The number of the only job or slot to take, or None for any.
        struck_jobs: `LeaseHistory.struck_jobs`, which may grow.
        on_failure: A callback that gets a job and the job's error, before that job is skipped.
    """

    def __init__(
        self,
        participant: Participant,
        policy: JobPolicy,
        open_jobs: OpenJobsPoller,
        *,
        only_job: int | None,
        only_slot: int | None,
        on_failure: Callable[[Job, Exception], None],
        struck_jobs: Collection[str] = (),
    ) -> None:
        self._participant = participant
        self._policy = policy
        self.open_jobs = open_jobs
        self._only_job = only_job
        self._only_slot = only_slot
        self._on_failure = on_failure
        self._struck_jobs = struck_jobs
        self._max_pause = _MAX_IDLE_POLLS_TO_WAIT * participant.idle_seconds
        self._skipped = SkippedJobs(log, participant.clock.now)
        self._sent_reasons: dict[str, str] = {}
        self._sentences: dict[str, str] = {}
        self._left_for_others: set[str] = set()  # The ids of the jobs that the worker has left for another job.
        self._next_job_id: str | None = None  # The job for which the worker has just left its slot.

    def rank_candidates(self, job_ids: Collection[str]) -> list[Candidate]:
        """Like `find_candidates`, with the best slot first. The job that `find_other_work` chose ranks highest."""
        candidates = self.find_candidates(job_ids)
        return sorted(
            candidates, key=lambda candidate: (candidate.job.id != self._next_job_id, candidate.opening.order)
        )

    def note_claim(self, job: Job) -> None:
        """Note that the worker holds a slot in this job, which replaces any reason given for skipping the job."""
        self._next_job_id = None
        self._sent_reasons.pop(job.id, None)
        self._sentences.pop(job.id, None)

    def describe_skips(self, job_ids: Collection[str]) -> str:
        """Return a sentence for each of these jobs that the worker skips."""
        return " ".join(filter(None, map(self._sentences.get, job_ids)))

    def find_candidates(self, job_ids: Collection[str], *, full_verifier: str | None = None) -> list[Candidate]:
        """Read these jobs from the chain, and return a slot in each one that is worth claiming now.

        Args:
            full_verifier: The verifier of the worker's own slot, if that verifier has no room for the worker's job.
        """
        job_ids = [job_id for job_id in job_ids if not self._skipped.contains(job_id)]
        if not job_ids:
            return []
        chain = self._participant.chain
        candidates = []
        block = chain.confirmed_block()
        for job_id in job_ids:
            try:
                job = chain.market.get_job(job_id, block=block)
            except TransactionRejectedError:  # The coordinator has seen a block that is not confirmed yet.
                self._skipped.add_silently(job_id, seconds=self._participant.idle_seconds)
                continue
            with self.skipping_on_error(job):
                candidate = self._evaluate_job(job, full_verifier)
                if candidate is not None:
                    candidates.append(candidate)
        return candidates

    def find_other_work(self, job: Job, standstill: Standstill) -> int | None:
        """Return the number of a better job for a worker that cannot train in its slot. That job then ranks first."""
        chain = self._participant.chain
        max_wait = chain.deployment.min_hold_period + chain.network.contact_seconds
        job_ids = [job_id for job_id in self.open_jobs.job_ids() if job_id != job.id]
        others = self.find_candidates(job_ids, full_verifier=standstill.full_verifier)
        for other in sorted(others, key=lambda other: other.opening.order):
            has_left_before = other.job.id in self._left_for_others
            if should_switch(standstill, other.opening, max_wait_seconds=max_wait, has_left_before=has_left_before):
                self._left_for_others.add(job.id)
                self._next_job_id = other.job.id
                return other.job.number
        return None

    @contextmanager
    def skipping_on_error(self, job: Job) -> Iterator[None]:
        """Catch any error that a job can cause, skip the job, and publish the reason. Raises DeviceError."""
        try:
            with disk_errors():
                yield
        except DiskError as error:  # A smaller job may still fit.
            self._skip(job, str(error), self._max_pause)
            raise
        except NOT_ABOUT_THE_JOB:
            raise
        except (JobIdleError, StoppedError) as error:
            self._skip(job, str(error), self._participant.idle_seconds)
        except Exception as error:  # noqa: BLE001 (`on_failure` logs an unexpected error)
            self._on_failure(job, error)
            self._skipped.add(job, error)
            is_expected = isinstance(error, SentinelError)
            self.send_reason(job, str(error) if is_expected else f"it has raised {type(error).__name__}")

    def _evaluate_job(self, job: Job, full_verifier: str | None) -> Candidate | None:
        """Return the slot to claim now. If there is none, skip the job for a while and return None.

        Raises:
            ConfigError: This worker cannot take the job, or the job pays too little.
            JobIdleError: The job waits for its submitter.
        """
        participant = self._participant
        if job.is_accepted and job.is_closed:
            self._skipped.add_silently(job.id)
            return None
        if not self._is_wanted(job):
            self._skip(job, f"it works only for job {self._only_job}", math.inf)
            return None
        slot = choose_slot(job, self._only_slot) if job.is_accepted else None
        spec = None if slot is None else participant.coordinator.get_job_file(job)
        if slot is None or spec is None:
            self._skipped.add_silently(job.id, seconds=participant.idle_seconds)
            return None
        require_current_version(spec.version)
        spec = self._policy.choose_class(spec)
        terms = job.terms
        deployment = participant.chain.deployment
        require_worthwhile(
            job,
            spec,
            self._policy,
            account=participant.account,
            max_deposit=deployment.min_deposit,
            grace_period=deployment.grace_period,
        )
        pay = read_pay(participant.chain, job, participant.account)
        require_settlements(pay)
        # The verifier would turn the worker away, which blocks the slot for the minimum hold.
        if job.id in self._struck_jobs and (pay.position.steps.held or pay.position.steps.frozen):
            reason = "the EMA check has struck this worker out, and no replay has cleared it"
            self._skip(job, reason, participant.idle_seconds)
            return None
        account = participant.chain.vault.get_account(participant.account)
        if account.banned:
            self._skip(job, "this worker is banned", self._max_pause)
            return None
        missing = find_missing_stake(job, pay.position, account)
        if missing > 0:
            elsewhere = account.reserved_stake - pay.position.reserved
            cause = f" while other jobs reserve {show_amount(elsewhere)}" if elsewhere > 0 else ""
            reason = (
                f"it needs a stake of {show_amount(terms.stake)}, and this worker lacks "
                f"{brief_amount(missing, is_needed=True)}{cause}; "
                "its owner can add that with `sentinel stake add NAME AMOUNT`"
            )
            if self._sent_reasons.get(job.id) != reason:
                log.warning("Job %d is skipped: %s.", job.number, reason)
            self._skip(job, reason, self._max_pause)
            return None
        statuses = participant.coordinator.get_statuses(job.id)
        if verifier_silence(job, statuses) > participant.chain.network.contact_seconds:
            self._skip(job, VERIFIER_IS_AWAY, participant.idle_seconds)
            return None
        if awaits_submitter(job, statuses, participant.chain.network.contact_seconds):
            raise JobIdleError(AWAITS_SUBMITTER)
        hourly_pay = planned_hourly_pay(spec, job.terms.price)
        opening = describe_opening(
            job, slot, statuses, hourly_pay=hourly_pay, full_verifier=full_verifier, min_replicas=spec.min_replicas
        )
        return Candidate(job=job, spec=spec, slot=slot, opening=opening)

    def _is_wanted(self, job: Job) -> bool:
        """Return whether `only_job` allows a job. The option includes the successors of a pool's job."""
        if self._only_job is None or self._only_job == job.number:
            return True
        chain = self._participant.chain
        if job.number < self._only_job or chain.pools.find_pool_number(job) is None:
            return False
        named_id = chain.market.find_job_id(self._only_job)
        return named_id is not None and chain.market.get_job(named_id).submitter == job.submitter

    def _skip(self, job: Job, reason: str, seconds: float) -> None:
        self.send_reason(job, reason)
        self._skipped.add_silently(job.id, seconds=seconds)

    def send_reason(self, job: Job, reason: str) -> None:
        """Publish this worker's reason for skipping a job. A job that is meant for other workers is not told."""
        self._sentences[job.id] = f"It skips job {job.number}: {reason}."
        participant = self._participant
        is_invited = not job.terms.allowed_workers or participant.account in job.terms.allowed_workers
        if not is_invited or self._sent_reasons.get(job.id) == reason:
            return
        if send_status(participant, job.id, "worker", "skipping", reason):
            self._sent_reasons[job.id] = reason
