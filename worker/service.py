"""The worker as a long-running program: it finds a job, loads its model, claims a slot, trains, and collects its pay.

`sentinel run worker` calls `serve`. A *slot* is one pipeline stage of one replica of a job. The worker claims it on the
chain, and locks stake for it. That claim is a *generation*, and fixes the price of a step and the signing key. Training
(`worker.loop`) begins when a *round record*, the verifiers' transaction that ends a round, names the generation.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from sentinel_market.config.job import JobSpec
from sentinel_market.data.corpus import Corpus
from sentinel_market.protocol.market import Generation, Job
from sentinel_market.protocol.messages import FindingMessage
from sentinel_market.runtime.discovery import ListingHeartbeat, OpenJobsPoller
from sentinel_market.runtime.job_process import JobProcess, require_working_devices
from sentinel_market.runtime.maintenance import collect_money, remove_old_files
from sentinel_market.runtime.participant import Participant
from sentinel_market.runtime.policy import JobPolicy
from sentinel_market.runtime.retry import SkippedJobs, WarningLog
from sentinel_market.runtime.session import JobSession, require_job_file
from sentinel_market.training.job import read_corpus, training_config
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import (
    ConfigError,
    CoordinatorUnavailableError,
    FatalError,
    JobUnavailableError,
    ProcessFailedError,
    RecoverableError,
    SentinelError,
    StoppedError,
    TransactionRejectedError,
)
from sentinel_market.utils.memory import release_free_memory, reuse_freed_memory
from worker.job_selection import choose_slot, require_worthwhile, seconds_until_price
from worker.loop import TrainingRun, is_slot_finished
from worker.pay_tracker import JobNotWorthwhileError, PayTracker
from worker.trainer import StageTrainer, require_trial_pass

log = logging.getLogger(__name__)

_WAKE_SECONDS: Final = 0.2
_MAX_IDLE_POLLS_TO_WAIT: Final = 8
"""While the worker waits for a job's price to rise, it reads the job again after at most this many idle intervals."""


@dataclass(frozen=True, kw_only=True)
class WorkerOptions:
    """The slots that a worker takes.

    Attributes:
        job: The number of the only job to take, or None for any.
        slot: The only slot to take, or None for any.
        policy: The owner's minimum pay, and limits on stake and models.
    """

    job: int | None = None
    slot: int | None = None
    policy: JobPolicy = field(default_factory=JobPolicy)


@dataclass(frozen=True, kw_only=True)
class _Candidate:
    """A slot that this worker would claim now. `hourly_pay` is in base units, and 0 for an unmeasured machine."""

    job: Job
    spec: JobSpec
    slot: int
    hourly_pay: int


def serve(participant: Participant, options: WorkerOptions, trainer_class: type[StageTrainer] = StageTrainer) -> None:
    """Work for one job after another, until `participant.stopping` is set.

    Args:
        trainer_class: The laboratory and the tests pass a subclass that cheats.

    Raises:
        FatalError: The account is banned.
        DeviceError: The device no longer works.
    """
    reuse_freed_memory()
    warnings = WarningLog(log)
    next_maintenance = 0.0
    log.info("Waiting for a job as %s.", participant.account)
    with (
        ListingHeartbeat(participant, "worker", options.policy) as heartbeat,
        OpenJobsPoller(participant) as open_jobs,
        closing(_Worker(participant, options, trainer_class, heartbeat=heartbeat)) as worker,
    ):
        while not participant.stopping.is_set():
            try:
                if time.monotonic() >= next_maintenance:
                    worker.resume_slots()
                    _run_maintenance(participant)
                    next_maintenance = time.monotonic() + participant.maintenance_seconds
                if worker.serve_best_job(open_jobs.job_ids()):
                    _run_maintenance(participant)
                participant.stopping.wait(_WAKE_SECONDS)
            except (RecoverableError, TransactionRejectedError) as error:
                warnings.warn(error)
                next_maintenance = 0.0  # The error may have come after a claim, so look for slots to resume.
                participant.stopping.wait(participant.idle_seconds)


def _run_maintenance(participant: Participant) -> None:
    """Collect stake and pay, and delete old files. Raises FatalError if the account is banned."""
    collect_money(participant)
    remove_old_files(participant)
    if participant.chain.vault.get_account(participant.account).banned:
        raise FatalError(f"{participant.account} is banned; `sentinel send all ADDRESS` takes out its other money")


class _SlotTakenError(Exception):
    """Another worker has claimed the slot while this one prepared for it."""


class _Worker:
    """The state of a worker between jobs: the jobs that it skips, and the trainer that it has built."""

    def __init__(
        self,
        participant: Participant,
        options: WorkerOptions,
        trainer_class: type[StageTrainer],
        *,
        heartbeat: ListingHeartbeat,
    ) -> None:
        self._participant = participant
        self._options = options
        self._trainer_class = trainer_class
        self._heartbeat = heartbeat
        self._skipped = SkippedJobs(log)
        self._trainer: StageTrainer | None = None
        self._trainer_job_id: str | None = None

    def close(self) -> None:
        """End the process of the job for which this worker is prepared, which frees its memory."""
        if self._trainer is not None:
            self._trainer.process.close()
        self._trainer = None
        self._trainer_job_id = None
        release_free_memory()

    def resume_slots(self) -> None:
        """Resume work in the slots that this key still holds, as after a crash."""
        participant = self._participant
        block = participant.chain.confirmed_block()
        now = participant.chain.reader.block_time(block)
        for generation in participant.chain.market.list_locked_generations(participant.account, block=block):
            if participant.stopping.is_set():
                return
            if generation.key != participant.key.address or now >= generation.ends_at:
                continue
            if self._skipped.contains(generation.job):
                self._leave_slot(generation.job)  # The first try to leave has failed.
                continue
            job = participant.chain.market.get_job(generation.job, block=block)
            with self._skipping_on_error(job):
                spec = require_job_file(participant, job)
                self._prepare_trainer(job, spec, generation.id.slot % job.terms.stages)
                self._serve_slot(job, spec, generation)

    def serve_best_job(self, job_ids: Sequence[str]) -> bool:
        """Claim a slot in the job that pays most for an hour, and work there. Return whether there was one."""
        job_ids = [job_id for job_id in job_ids if not self._skipped.contains(job_id)]
        if self._trainer is not None and self._trainer_job_id not in job_ids:  # Another worker was quicker.
            self.close()
        if not job_ids:
            return False
        candidates = self._find_candidates(job_ids)
        # All are tried in one pass, so jobs that promise much and then fail cannot hide the others.
        for candidate in sorted(candidates, key=lambda candidate: (-candidate.hourly_pay, candidate.job.number)):
            job, spec = candidate.job, candidate.spec
            with self._skipping_on_error(job):
                self._prepare_trainer(job, spec, candidate.slot % job.terms.stages)
                if self._participant.stopping.is_set():
                    return False
                self._serve_slot(job, spec, self._claim_slot(candidate))
                return True
        return False

    def _find_candidates(self, job_ids: Sequence[str]) -> list[_Candidate]:
        """Read these jobs from the chain, and return a slot in each one that is worth claiming now."""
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
                if candidate := self._evaluate_job(job):
                    candidates.append(candidate)
        return candidates

    def _evaluate_job(self, job: Job) -> _Candidate | None:
        """Return the slot to claim now. If there is none, skip the job until there may be one, and return None.

        Raises:
            ConfigError: This worker cannot take the job, or the job pays too little.
        """
        participant, options = self._participant, self._options
        if job.is_closed or options.job not in (None, job.number):
            self._skipped.add_silently(job.id)
            return None
        slot = choose_slot(job, options.slot)
        if slot is None or (spec := participant.coordinator.get_job_file(job)) is None:
            self._skipped.add_silently(job.id, seconds=participant.idle_seconds)
            return None
        options.policy.require_class(spec.compute_class)
        pay = require_worthwhile(job, spec, options.policy, account=participant.account)
        # The price of a vacant slot rises with time. Come back when it has reached this worker's minimum.
        if (seconds := seconds_until_price(job, slot, pay.min_price)) > 0:
            self._skipped.add_silently(job.id, seconds=min(seconds, _MAX_IDLE_POLLS_TO_WAIT * participant.idle_seconds))
            return None
        self._require_claimable(job)
        return _Candidate(job=job, spec=spec, slot=slot, hourly_pay=pay.hourly(job.slots[slot].price))

    def _require_claimable(self, job: Job) -> None:
        """Raise ConfigError if the job has dropped this account, or if the account has too little stake to lock."""
        participant = self._participant
        if participant.chain.market.was_dropped(job.id, participant.account):
            raise ConfigError("this account was dropped from it")
        if job.terms.stake > (lockable := participant.lockable_stake()):
            raise JobUnavailableError(
                f"it needs a stake of {show_amount(job.terms.stake)}, and this key may lock {show_amount(lockable)}; "
                "add some with `sentinel stake deposit`"
            )

    def _claim_slot(self, candidate: _Candidate) -> Generation:
        """Claim the slot on the chain, which locks the stake. Raises _SlotTakenError."""
        market, job = self._participant.chain.market, candidate.job
        try:
            generation_id = market.claim_slot(job.id, candidate.slot, self._participant.account)
            generation = market.get_generation(job.id, generation_id)
        except TransactionRejectedError as error:
            if error.name != "SlotTaken":
                raise
            raise _SlotTakenError from None
        price, stake = show_amount(generation.price), show_amount(job.terms.stake)
        log.info("Job %d: claimed slot %d at %s a step, and locked %s.", job.number, candidate.slot, price, stake)
        log.info("Waiting for the job's verifiers to put this worker on the roster.")
        return generation

    def _serve_slot(self, job: Job, spec: JobSpec, generation: Generation) -> None:
        """Train in a claimed slot until the work is over. Then leave the slot, and free the memory."""
        assert self._trainer is not None
        process = self._trainer.process
        self._heartbeat.set_busy(True)
        try:
            with JobSession(self._participant, job.id, spec) as session:
                try:
                    _train_in_slot(session, generation, self._trainer)
                finally:
                    if generation.id in session.snapshot.job.holders:
                        session.flush()
        finally:
            self._heartbeat.set_busy(False)
        self._leave_slot(job.id)
        self.close()
        _explain_drop(session, generation, process)
        earned = show_amount(generation.price * session.snapshot.paid_steps.get(generation.id, 0))
        log.info("Job %d: the work in slot %d is over. %s is paid so far.", job.number, generation.id.slot, earned)

    @contextmanager
    def _skipping_on_error(self, job: Job) -> Iterator[None]:
        """Catch whatever a job can cause. Then leave the job, and skip it. Raises DeviceError."""
        try:
            yield
        except _SlotTakenError:
            log.info("Job %d: another worker was quicker.", job.number)
        except StoppedError:
            self._leave_slot(job.id)
        except (RecoverableError, TransactionRejectedError, FatalError):
            raise  # These are about the network, and not about the job.
        except Exception as error:
            if not isinstance(error, SentinelError | JobNotWorthwhileError):
                log.exception("Job %d has failed here.", job.number)
            self._skipped.add(job, error)
            had_trainer = self._trainer_job_id == job.id
            if had_trainer:
                self.close()
            if had_trainer or self._find_own_generation(job):
                self._leave_slot(job.id)
            if isinstance(error, ProcessFailedError):
                require_working_devices(self._participant.devices, self._options.policy.listed_classes)

    def _prepare_trainer(self, job: Job, spec: JobSpec, stage: int) -> None:
        """Start the job's process and try a pass, so that little can fail after stake is locked.

        Raises:
            ConfigError, ProcessFailedError: This machine cannot serve the job.
        """
        if self._trainer is not None and (self._trainer_job_id, self._trainer.stage) == (job.id, stage):
            return
        self.close()
        participant = self._participant
        process = JobProcess(
            spec,
            [stage],
            participant.devices,
            role="worker",
            policy=self._options.policy.for_models(participant.chain.network),
            stopping=participant.stopping,
            stage_class=self._trainer_class,
        )
        (trainer,) = process.stages
        assert isinstance(trainer, StageTrainer)
        self._trainer = trainer
        self._trainer_job_id = job.id
        require_trial_pass(trainer, training_config(spec))

    def _leave_slot(self, job_id: str) -> None:
        market = self._participant.chain.market
        if generation := self._find_own_generation(market.get_job(job_id)):
            with suppress(TransactionRejectedError):  # The generation has ended a moment ago.
                market.leave_slot(job_id, generation.id)

    def _find_own_generation(self, job: Job) -> Generation | None:
        return next((holder for holder in job.holders.values() if holder.key == self._participant.key.address), None)


def _explain_drop(session: JobSession, generation: Generation, process: JobProcess) -> None:
    """Log why a verifier has refused a step of this generation, if one has."""
    snapshot = session.snapshot
    for signed in session.feed.messages(FindingMessage):
        finding = signed.message
        if finding.accused == generation.id and snapshot.is_verifier(signed.signer):
            log.warning("Job %d: step %d was refused: %s.", snapshot.job.number, finding.cursor + 1, finding.reason)
            if finding.cause == "first step":
                log.warning("%s", process.describe_mismatch())
            return


def _train_in_slot(session: JobSession, generation: Generation, trainer: StageTrainer) -> None:
    """Train in each run that a record gives to this generation, until its work in the job is over.

    A run is an unbroken series of steps by the same workers. Between two runs, the worker waits.

    Raises:
        JobNotWorthwhileError: The job has stalled, or does not pay.
        ConfigError, MalformedError: The job's data or checkpoint cannot be used.
    """
    spec = session.spec
    pay_tracker = PayTracker(spec, generation)
    corpus: Corpus | None = None
    warnings = WarningLog(log)
    while True:
        snapshot = session.snapshot
        if is_slot_finished(session, snapshot, generation):
            return
        pay_tracker.settle_steps(snapshot)
        pay_tracker.log_progress(snapshot)
        try:
            if corpus is None:
                corpus = read_corpus(spec, session.require_blob(spec.data.digest, "the data", max_bytes=spec.data.size))
            if snapshot.plan.find_replica(generation.id) is not None:
                session.feed.poll()
                run = TrainingRun(
                    session, snapshot, worker=generation, trainer=trainer, corpus=corpus, pay_tracker=pay_tracker
                )
                run.train()
                continue
        except CoordinatorUnavailableError as error:
            warnings.warn(error)
        pay_tracker.require_progress()
        session.wait()
