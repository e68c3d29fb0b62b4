"""A newcomer that the verifier turns away leaves by itself, keeps its deposit, and says why."""

import threading
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.node.job.presence import Presence
from sentinel_market.protocol.market import LeaseId
from sentinel_market.utils.errors import JobUnavailableError
from testbed.in_memory import JOB, MIN_HOLD_SECONDS
from testbed.scripted_job import FIRST, ScriptedJob, StartJob
from tests.unit.worker.holder import Holder
from tests.unit.worker.test_service import make_worker, read_reason
from worker.lease import TURNED_AWAY

pytestmark = pytest.mark.usefixtures("toy_model")


def claim_as_newcomer(post_job: StartJob) -> ScriptedJob:
    job = post_job(replicas=2)
    job.accept()
    job.claim(0, qualifies=False)
    return job


def turn_away(job: ScriptedJob, lease: LeaseId) -> None:
    presence = Presence(job.party, JOB, "verifier")
    presence.set("working", turned_away=[lease])
    presence.renew()


def test_a_newcomer_that_is_turned_away_leaves_after_the_minimum_hold(post_job: StartJob) -> None:
    holder = Holder(job := claim_as_newcomer(post_job))
    holder.verifier_state = None
    turn_away(job, LeaseId(1, 1))
    holder.update()
    assert holder.lease_manager.reason is None

    turn_away(job, FIRST)
    holder.update(MIN_HOLD_SECONDS - 1)
    assert isinstance(holder.lease_manager.reason, JobUnavailableError)
    assert holder.holds_slot
    holder.update(1)
    assert not holder.holds_slot
    assert not holder.update()


def test_a_newcomer_that_is_turned_away_leaves_while_its_model_still_loads(
    post_job: StartJob, caplog: pytest.LogCaptureFixture
) -> None:
    job = claim_as_newcomer(post_job)
    job.chain.network = replace(job.chain.network, poll_seconds=0.001)
    participant, has_left = job.workers[FIRST], threading.Event()
    worker, leave_slot = make_worker(participant), job.chain.leave_slot
    job.chain.leave_slot = lambda *args: (leave_slot(*args), has_left.set())
    holders_after_loading: list[LeaseId] = []

    def load_slowly(*_: Any, **__: Any) -> Mock:
        job.clock.advance(MIN_HOLD_SECONDS)
        has_left.wait(20)
        holders_after_loading.extend(job.chain.get_job().holders)
        return Mock()

    worker._prepare_trainer, worker._train = load_slowly, Mock()
    turn_away(job, FIRST)
    caplog.set_level("INFO", "worker")
    worker.resume_slots()

    assert holders_after_loading == []
    assert f"leaving slot 0: {TURNED_AWAY}." in caplog.text
    assert "skipped for 60 seconds" in caplog.text
    assert read_reason(job, participant) == TURNED_AWAY
