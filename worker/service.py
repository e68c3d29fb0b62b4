"""The worker as a long-running program: it finds a job, loads its model, claims a slot, trains, and collects its pay.

`sentinel run worker` calls `serve`. Training (`worker.loop`) begins when a round record puts the worker's lease on
the roster. Whenever the worker skips or leaves a job, it publishes the reason in a status.
"""

from __future__ import annotations

import logging
import shutil
import threading
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from sentinel_market.network.retry import SkippedJobs, WarningLog
from sentinel_market.node.availability import Availability
from sentinel_market.node.discovery import ListingHeartbeat, OpenJobsPoller
from sentinel_market.node.estimates.machines import worker_seconds
from sentinel_market.node.feed import Feed
from sentinel_market.node.job_process import JobProcess, require_working_devices
from sentinel_market.node.maintenance import collect_money, remove_old_files
from sentinel_market.node.participant import Participant
from sentinel_market.node.policy import JobPolicy
from sentinel_market.node.presence import Presence, send_status
from sentinel_market.node.session import FLUSH_SECONDS, JobSession, require_job_file
from sentinel_market.node.snapshot import read_signing_keys
from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.costs.storage import round_bytes
from sentinel_market.protocol.job import JobSpec, require_current_version
from sentinel_market.protocol.limits import STOP_SECONDS
from sentinel_market.protocol.market import Job, Lease
from sentinel_market.protocol.messages import (
    EMPTY_TOPIC,
    VERDICTS_TOPIC,
    FindingMessage,
    VoteMessage,
    collect_drops,
    stage_topic,
)
from sentinel_market.protocol.waits import verifier_silence
from sentinel_market.train.config.spec import shard_bytes
from sentinel_market.train.data.corpus import Corpus
from sentinel_market.train.data.shards import ShardError
from sentinel_market.train.engine.inputs import read_corpus, training_config
from sentinel_market.train.planning.lengths import require_true_lengths
from sentinel_market.utils.amounts import brief_amount, show_amount
from sentinel_market.utils.errors import (
    ConfigError,
    CoordinatorUnavailableError,
    DeviceError,
    DiskError,
    FatalError,
    JobUnavailableError,
    ProcessFailedError,
    RecoverableError,
    SentinelError,
    StoppedError,
    TransactionRejectedError,
)
from sentinel_market.utils.files import disk_errors, require_working_disks
from sentinel_market.utils.memory import release_free_memory, reuse_freed_memory
from sentinel_market.utils.text import escape_controls, format_gigabytes, short_address
from worker.job_selection import (
    MAX_LOSSES,
    Opening,
    Standstill,
    choose_slot,
    describe_opening,
    require_worthwhile,
    seconds_until_price,
    should_switch,
)
from worker.lease import OTHER_REWARDS, JobIdleError, LeaseManager
from worker.loop import TrainingRun
from worker.member import SwarmMember
from worker.pay_tracker import JobNotWorthwhileError, PayTracker
from worker.trainer import StageTrainer, require_trial_pass

log = logging.getLogger(__name__)

_WAKE_SECONDS: Final = 0.2
_MAX_IDLE_POLLS_TO_WAIT: Final = 8
"""A job that waits for a higher price, or for more stake, is read again after at most this many idle intervals."""
_NOT_ABOUT_THE_JOB: Final = (RecoverableError, TransactionRejectedError, FatalError, DeviceError)


@dataclass(frozen=True, kw_only=True)
class WorkerOptions:
    """The slots that a worker takes.

    Attributes:
        job: The number of the only job to take, or None for any.
        slot: The only slot to take, or None for any.
        policy: The owner's minimum pay, and limits on stake and models.
        stop_seconds: The time limit of a graceful shutdown, after which the worker gives up its round.
            None allows for the network's minimum hold and the longest round.
    """

    job: int | None = None
    slot: int | None = None
    policy: JobPolicy = field(default_factory=JobPolicy)
    stop_seconds: float | None = None


@dataclass(frozen=True, kw_only=True)
class Candidate:
    """A slot that this worker would claim now."""

    job: Job
    spec: JobSpec
    slot: int
    opening: Opening


def serve(participant: Participant, options: WorkerOptions, trainer_class: type[StageTrainer] = StageTrainer) -> None:
    """Work for one job after another, until `participant.stopping` is set and the worker has left its slot.

    During a pause and outside its working hours, it leaves its slot in the same way, and then only collects its pay.

    Args:
        trainer_class: The laboratory and the tests pass a subclass that cheats.

    Raises:
        FatalError: The account is banned.
        DeviceError: The device no longer works. The worker's listing is withdrawn.
    """
    reuse_freed_memory()
    warnings = WarningLog(log)
    # Late pay or a slash may follow a job, so the maintenance interval then starts short and doubles.
    next_maintenance, interval = 0.0, participant.maintenance_seconds
    participant.coordinator.limit_bandwidth(options.policy.max_bandwidth)
    log.info("Waiting for a job as %s.", short_address(participant.account))
    heartbeat = ListingHeartbeat(participant, "worker", options.policy)
    with (
        Availability(participant, heartbeat, options.policy.hours) as availability,
        heartbeat,
        OpenJobsPoller(participant) as open_jobs,
        closing(
            Worker(
                participant,
                options,
                trainer_class,
                heartbeat=heartbeat,
                availability=availability,
                open_jobs=open_jobs,
                abandoning=_start_stop_timer(participant, options.stop_seconds),
            )
        ) as worker,
    ):
        while not participant.stopping.is_set():
            try:
                if participant.clock.now() >= next_maintenance:
                    if worker.resume_slots():
                        interval = participant.idle_seconds
                    _run_maintenance(participant, heartbeat)
                    next_maintenance = participant.clock.now() + interval
                    interval = min(2 * interval, participant.maintenance_seconds)
                if worker.serve_best_job():
                    interval = participant.idle_seconds
                    _run_maintenance(participant, heartbeat)
                    next_maintenance = participant.clock.now() + interval
                participant.stopping.wait(_WAKE_SECONDS)
            except (RecoverableError, TransactionRejectedError) as error:
                warnings.warn(error)
                worker.rest_if_unavailable()
                next_maintenance = 0.0  # The error may have come after a claim, so look for slots to resume.
                participant.stopping.wait(participant.idle_seconds)


def _run_maintenance(participant: Participant, heartbeat: ListingHeartbeat) -> None:
    """Collect pay, and update the listed stake. Raises FatalError if the account is banned."""
    account = collect_money(participant)
    heartbeat.update_stake(account)
    if account.banned:
        raise FatalError(
            f"{short_address(participant.account)} is banned; `sentinel send all ADDRESS` withdraws its other funds"
        )


def _start_stop_timer(participant: Participant, seconds: float | None) -> threading.Event:
    """Return an event that is set when the program has been stopping for too long."""
    if seconds is None:
        seconds = participant.chain.deployment.min_hold_period + STOP_SECONDS
    abandoning = threading.Event()

    def wait() -> None:
        participant.stopping.wait()
        abandoning.wait(seconds)
        abandoning.set()

    threading.Thread(target=wait, daemon=True).start()
    return abandoning


class Worker:
    """The state of a worker between jobs: the jobs that it skips, and the trainer that it has built.

    Args:
        abandoning: Ends the work in a slot at once when set, even at the cost of a drop.
    """

    def __init__(
        self,
        participant: Participant,
        options: WorkerOptions,
        trainer_class: type[StageTrainer],
        *,
        heartbeat: ListingHeartbeat,
        availability: Availability,
        open_jobs: OpenJobsPoller,
        abandoning: threading.Event,
    ) -> None:
        self._participant = participant
        self._options = options
        self._trainer_class = trainer_class
        self._heartbeat = heartbeat
        self._availability = availability
        self._open_jobs = open_jobs
        self._abandoning = abandoning
        self._skipped = SkippedJobs(log, participant.clock.now)
        self._sent_reasons: dict[str, str] = {}
        self._losses: Counter[str] = Counter()
        # These are the jobs that it has left for others, and the job for which it has just left one.
        self._left_for_others: set[str] = set()
        self._next_job_id: str | None = None
        self._checked_error: Exception | None = None
        self._may_hold_slot = True
        self._unexplained_lease: tuple[Job, Lease] | None = None  # The newest lease, until its end is logged.
        self._trainer: StageTrainer | None = None
        self._trainer_job_id: str | None = None

    def close(self) -> None:
        """End the process of the job for which this worker is prepared, which frees its memory."""
        if self._trainer is not None:
            self._trainer.process.close()
        self._trainer = None
        self._trainer_job_id = None
        release_free_memory()

    def resume_slots(self) -> bool:
        """Resume work in the slots that this key still holds, as after a crash, and return whether there were any.

        The files of all other jobs are deleted.
        """
        participant = self._participant
        block = participant.chain.confirmed_block()
        leases = participant.chain.market.list_held_leases(participant.account, block=block)
        leases = [lease for lease in leases if lease.key == participant.key.address]
        remove_old_files(participant, keep={lease.job for lease in leases})
        self._explain_lost_lease(leases)
        for lease in leases:
            if not participant.stopping.is_set():
                job = participant.chain.market.get_job(lease.job, block=block)
                with self._skipping_on_error(job):
                    self._hold_slot(job, lease)
        return bool(leases)

    def _explain_lost_lease(self, current_leases: Collection[Lease]) -> None:
        """Explain the end of a lease that was lost while the worker could not work, since it may have cost stake."""
        if self._unexplained_lease is None:
            return
        job, lease = self._unexplained_lease
        if all((other.job, other.id) != (job.id, lease.id) for other in current_leases):
            with self._skipping_on_error(job):
                self._explain_once(job, lease)

    def _explain_once(self, job: Job, lease: Lease, mismatch: str = "", *, num_steps: int = 0) -> None:
        """Call `explain_end`. After a RecoverableError, and no other, `_explain_lost_lease` tries again."""
        self._unexplained_lease = None
        try:
            self.explain_end(job, lease, mismatch, num_steps=num_steps)
        except RecoverableError:
            self._unexplained_lease = job, lease
            raise

    def rest_if_unavailable(self) -> None:
        """Free the device and confirm a pause, unless a slot may still be held. This needs no network."""
        if self._availability.reason is not None and not self._may_hold_slot:
            if self._trainer is not None:
                self.close()
            self._availability.report(is_idle=True)

    def serve_best_job(self) -> bool:
        """Claim the best slot that is on offer, and work there. Return whether there was one."""
        self._may_hold_slot = False  # After any error that leaves a slot held, `resume_slots` runs first.
        self._explain_lost_lease(())  # Do this before a new claim overwrites `_unexplained_lease`.
        job_ids = self._open_jobs.job_ids()
        candidates = self.find_candidates(job_ids) if job_ids and self._may_claim() else []
        if self._trainer is not None and all(candidate.job.id != self._trainer_job_id for candidate in candidates):
            self.close()  # Another worker was quicker, or this one is paused.
        self.rest_if_unavailable()
        candidates.sort(key=lambda candidate: (candidate.job.id != self._next_job_id, candidate.opening.order))
        # All are tried in one pass, so jobs that promise much and then fail cannot hide the others.
        for candidate in candidates:
            job = candidate.job
            if not self._may_claim():
                break
            with self._skipping_on_error(job):
                require_working_disks(self._participant.directory)
                self._prepare_trainer(job, candidate.spec, candidate.slot, stopping=self._availability.interrupting)
                if shutil.disk_usage(self._participant.directory).free < (needed := round_bytes(candidate.spec)):
                    raise JobUnavailableError(f"a round needs {format_gigabytes(needed)} of free disk")
                if not self._may_claim() or (lease := self._claim_slot(candidate)) is None:
                    return False
                with self._skipping_on_error(job):  # However the slot ends, the other candidates are stale by then.
                    self._hold_slot(job, lease)
                self._may_hold_slot = False
                return True
        return False

    def _may_claim(self) -> bool:
        """Return whether the worker is available for as long as it would have to hold a slot."""
        return self._availability.lasts(self._participant.chain.deployment.min_hold_period)

    def find_candidates(
        self, job_ids: Collection[str], *, freed_stake: int = 0, full_verifiers: Collection[str] = ()
    ) -> list[Candidate]:
        """Read these jobs from the chain, and return a slot in each one that is worth claiming now.

        Args:
            freed_stake: The stake of the slot that the worker would leave, in base units.
            full_verifiers: The verifiers that have no room for the job of that slot.
        """
        if not (job_ids := [job_id for job_id in job_ids if not self._skipped.contains(job_id)]):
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
            with self._skipping_on_error(job):
                if candidate := self._evaluate_job(job, freed_stake, full_verifiers):
                    candidates.append(candidate)
        return candidates

    def _evaluate_job(self, job: Job, freed_stake: int, full_verifiers: Collection[str]) -> Candidate | None:
        """Return the slot to claim now. If there is none, skip the job until there may be one, and return None.

        Raises:
            ConfigError: This worker cannot take the job, or the job pays too little.
        """
        participant, options = self._participant, self._options
        if (job.is_accepted and job.is_closed) or options.job not in (None, job.number):
            self._skipped.add_silently(job.id)
            return None
        slot = choose_slot(job, options.slot) if job.is_accepted else None
        if slot is None or (spec := participant.coordinator.get_job_file(job)) is None:
            self._skipped.add_silently(job.id, seconds=participant.idle_seconds)
            return None
        require_current_version(spec.version)
        options.policy.require_class(spec.compute_class)
        terms, deployment = job.terms, participant.chain.deployment
        limits = {"max_deposit": deployment.min_deposit, "grace_period": deployment.grace_period}
        pay = require_worthwhile(job, spec, options.policy, account=participant.account, **limits)
        # The price of a vacant slot rises with time. Come back when it has reached this worker's minimum.
        if (seconds := seconds_until_price(job, slot, pay.min_price)) > 0:
            self._send_reason(job, f"its price has not yet risen to {show_amount(pay.min_price)} a step")
            self._skipped.add_silently(job.id, seconds=min(seconds, _MAX_IDLE_POLLS_TO_WAIT * participant.idle_seconds))
            return None
        if (missing := terms.stake - participant.reservable_stake() - freed_stake) > 0:
            reason = (
                f"it needs a stake of {show_amount(terms.stake)}, and this worker lacks "
                f"{brief_amount(missing, is_needed=True)}; "
                "its owner can add that with `sentinel stake deposit NAME AMOUNT`"
            )
            if self._sent_reasons.get(job.id) != reason:
                log.warning("Job %d is skipped: %s.", job.number, reason)
            self._send_reason(job, reason)
            self._skipped.add_silently(job.id, seconds=_MAX_IDLE_POLLS_TO_WAIT * participant.idle_seconds)
            return None
        statuses = participant.coordinator.get_statuses(job.id)
        if verifier_silence(job, statuses) > participant.chain.network.contact_seconds:
            self._send_reason(job, "too few of its verifiers are in contact")
            self._skipped.add_silently(job.id, seconds=participant.idle_seconds)
            return None
        hourly_pay = pay.hourly(job.slots[slot].price)
        opening = describe_opening(job, slot, statuses, hourly_pay=hourly_pay, full_verifiers=full_verifiers)
        return Candidate(job=job, spec=spec, slot=slot, opening=opening)

    def _find_other_work(self, job: Job, standstill: Standstill) -> int | None:
        """Return the number of the job for which to leave a slot that cannot train, and make it the next one."""
        chain = self._participant.chain
        max_wait = chain.deployment.min_hold_period + chain.network.contact_seconds
        job_ids = [job_id for job_id in self._open_jobs.job_ids() if job_id != job.id]
        others = self.find_candidates(job_ids, freed_stake=job.terms.stake, full_verifiers=standstill.full_verifiers)
        for other in sorted(others, key=lambda other: other.opening.order):
            has_left_before = other.job.id in self._left_for_others
            if should_switch(standstill, other.opening, max_wait_seconds=max_wait, has_left_before=has_left_before):
                self._left_for_others.add(job.id)
                self._next_job_id = other.job.id
                return other.job.number
        return None

    def _prepare_trainer(self, job: Job, spec: JobSpec, slot: int, *, stopping: threading.Event) -> StageTrainer:
        """Start the job's process and try a pass, so that little can fail after the claim.

        Raises:
            ConfigError, ProcessFailedError: This machine cannot serve the job.
        """
        stage = slot % job.terms.stages
        if self._trainer is not None and (self._trainer_job_id, self._trainer.stage) == (job.id, stage):
            return self._trainer
        participant, policy = self._participant, self._options.policy
        policy.require_sandbox(spec)
        policy.require_model_access(spec.model, job.submitter)
        self.close()
        log.info("Job %d: loading %s.", job.number, escape_controls(spec.model.name))
        process = JobProcess(
            spec,
            [stage],
            participant.devices,
            role="worker",
            policy=policy.for_models(job.submitter),
            stopping=stopping,
            stage_class=self._trainer_class,
        )
        (trainer,) = process.stages
        assert isinstance(trainer, StageTrainer)
        self._trainer = trainer
        self._trainer_job_id = job.id
        require_trial_pass(trainer, training_config(spec))
        return trainer

    def _claim_slot(self, candidate: Candidate) -> Lease | None:
        """Claim the slot on the chain, which reserves the stake. Return None if another worker was quicker."""
        market, job = self._participant.chain.market, candidate.job
        self._may_hold_slot = True
        try:
            lease_id = market.claim_slot(job.id, candidate.slot, self._participant.account)
        except TransactionRejectedError as error:
            if error.name != "SlotTaken":
                raise
            log.info("Job %d: another worker claimed the slot first.", job.number)
            return None
        self._next_job_id = None
        lease = market.get_lease(job.id, lease_id)
        log.info(
            "Job %d: claimed slot %d at %s per step (stake %s, deposit %s).",
            job.number,
            candidate.slot,
            *map(show_amount, (lease.price, job.terms.stake, job.terms.deposit)),
        )
        return lease

    def _hold_slot(self, job: Job, lease: Lease) -> None:
        """Work in a claimed slot until that is over. Then leave it, and delete the job's files.

        Raises:
            RecoverableError: The network or the disk has failed. The slot may still be held, and can be resumed.
            Exception: The reason for which the worker has left, or will not return.
        """
        participant = self._participant
        self._sent_reasons.pop(job.id, None)
        self._may_hold_slot = True
        self._unexplained_lease = job, lease
        self._heartbeat.set_busy(True)
        self._availability.report(is_idle=False)
        try:
            with Presence(participant, job.id, "worker") as presence:
                lease_manager = LeaseManager(
                    participant,
                    job,
                    lease,
                    presence=presence,
                    availability=self._availability,
                    abandoning=self._abandoning,
                    find_other_work=partial(self._find_other_work, job),
                )
                mismatch = self._work_and_leave(lease_manager, presence)
        finally:
            self._heartbeat.set_busy(False)
        # After a stop, the record of its last steps is still to come.
        is_stopped = isinstance(lease_manager.reason, StoppedError)
        with suppress(RecoverableError):
            self._explain_once(job, lease, mismatch, num_steps=0 if is_stopped else lease_manager.num_steps)
        if lease_manager.reason is not None:
            raise lease_manager.reason

    def _work_and_leave(self, lease_manager: LeaseManager, presence: Presence) -> str:
        """Train until the lease is over, and release the slot. Return the advice for a first step that differs."""
        job, mismatch = lease_manager.job, ""
        try:
            try:
                require_working_disks(self._participant.directory)
                presence.set("preparing")
                with disk_errors():
                    spec, slot = require_job_file(self._participant, job), lease_manager.lease.id.slot
                    trainer = self._prepare_trainer(job, spec, slot, stopping=self._participant.stopping)
                trainer.process.stopping = self._abandoning  # A worker that is stopped finishes its round.
                mismatch = trainer.process.describe_mismatch()
                with disk_errors(), JobSession(self._participant, job.id, spec, topic=EMPTY_TOPIC) as session:
                    try:
                        self._train(session, lease_manager, trainer, presence)
                    finally:
                        if lease_manager.reason is not None or lease_manager.lease.id in session.snapshot.job.holders:
                            session.flush(FLUSH_SECONDS if self._abandoning.is_set() else STOP_SECONDS)
            except _NOT_ABOUT_THE_JOB:
                raise
            except Exception as error:  # noqa: BLE001 (`_hold_slot` raises it again)
                self._check_failure(job, error)
                lease_manager.leave(error)
            self.close()
            # The worker stays in contact meanwhile, so that the verifiers can find the job at fault instead.
            lease_manager.release()
        except (KeyboardInterrupt, DeviceError):
            self._delete_files(job)
            lease_manager.try_to_leave()
            raise
        self._delete_files(job)
        return mismatch

    def _train(
        self, session: JobSession, lease_manager: LeaseManager, trainer: StageTrainer, presence: Presence
    ) -> None:
        """Train in each run that a record gives to this lease, and wait between the runs.

        Raises:
            ConfigError, MalformedError: The job's data or checkpoint cannot be used.
            ProcessFailedError: The job's process has failed twice, and no step was paid in between.
        """
        spec, policy, lease = session.spec, self._options.policy, lease_manager.lease
        promised = None if policy.machine is None else worker_seconds(spec, policy.machine)
        pay = PayTracker(
            spec, lease, self._participant.clock, promised_seconds=promised, min_hourly_pay=policy.hourly_price
        )
        corpus: Corpus | None = None
        member: SwarmMember | None = None
        paid_at_failure = None
        warnings = WarningLog(log)
        while lease_manager.update(snapshot := session.snapshot, spec, pay):
            try:
                if corpus is None:
                    data = session.require_blob(spec.data.digest, "the data", max_bytes=spec.data.size)
                    # The verifiers have called `require_valid_reference` on these bytes before they accepted the job.
                    fetch_shard = partial(session.fetch_blob, max_bytes=shard_bytes(spec.model.seq_len))
                    corpus = read_corpus(spec, data, fetch_shard)
                    require_true_lengths(spec, corpus)
                    del data
                    presence.set("working")
                    if spec.is_swarm:
                        member = SwarmMember(
                            session, lease_manager=lease_manager, trainer=trainer, corpus=corpus, pay_tracker=pay
                        )
                state = None
                if member is not None and (state := member.catch_up(snapshot)) is None:
                    continue
                if (replica := snapshot.plan.find_replica(lease.id)) is not None:
                    session.follow(stage_topic(replica.run, trainer.stage))
                    run = TrainingRun(
                        session, snapshot, lease_manager=lease_manager, trainer=trainer, corpus=corpus, pay_tracker=pay
                    )
                    run.train(state)
                    continue
            except (CoordinatorUnavailableError, ShardError) as error:
                warnings.warn(error)
                lease_manager.report_obstacle(str(error))
            except ProcessFailedError as error:
                if paid_at_failure == (paid_steps := session.snapshot.paid_steps.get(lease.id, 0)):
                    raise
                paid_at_failure = paid_steps
                self._check_failure(snapshot.job, error)
                log.warning("Job %d: %s. It is started again.", snapshot.job.number, error)
            session.wait()

    def explain_end(self, job: Job, lease: Lease, mismatch: str, *, num_steps: int = 0) -> None:
        """Log the earnings of a lease that has computed `num_steps`, and the reason for its drop if there was one.

        Args:
            mismatch: The advice for a first step that differs from its replay, or "" if there is none.

        Raises:
            ConfigError: The worker must not claim a slot in this job again, or after JobUnavailableError not yet.
        """
        lease = self._participant.chain.market.get_lease(job.id, lease.id)
        slot, earned, finding = lease.id.slot, show_amount(lease.earned), None
        log.info("Job %d: released slot %d, %s earned so far.", job.number, slot, earned)
        if lease.burnt or lease.slashed:
            cause, reason, finding = _read_drop(self._participant, job, lease)
            loss = f"The deposit of {show_amount(job.terms.deposit)} is burnt" if lease.burnt else "It is slashed"
            log.warning("Job %d: this worker was dropped: %s. %s.", job.number, reason, loss)
            failed_to_qualify = cause is Cause.QUALIFYING_STEP
            if mismatch and (failed_to_qualify or (finding is not None and finding.trigger is Trigger.QUALIFYING_STEP)):
                log.warning("%s", mismatch)
            if failed_to_qualify:
                raise ConfigError("this worker's qualifying step was refused")
            if finding is not None:
                step = "update" if job.terms.is_swarm else f"step {finding.cursor + 1}"
                raise ConfigError(f"this worker's {step} was refused: {finding.reason}")
        elif lease.dropped:
            _, reason, finding = _read_drop(self._participant, job, lease)
            log.warning("Job %d: this worker was dropped: %s. It keeps its deposit.", job.number, reason)
        # Each lease has a limit of unpaid steps of its own, so a job could otherwise get any number by ending leases.
        self._losses[job.id] += lease.burnt or lease.slashed or 2 * lease.earned < num_steps * lease.price
        if self._losses[job.id] >= MAX_LOSSES:
            raise ConfigError(f"it has burnt this worker's deposit, or left most steps unpaid, {MAX_LOSSES} times")
        if finding is not None and finding.trigger is Trigger.REWARD:  # Another machine should get the slot first.
            raise JobUnavailableError(OTHER_REWARDS)

    @contextmanager
    def _skipping_on_error(self, job: Job) -> Iterator[None]:
        """Catch any error that a job can cause, skip the job, and publish the reason. Raises DeviceError."""
        try:
            with disk_errors():
                yield
        except DiskError as error:  # A smaller job may still fit.
            self._send_reason(job, str(error))
            self._skipped.add_silently(job.id, seconds=_MAX_IDLE_POLLS_TO_WAIT * self._participant.idle_seconds)
            raise
        except _NOT_ABOUT_THE_JOB:
            raise
        except (JobIdleError, StoppedError) as error:
            self._send_reason(job, str(error))
            self._skipped.add_silently(job.id, seconds=self._participant.idle_seconds)
        except Exception as error:  # noqa: BLE001 (`_check_failure` logs an unexpected one)
            if self._trainer_job_id == job.id:
                self.close()
            self._check_failure(job, error)
            self._skipped.add(job, error)
            self._send_reason(job, str(error) if _is_expected(error) else f"it has raised {type(error).__name__}")

    def _check_failure(self, job: Job, error: Exception) -> None:
        """Make sure that an error is the job's fault, once for each error. Raises DeviceError."""
        if error is self._checked_error:
            return
        self._checked_error = error
        if not _is_expected(error):
            log.error("Job %d: unexpected error.", job.number, exc_info=error)
        if isinstance(error, ProcessFailedError):
            require_working_devices(self._participant.devices, self._options.policy.listed_classes)

    def _send_reason(self, job: Job, reason: str) -> None:
        """Publish this worker's reason for skipping a job, unless the job is meant for other workers."""
        participant = self._participant
        is_invited = not job.terms.allowed_workers or participant.account in job.terms.allowed_workers
        if not is_invited or self._sent_reasons.get(job.id) == reason:
            return
        if send_status(participant, job.id, "worker", "skipping", reason):
            self._sent_reasons[job.id] = reason

    def _delete_files(self, job: Job) -> None:
        shutil.rmtree(self._participant.directory / job.id, ignore_errors=True)


def _is_expected(error: Exception) -> bool:
    return isinstance(error, SentinelError | JobNotWorthwhileError)


def _read_drop(participant: Participant, job: Job, lease: Lease) -> tuple[Cause | None, str, FindingMessage | None]:
    """Return the cause of a lease's drop, a sentence for the log, and the finding if a step was refused."""
    feed = Feed(participant.coordinator, job.id, VERDICTS_TOPIC)
    try:
        feed.poll()
    except CoordinatorUnavailableError as error:
        return None, f"the reason cannot be read, because {error}", None
    keys = {key for keys in read_signing_keys(participant.chain, job.terms.verifiers) for key in keys}
    findings = [signed.message for signed in feed.messages(FindingMessage) if signed.signer in keys]
    finding = next((finding for finding in findings if finding.accused == lease.id), None)
    drops = collect_drops(signed.message for signed in feed.messages(VoteMessage) if signed.signer in keys)
    if lease.id in drops:
        return drops[lease.id].cause, drops[lease.id].describe(), finding
    return None, "no verifier has published a reason" if finding is None else finding.reason, finding
