"""The verifier as a long-running program. It serves each job that names it in a thread of its own.

`sentinel run verifier` calls `serve`. It polls the chain for jobs whose terms list this account as a verifier. If the
owner's policy accepts a job, a thread loads its data, starts a child process with its model, and checks the workers'
steps (`verifier.loop`).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from sentinel_market.costs.estimates import verifier_seconds
from sentinel_market.costs.rates import hourly_price, step_price
from sentinel_market.protocol.market import Job
from sentinel_market.runtime.discovery import ListingHeartbeat
from sentinel_market.runtime.job_process import JobProcess, require_working_devices
from sentinel_market.runtime.maintenance import collect_money, remove_old_files
from sentinel_market.runtime.participant import Participant
from sentinel_market.runtime.policy import JobPolicy
from sentinel_market.runtime.retry import SkippedJobs, WarningLog
from sentinel_market.runtime.session import JobSession, require_job_file
from sentinel_market.training.job import read_corpus
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import (
    ConfigError,
    DeviceError,
    JobSpecError,
    JobUnavailableError,
    MalformedError,
    ProcessFailedError,
    ProtocolMismatchError,
    RecoverableError,
    StoppedError,
    TransactionRejectedError,
)
from verifier.checker import StepChecker
from verifier.loop import JobVerifier
from verifier.qualification import Qualifications
from verifier.replica import JobContext

log = logging.getLogger(__name__)

MAX_JOBS: Final = 8
"""A verifier serves at most this many jobs at a time."""


def serve(participant: Participant, policy: JobPolicy | None = None) -> None:
    """Verify the jobs that name this account and meet the policy, until `participant.stopping` is set.

    Raises:
        DeviceError: The device no longer works.
    """
    policy = policy or JobPolicy()
    bond = participant.chain.deployment.bond
    if participant.chain.vault.get_account(participant.account).free_stake < bond:
        log.warning("A report needs %s of free stake; add it with `sentinel stake deposit`.", show_amount(bond))
    log.info("Waiting for jobs that name %s.", participant.account)

    skipped = SkippedJobs(log)
    warnings = WarningLog(log)
    running: dict[str, tuple[Job, Future[None]]] = {}
    next_maintenance = 0.0
    with ThreadPoolExecutor(MAX_JOBS) as threads, ListingHeartbeat(participant, "verifier", policy) as heartbeat:
        try:
            while True:
                try:
                    for job, future in list(running.values()):
                        if future.done():
                            del running[job.id]
                            _handle_job_end(participant, policy, job, future, skipped=skipped)
                    for job in _find_jobs(participant, skipped, running.keys()):
                        running[job.id] = job, threads.submit(_verify_job, participant, job, policy)
                    heartbeat.set_busy(len(running) == MAX_JOBS)
                    if time.monotonic() >= next_maintenance:
                        collect_money(participant)
                        remove_old_files(participant)
                        next_maintenance = time.monotonic() + participant.maintenance_seconds
                except (RecoverableError, TransactionRejectedError) as error:
                    warnings.warn(error)
                if participant.stopping.wait(participant.idle_seconds):
                    return
        finally:
            participant.stopping.set()


def _find_jobs(participant: Participant, skipped: SkippedJobs, running: Collection[str]) -> list[Job]:
    """Return the jobs to begin now. A job begins when a worker has locked stake in it."""
    block = participant.chain.confirmed_block()
    jobs = []
    for job_id in participant.chain.market.list_jobs(block=block):
        if job_id in running or skipped.contains(job_id):
            continue
        job = participant.chain.market.get_job(job_id, block=block)
        if participant.account not in job.terms.verifiers or job.has_ended:
            skipped.add_silently(job.id)
        elif job.claimed:
            jobs.append(job)
    jobs.sort(key=lambda job: (not job.holders, job.number))  # Jobs with a worker in a slot come first.
    return jobs[: MAX_JOBS - len(running)]


def _verify_job(participant: Participant, job: Job, policy: JobPolicy) -> None:
    """Check that the job is acceptable, load its data and its model, and verify it to its end."""
    spec = require_job_file(participant, job)
    policy.require_class(spec.compute_class)
    if policy.machine is not None and job.rounds == 0:  # A job that has begun is finished at its price.
        step_seconds = verifier_seconds(spec, policy.machine)
        if job.terms.verifier_price < step_price(policy.hourly_price, step_seconds):
            hourly_pay = hourly_price(job.terms.verifier_price, step_seconds)
            raise ConfigError(f"it pays only {show_amount(hourly_pay)} an hour")
    process = JobProcess(
        spec,
        range(spec.parallelism.stages),
        participant.devices,
        policy=policy.for_models(participant.chain.network),
        stopping=participant.stopping,
    )
    with process, JobSession(participant, job.id, spec) as session:
        data = session.require_blob(spec.data.digest, "the data", max_bytes=spec.data.size)
        corpus = read_corpus(spec, data)
        # Keep the data and the job file on disk, to upload them again if the coordinator loses them.
        session.outbox.add("job", blobs=[data], job_file=spec.to_bytes())
        del data
        log.info("Job %d: verifying %s in the compute class %s.", job.number, spec.name, spec.compute_class)
        qualifications = Qualifications(participant.directory / job.id / "qualifications")
        checker = StepChecker(spec, process.stages, qualifications)
        context = JobContext(
            session=session, corpus=corpus, process=process, checker=checker, qualifications=qualifications
        )
        JobVerifier(context).run()


def _handle_job_end(
    participant: Participant, policy: JobPolicy, job: Job, future: Future[None], *, skipped: SkippedJobs
) -> None:
    """Take the result of a job's thread. After an error, skip that job for a while or forever, and keep the others.

    Raises:
        ProtocolMismatchError: The protocol versions differ, so no job can go on.
        DeviceError: The device no longer works.
    """
    try:
        future.result()
    except (ProtocolMismatchError, DeviceError):
        raise
    except StoppedError:
        pass
    except ProcessFailedError as error:
        require_working_devices(participant.devices, policy.listed_classes)
        skipped.add(job, JobUnavailableError(str(error)))
    except (RecoverableError, TransactionRejectedError) as error:
        skipped.add(job, JobUnavailableError(f"{error}; it is tried again soon"), seconds=participant.idle_seconds)
    except (ConfigError, JobSpecError, MalformedError) as error:
        skipped.add(job, error)
    except Exception as error:
        log.exception("Job %d has failed here.", job.number)
        skipped.add(job, JobUnavailableError(str(error)))
