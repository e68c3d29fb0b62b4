"""The first stage of a pipeline, beside a scripted last stage and a verifier's loop."""

import gc
import time
import weakref
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.engine.compute.classes import portable_class
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.stages.offloading import OffloadedPipelineStage
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import LocalStepMessage, StopMessage, UpdateMessage
from sentinel_market.protocol.relay import TensorKey
from sentinel_market.protocol.settlement import StepTotals
from testbed.in_memory import JOB
from testbed.models import load_test_model
from testbed.scripted_job import FIRST, ROUNDS, ScriptedJob, scale
from tests.support.quantized import write_wide_model
from tests.support.variants import soak
from tests.unit.verifier.pay import read_pay
from tests.unit.worker.holder import Holder
from tests.unit.worker.test_round import make_member, run_before
from worker.link import RelayLink

pytestmark = pytest.mark.slow

LAST = LeaseId(1, 1)
STEPS = 4
TIMED = replace(ROUNDS, seconds=40)


class LastStage:
    """Plays the last stage. It answers a step once the relay has the activations, and delivers after the last.

    Attributes:
        answers: Whether it answers the step with this index.
    """

    def __init__(self, job: ScriptedJob) -> None:
        self.answers: Callable[[int], bool] = lambda _: True
        self.pipeline = job.begin_pipeline()
        self._job = job
        self._has_delivered = False

    def has_activations(self) -> bool:
        pipeline = self.pipeline
        keys = [TensorKey(pipeline.plan.run, pipeline.num_steps, 0, "forward", index) for index in range(2)]
        return all(self._job.storage.relay.find_digest(JOB, key) for key in keys)

    def move(self) -> None:
        job, pipeline = self._job, self.pipeline
        time.sleep(0.01)  # The worker's threads put and get the tensors.
        if self._has_delivered:
            job.wait_for_record()
        elif updates := job.messages(UpdateMessage):
            pipeline.deliver([1], steps=updates[0].steps)
            self._has_delivered = True
            job.settle()
        elif self.has_activations() and self.answers(pipeline.num_steps):
            pipeline.step(
                change=lambda message: message if message.worker == LAST else None,
                put=lambda key, data: data if key.stage == 1 else None,
            )


def start(model: ModelSection, folder: Path, **options: Any) -> ScriptedJob:
    """Return a job whose only round is replayed."""
    settings = {"stages": 2, "local_steps": STEPS, "microbatch_size": 1, "num_audits": 100, "rounds": TIMED}
    return ScriptedJob(model, folder, **settings | options).start()


def hold(job: ScriptedJob) -> Holder:
    """Return the worker, with a model of its own that keeps its forward passes."""
    holder = Holder(job)
    is_portable = job.spec.compute_class.is_portable
    holder.stage._model = StageModel(job.spec.model, 0, 2, portable=is_portable, max_kept=1)
    return holder


def assert_released(job: ScriptedJob, steps: int) -> None:
    job.settle()
    assert [read_pay(job, lease) for lease in (FIRST, LAST)] == [StepTotals(released=steps)] * 2
    assert not job.dropped


@pytest.mark.parametrize(
    ("method", "is_portable"),
    [
        *((method, False) for method in ("lora", "qlora", "full", "streamed")),
        ("streamed", True),
        *(soak(method, True) for method in ("lora", "qlora", "full")),
    ],
)
def test_its_steps_pass_the_replay_of_the_whole_replica(
    lora: ModelSection, full: ModelSection, tmp_path: Path, method: str, is_portable: bool
) -> None:
    model = {"lora": lora, "full": full, "streamed": full}.get(method)
    model = model or load_test_model(write_wide_model(tmp_path / "model"), quantization="nf4")
    job = start(model, tmp_path, activation_bits=4, compute_class=portable_class() if is_portable else None)
    holder = hold(job)
    if method == "streamed":
        holder.stage._model = OffloadedPipelineStage(model, 0, 2, group_size=1, portable=is_portable, max_kept=1)
    holder.train(LastStage(job).move, make_member(holder))

    assert_released(job, STEPS)
    assert not job.messages(StopMessage)


def test_it_frees_the_tensors_of_each_step_without_the_garbage_collector(
    small_lora: ModelSection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    """A step's codes can take gigabytes, and the collector counts only objects."""
    links = []
    enter = RelayLink.__enter__
    monkeypatch.setattr(RelayLink, "__enter__", lambda link: links.append(weakref.ref(link)) or enter(link))
    job = start(small_lora, tmp_path)
    holder = hold(job)
    gc.disable()
    request.addfinalizer(gc.enable)
    holder.train(LastStage(job).move, make_member(holder))

    assert [link() for link in links] == [None] * STEPS


def test_it_states_no_progress_because_the_verifier_follows_its_signed_steps(
    small_lora: ModelSection, tmp_path: Path
) -> None:
    job = start(small_lora, tmp_path, audit="all")
    holder = hold(job)
    holder.train(LastStage(job).move, make_member(holder))

    assert job.paid_steps() == STEPS
    assert holder.presence.progress is None


def test_it_stops_in_the_middle_of_a_step_which_leaves_no_trace(small_lora: ModelSection, tmp_path: Path) -> None:
    job = start(small_lora, tmp_path)
    holder, last = hold(job), LastStage(job)
    last.answers = lambda step: step < 2

    def move() -> None:
        if last.pipeline.num_steps == 2 and last.has_activations() and not job.messages(StopMessage):
            job.clock.advance(1)
        last.move()

    began_at = job.clock.now()
    stopped_at = []
    run_before(holder.stage, "compute_pseudo_gradient", lambda: stopped_at.append(job.clock.now()))
    holder.train(move, make_member(holder))

    assert_released(job, 2)
    assert TIMED.seconds / 2 <= stopped_at[0] - began_at < TIMED.seconds


def test_it_does_not_apply_a_step_whose_message_follows_a_stop(small_lora: ModelSection, tmp_path: Path) -> None:
    job = start(small_lora, tmp_path)
    holder, last = hold(job), LastStage(job)
    step = last.pipeline.step

    def stop_before_signing(**options: Any) -> None:
        if last.pipeline.num_steps != 1:
            return step(**options)
        step(**options | {"change": lambda _: None})  # The worker gets its gradients, and signs.
        return None

    def move() -> None:
        own = [message for message in job.messages(LocalStepMessage) if message.worker == FIRST]
        if len(own) == 2 and not job.messages(StopMessage):
            job.clock.advance(TIMED.seconds // 3)
            last.pipeline.stop(stage=1)
        last.move()

    last.pipeline.step = stop_before_signing
    holder.train(move, make_member(holder))

    assert_released(job, 1)


def test_it_puts_its_tensors_again_after_a_restart_of_the_relay(small_lora: ModelSection, tmp_path: Path) -> None:
    job = start(small_lora, tmp_path, rounds=ROUNDS)
    job.wait(5)
    holder, last = hold(job), LastStage(job)
    restarts = []

    def restart_once(step: int) -> bool:
        if step == 1 and not restarts:
            job.storage.restart_relay()
            job.clock.advance(10)
            restarts.append(step)
            return False
        return True

    last.answers = restart_once
    holder.train(last.move, make_member(holder))

    assert restarts
    assert_released(job, STEPS)


def test_it_signs_no_tensor_whose_upload_has_failed(
    small_lora: ModelSection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start(small_lora, tmp_path)
    holder = hold(job)
    monkeypatch.setattr(RelayLink, "_put", Mock(side_effect=OSError("it has failed")))
    LastStage(job).pipeline.step(change=lambda _: None)  # The relay has the gradients, and the feed has no message.

    with pytest.raises(OSError, match="it has failed"):
        train_until(holder, lambda: job.messages(LocalStepMessage))
    assert not job.messages(LocalStepMessage)


def test_a_restarted_worker_computes_the_round_again_from_the_relay(small_lora: ModelSection, tmp_path: Path) -> None:
    job = start(small_lora, tmp_path)
    last = LastStage(job)
    last.pipeline.step(2)  # The worker's earlier process has taken these steps.
    holder = hold(job)
    holder.train(last.move, make_member(holder))

    assert_released(job, STEPS)


def test_nan_stops_the_replica_and_the_earlier_steps_are_delivered(small_lora: ModelSection, tmp_path: Path) -> None:
    job = start(small_lora, tmp_path)
    holder, last = hold(job), LastStage(job)

    def overflow() -> None:
        if holder.stage.cursor == 2:
            job.clock.advance(TIMED.seconds // 3)
            raise NonFiniteError("it overflows")

    run_before(holder.stage, "run_microbatches", overflow)
    holder.train(last.move, make_member(holder))

    assert [message.has_diverged for message in job.messages(StopMessage)] == [True]
    assert_released(job, 2)


def train_until(holder: Holder, condition: Callable[[], object]) -> None:
    holder.train(lambda: holder.abandoning.set() if condition() else time.sleep(0.01), make_member(holder))


def test_a_malformed_tensor_counts_as_one_that_never_arrives(
    small_lora: ModelSection, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    job = start(small_lora, tmp_path)
    job.begin_pipeline().step(change=lambda _: None, put=lambda key, _: b"junk" if key.stage == 1 else None)
    train_until(hold(job), lambda: "malformed tensor" in caplog.text)

    assert not job.messages(LocalStepMessage)


def test_it_takes_a_tensor_that_replaces_a_malformed_one_after_a_restart_of_the_relay(
    small_lora: ModelSection, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    job = start(small_lora, tmp_path, rounds=ROUNDS)
    holder, last = hold(job), LastStage(job)
    job.workers[LAST].coordinator.put_tensor(JOB, TensorKey(last.pipeline.plan.run, 0, 1, "backward", 0), b"junk")
    restarts = []

    def restart_once(_: int) -> bool:
        if restarts:
            return True
        if "malformed tensor" in caplog.text:
            job.storage.restart_relay()
            job.clock.advance(10)
            restarts.append(job.clock.now())
        return False

    last.answers = restart_once
    holder.train(last.move, make_member(holder))

    assert_released(job, STEPS)


def test_a_tensor_from_before_a_restart_is_never_signed_with_other_weights(
    small_lora: ModelSection, tmp_path: Path
) -> None:
    """Otherwise a hostile verifier could change the checkpoint, and get a false step from an honest worker."""
    job, true_messages = start(small_lora, tmp_path), []
    job.begin_pipeline().step(change=true_messages.append, put=lambda *_: None)
    job.begin_pipeline(lies={0: ("activation", scale(2))}).step(change=lambda _: None)
    train_until(hold(job), lambda: job.messages(LocalStepMessage))

    (message,) = job.messages(LocalStepMessage)
    assert message.sent == next(true.sent for true in true_messages if true.worker == FIRST)


def test_the_stated_compute_time_leaves_out_the_wait_for_another_stage(
    small_lora: ModelSection, tmp_path: Path
) -> None:
    job = start(small_lora, tmp_path, local_steps=1)
    holder, last = hold(job), LastStage(job)
    run_before(last.pipeline, "step", lambda: job.clock.advance(7))
    run_before(holder.stage, "step_locally", lambda: job.clock.advance(2))
    holder.train(last.move, make_member(holder))

    assert job.messages(UpdateMessage)[0].compute_ms == 2000
    assert_released(job, 1)
