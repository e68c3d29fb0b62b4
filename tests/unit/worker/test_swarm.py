"""A worker of a swarm across its rounds, against a verifier's loop."""

from __future__ import annotations

import pytest

from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import UpdateMessage
from tests.support.in_memory import JOB
from tests.support.scripted_job import ScriptedJob, StartJob
from tests.unit.worker.holder import Holder
from worker.run import RunEndedError
from worker.swarm import SwarmMember

SECOND = LeaseId(1, 1)


def train_other(job: ScriptedJob) -> None:
    job.train(replica=job.snapshot.plan.find_replica(SECOND).replica)


@pytest.mark.parametrize("cause", ["closed", "stopped"])
def test_a_worker_finishes_its_round_and_is_paid_before_it_goes(start_job: StartJob, cause: str) -> None:
    holder = Holder(job := start_job(replicas=2, local_steps=2))
    job.chain.deployment.min_hold_period = holder.lease_manager._hold_ends_at = 0
    if cause == "closed":
        job.chain.close_job(JOB)
    else:
        holder.participant.stopping.set()
    assert holder.update()
    assert holder.update()

    holder.train(pytest.fail)
    assert not holder.update()
    holder.lease_manager.release()
    train_other(job)

    assert job.paid_steps() == 2
    assert job.dropped == set()
    assert not holder.holds_slot


def test_a_worker_that_restarts_after_its_update_does_not_compute_it_again(start_job: StartJob) -> None:
    job = start_job(replicas=2, local_steps=2)
    job.train(replica=0)
    holder = Holder(job)
    holder.train(lambda: train_other(job))

    assert holder.stage.num_runs == 1  # That is its qualifying step.
    assert len(job.messages(UpdateMessage)) == 2
    assert job.paid_steps() == 2


def test_a_worker_catches_up_although_the_coordinator_has_lost_the_merged_update(start_job: StartJob) -> None:
    holder = Holder(job := start_job(replicas=2, local_steps=2))
    member = SwarmMember(holder.make_context())
    member.apply_merged_updates(holder.session.snapshot)
    job.train_round()
    (expected,) = job.rebuild()
    job.storage.lose()
    holder.session.on_wait = job.settle
    holder.session.sync()

    with pytest.raises(RunEndedError):
        member.apply_merged_updates(holder.session.snapshot)
    assert member.apply_merged_updates(holder.session.snapshot).digest() == expected.digest()
