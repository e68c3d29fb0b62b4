"""The worker's loop while it holds a slot. It loads the data, and hands each run to `worker.solo` or `worker.swarm`."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.corpus.shards import ShardError
from sentinel_market.engine.steps.inputs import read_corpus
from sentinel_market.estimates.lengths import require_true_lengths
from sentinel_market.network.retry import WarningLog
from sentinel_market.node.estimates.machines import worker_seconds
from sentinel_market.node.job_process import require_working_devices
from sentinel_market.node.policy import JobPolicy
from sentinel_market.node.session import JobSession
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.utils.errors import (
    CoordinatorUnavailableError,
    DiskError,
    ProcessFailedError,
)
from sentinel_market.utils.files import disk_errors
from worker.lease import LeaseManager
from worker.pay_tracker import PayTracker
from worker.run import LeaseContext, RunEndedError
from worker.solo import train_run
from worker.speed import DeliveredSpeed
from worker.state import StageState
from worker.swarm import SwarmMember
from worker.trainer import StageTrainer

log = logging.getLogger(__name__)


def train_lease(
    session: JobSession, lease_manager: LeaseManager, trainer: StageTrainer, *, policy: JobPolicy, speed: DeliveredSpeed
) -> None:
    """Train whenever the roster includes this lease, and wait otherwise, until the lease is over.

    Raises:
        ConfigError, MalformedError: The job's data or checkpoint cannot be used.
        ProcessFailedError: The job's process has failed twice, and no step was paid in between.
        DeviceError: The device no longer works.
    """
    spec, lease = session.spec, lease_manager.lease
    promised = None if policy.machine is None else worker_seconds(spec, policy.machine)
    pay = PayTracker(
        spec,
        lease,
        session.participant.clock,
        price=lease_manager.job.terms.price,
        promised_seconds=promised,
        min_hourly_pay=policy.min_hourly_pay,
        speed=speed,
    )
    train: Callable[[JobSnapshot], None] | None = None
    state = StageState(session, trainer, max_disk_bytes=policy.max_disk_bytes)
    paid_at_failure = None
    warnings = WarningLog(log)
    while lease_manager.update(session.snapshot, spec, pay):
        try:
            if train is None:  # The download is inside the loop, so that it is retried while the lease lasts.
                corpus = _download_corpus(session)
                lease_manager.report_obstacle(None)  # This changes the status from "preparing" to "working".
                context = LeaseContext(
                    session=session,
                    lease_manager=lease_manager,
                    pay_tracker=pay,
                    trainer=trainer,
                    corpus=corpus,
                    state=state,
                )
                if spec.is_swarm:
                    train = SwarmMember(context, policy.machine).train_round
                else:
                    train = partial(train_run, context)
            with disk_errors():
                train(session.snapshot)
        except RunEndedError:
            continue  # The next run may be due already.
        except (CoordinatorUnavailableError, DiskError, ShardError) as error:
            warnings.warn(error)
            lease_manager.report_obstacle(str(error))
        except ProcessFailedError as error:
            paid_steps = session.snapshot.paid_steps.get(lease.id, 0)
            if paid_steps == paid_at_failure:
                raise
            paid_at_failure = paid_steps
            require_working_devices(session.participant.devices, policy.listed_classes)
            log.warning("Job %d: %s. It is started again.", lease_manager.job.number, error)
        session.wait()
    state.close()  # After an error, the state in memory may be half updated, so it is not kept.
    pay.decide_steps(session.snapshot)
    pay.log_pay(session.snapshot)


def _download_corpus(session: JobSession) -> Corpus:
    """Return the job's tokenized data. Its shards, if it has any, are downloaded when a batch needs them."""
    spec = session.spec
    data = session.require_blob(spec.data.digest, "the data", max_bytes=spec.data.size)
    fetch_shard = partial(session.fetch_blob, max_bytes=spec.data.shard_bytes)
    corpus = read_corpus(spec, data, fetch_shard)
    require_true_lengths(spec, corpus)
    return corpus
