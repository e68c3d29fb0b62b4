"""The worker's training loop against a verifier's, both without a chain."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from typing import Any
from unittest.mock import Mock, patch

import pytest

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.payloads import load_output
from sentinel_market.engine.steps.step import compute_update, with_output_gradients
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.messages import Reason, TensorMessage, UpdateMessage
from sentinel_market.utils.errors import DiskError
from sentinel_market.verification.claims import StepClaim, digest_claim
from testbed.in_memory import JOB, MIN_HOLD_SECONDS
from testbed.scripted_job import FIRST, ROUNDS, StartJob, digest_checkpoint, scale
from tests.unit.worker.holder import Holder
from worker.run import RunEndedError
from worker.solo import train_run

pytestmark = pytest.mark.slow


def train_until(holder: Holder, condition: Callable[[], object]) -> None:
    """Train a stage of a pipeline, whose tensors come and go through threads."""
    holder.train(lambda: holder.abandoning.set() if condition() else time.sleep(0.01))


def test_a_worker_runs_ahead_of_the_records_up_to_a_fifth_of_the_job(start_job: StartJob) -> None:
    holder, published = Holder(job := start_job(steps=10, rounds=replace(ROUNDS, steps=1))), []

    def verify() -> None:
        published.append(len(job.messages(UpdateMessage)))
        job.settle()

    holder.train(verify)

    assert published == [2, 4, 6, 8, 10]
    assert job.records[-1].last
    assert job.paid_steps() == 10
    assert job.findings == []
    assert {step.cursor for step in holder.session.outbox.labels()} == {8, 9}  # Paid uploads are deleted.


def test_a_replica_of_a_swarm_publishes_one_update_in_a_round(start_job: StartJob) -> None:
    holder = Holder(job := start_job(replicas=2))
    holder.train(holder.abandoning.set)

    assert len(job.messages(UpdateMessage)) == 1


def test_a_worker_that_restarts_replays_its_updates_and_signs_no_step_twice(start_job: StartJob) -> None:
    job = start_job(steps=15)
    job.train(2, settle=False)
    holder = Holder(job)
    holder.train(holder.abandoning.set)
    job.settle()

    assert holder.stage.num_runs == 1
    assert len(job.messages(UpdateMessage)) == 3
    assert job.paid_steps() == 3


def test_a_run_that_restarts_before_its_uploads_signs_no_step_twice(start_job: StartJob) -> None:
    holder, passes = Holder(job := start_job(steps=15)), count(1)

    def compute_until_the_disk_is_full(*args: Any, **kwargs: Any) -> Any:
        number = next(passes)
        if number == 3:
            raise DiskError("no space left")
        job.clock.advance(number / 10)  # An update states its compute time, so a second version differs.
        return compute_update(*args, **kwargs)

    holder.session.sync()
    holder.session.on_wait = Mock(side_effect=RunEndedError)
    with patch("worker.run.compute_update", compute_until_the_disk_is_full):
        for error in (DiskError, RunEndedError):
            with pytest.raises(error):
                train_run(holder.make_context(), holder.session.snapshot)
    job.settle()

    assert job.findings == []
    assert len(job.messages(UpdateMessage)) == job.paid_steps() == 3


def test_a_worker_that_has_left_finishes_its_round_and_no_more(start_job: StartJob) -> None:
    holder = Holder(job := start_job())
    holder.participant.stopping.set()
    holder.update(MIN_HOLD_SECONDS)
    holder.train(pytest.fail)
    job.settle()

    assert len(job.messages(UpdateMessage)) == ROUNDS.steps
    assert job.paid_steps() == ROUNDS.steps
    assert job.dropped == set()
    assert not holder.update()


def test_a_worker_stops_when_the_job_is_closed_and_is_paid_for_all_its_updates(start_job: StartJob) -> None:
    holder = Holder(job := start_job(steps=25, rounds=replace(ROUNDS, steps=2)))
    holder.train(lambda: job.chain.close_job(JOB))
    job.wait(200)

    assert job.records[-1].last
    assert job.paid_steps() == 5
    assert len(job.messages(UpdateMessage)) == 5


@pytest.mark.parametrize(("obstacle", "reason"), [("fetch", "the coordinator lacks"), ("store", "the limit is 10")])
def test_a_worker_that_cannot_fetch_or_store_says_so(start_job: StartJob, obstacle: str, reason: str) -> None:
    job = start_job(steps=25)
    job.train(4)
    if obstacle == "fetch":
        del job.storage.blobs[job.messages(UpdateMessage)[0].blob]
    else:
        job.storage.max_blob_bytes = 10
    holder = Holder(job)
    holder.train(holder.abandoning.set)
    holder.presence.renew()

    assert reason in job.storage.statuses[holder.participant.key.address][0].reason


def test_a_job_that_really_diverges_ends_with_its_finite_steps(start_job: StartJob) -> None:
    job = start_job(steps=200, learning_rate=10.0, weight_decay=10.0, rounds=replace(ROUNDS, steps=20))
    Holder(job).train(job.settle)

    assert job.last_round.failure == Reason(cause=Cause.DIVERGED)
    assert job.dropped == set()
    assert 0 < job.paid_steps() == len(job.messages(UpdateMessage)) < 200
    assert digest_checkpoint(job.rebuild()) == job.records[-1].checkpoint


def test_a_malformed_tensor_counts_as_one_that_never_arrives(
    start_job: StartJob, caplog: pytest.LogCaptureFixture
) -> None:
    job = start_job(stages=2)
    junk = job.party.coordinator.put_blob(JOB, b"junk")

    def change(message: Any) -> Any:
        is_backward = isinstance(message, TensorMessage) and message.worker != FIRST
        return message.model_copy(update={"blob": junk}) if is_backward else None

    job.train(change=change, settle=False)
    train_until(Holder(job), lambda: "malformed tensor" in caplog.text)

    assert not job.messages(UpdateMessage)


def test_a_tensor_from_before_a_restart_is_never_signed_with_other_weights(start_job: StartJob) -> None:
    """Otherwise a hostile verifier could change the checkpoint, and get a false step from an honest worker."""
    job = start_job(stages=2)
    only_tensors = lambda message: message if isinstance(message, TensorMessage) else None  # noqa: E731
    job.train(lies={0: ("activation", scale(2))}, change=only_tensors, settle=False)
    _, backward = job.messages(TensorMessage)
    holder = Holder(job)
    train_until(holder, lambda: job.messages(UpdateMessage))

    config, batch, weights = (
        training_config(job.spec),
        train_batch(job.spec, job.corpus, 0, 0),
        job.rebuild()[0].weights,
    )
    received = load_output(job.storage.blobs[backward.blob], holder.stage, config)
    batch = with_output_gradients(batch, [received])
    claim = StepClaim(weights, batch, compute_update(holder.stage, weights, batch, config=config))
    (update,) = job.messages(UpdateMessage)
    assert update.claim == digest_claim(holder.stage, claim, config, class_id=job.spec.compute_class.id)


def test_the_stated_compute_time_leaves_out_the_wait_for_another_stage(start_job: StartJob) -> None:
    job, withheld = start_job(stages=2), []
    job.train(change=withheld.append, settle=False)
    backward = [message for message in withheld if isinstance(message, TensorMessage) and message.worker != FIRST]

    def answer_late() -> list[UpdateMessage]:
        if backward:
            job.clock.advance(7)
            message = backward.pop()
            job.post(job.workers[message.worker], message)
        return job.messages(UpdateMessage)

    train_until(Holder(job), answer_late)

    assert job.messages(UpdateMessage)[0].compute_ms == 0
