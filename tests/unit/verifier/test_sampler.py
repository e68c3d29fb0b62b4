"""A pipeline's round whose tensors look unusual, or which the EMA check has not seen, is replayed."""

import threading
from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.relay import KEEP_TENSOR_SECONDS
from sentinel_market.utils.errors import CoordinatorUnavailableError
from sentinel_market.verification.strikes import StrikeCheck
from sentinel_market.verification.update_check import UpdateCheck
from testbed.scripted_job import FIRST, scale
from tests.unit.verifier.pay import train_rounds
from verifier.audits.sampler import TensorSampler

SHAPE = {"stages": 2, "local_steps": 4, "steps": 1000}
HUGE = {0: ("activation", scale(-100))}

pytestmark = pytest.mark.usefixtures("toy_model")


@pytest.fixture(autouse=True)
def _only_tensors_are_checked(monkeypatch):
    observe = UpdateCheck.observe
    monkeypatch.setattr(UpdateCheck, "observe", lambda *args: replace(observe(*args), outlier=None))
    monkeypatch.setattr("sentinel_market.engine.steps.merge.LOSS_FENCE", float("inf"))


def find_sampler(job):
    return job.verifier.loop._state.ema_checks.sampler


def list_copies(job):
    return list((job.party.directory / job.id / "ema" / "samples").glob("*"))


def play_while_busy(job, meanwhile=lambda: None, lies=None):
    """Play a round whose tensors have expired when the verifier's loop gets to them."""
    pipeline = job.begin_pipeline(lies=lies)
    pipeline.step(4)
    job.verifier.is_busy = True
    job.verifier.session.sync()
    meanwhile()
    job.wait(KEEP_TENSOR_SECONDS + 1)
    job.verifier.is_busy = False
    pipeline.deliver()
    job.settle()


@pytest.mark.parametrize("false_steps", [1, 2])
def test_two_strikes_in_a_round_get_it_replayed(start_job, false_steps):
    job = start_job(**SHAPE)
    train_rounds(job, 3)
    pipeline = job.begin_pipeline(lies=HUGE, first_false_step=4 - false_steps)
    pipeline.step(4)
    pipeline.deliver()
    job.settle()

    assert job.paid_steps() == 16
    assert [(finding.accused, finding.trigger) for finding in job.findings] == [(FIRST, Trigger.EMA_CHECK)] * (
        false_steps - 1
    )
    assert all(finding.ema for finding in job.findings)


def test_a_round_whose_tensors_the_verifier_has_missed_is_replayed(start_job):
    job = start_job(**SHAPE)
    play_while_busy(job, lies={0: ("activation", scale(1.01))})

    assert [(finding.accused, finding.trigger) for finding in job.findings] == [(FIRST, Trigger.UNCHECKED)]


def test_a_busy_verifier_checks_the_copies_of_expired_tensors(start_job, monkeypatch):
    job = start_job(**SHAPE)
    observe = Mock(wraps=StrikeCheck.observe)
    monkeypatch.setattr(StrikeCheck, "observe", lambda *args: observe(*args))
    play_while_busy(job, find_sampler(job).copy_unchecked)

    assert [call.args[2] for call in observe.call_args_list] == [0, 1, 2, 3]
    assert (job.paid_steps(), job.list_proven(), list_copies(job)) == (4, [], [])


def test_only_unchecked_steps_are_copied(start_job):
    job = start_job(**SHAPE)
    pipeline = job.begin_pipeline()
    pipeline.step(3)
    job.settle()
    pipeline.step(1)
    job.verifier.session.sync()
    find_sampler(job).copy_unchecked()
    assert len(list_copies(job)) == 2

    job.restart_verifier()
    find_sampler(job).copy_unchecked()
    assert len(list_copies(job)) == 8


def test_without_room_for_the_copies_the_round_is_replayed(start_job, monkeypatch):
    monkeypatch.setattr("verifier.audits.sampler.MAX_SAMPLES_BYTES", 0)
    job = start_job(**SHAPE)
    play_while_busy(job, find_sampler(job).copy_unchecked)

    assert job.list_proven() == [0]


def test_the_loop_runs_the_sampler_in_a_thread_that_outlasts_an_outage(start_job, monkeypatch):
    job = start_job(**SHAPE)
    calls = threading.Semaphore(0)

    def fail(_):
        calls.release()
        raise CoordinatorUnavailableError("no answer")

    monkeypatch.setattr("verifier.audits.sampler._PAUSE_SECONDS", 0.001)
    monkeypatch.setattr(TensorSampler, "copy_unchecked", fail)
    answers = []
    job.verifier.loop.advance = lambda: answers.extend(calls.acquire(timeout=30) for _ in range(2))
    job.verifier.loop.run()

    assert answers == [True, True]
    assert "tensor sampler" not in [thread.name for thread in threading.enumerate()]
