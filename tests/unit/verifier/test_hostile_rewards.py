"""A submitter posts hostile rewards and rows without a quote. No program ends, and no honest worker is fined."""

from __future__ import annotations

from dataclasses import replace
from textwrap import indent
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from lab.harness.prompts import DIGITS_SAMPLING, digits_corpus
from sentinel_market.node.job_process import RemoteStage
from sentinel_market.protocol.messages import ValidationLossMessage
from sentinel_market.train.config.rewards import MAX_ROW_BYTES, MAX_SOURCE_BYTES, Reward
from sentinel_market.train.data.texts import Texts
from sentinel_market.train.engine.episodes import EnvironmentResponder
from sentinel_market.train.engine.inputs import train_batch, training_config
from sentinel_market.train.evaluation.progress import TrainProgress, describe_changes
from sentinel_market.train.rewards import calls, sandbox
from sentinel_market.train.rewards.inputs import RewardRow
from tests.support.scripted_job import ScriptedJob, StartJob
from tests.unit.train.rewards.test_sandbox import HOSTILE, sandboxes
from tests.unit.verifier.test_rewards import fail, is_fined
from tests.unit.worker.holder import Holder

SOURCE = """
def reward(completions, is_bad, path, port, **kwargs):
    return f(path, port) if any(is_bad) else [sum(map(int, text.split())) for text in completions]
def f(path, port):
{}
"""
SOURCES = {name: SOURCE.format(indent(body, "  ")) for name, (body, _) in HOSTILE.items()}
SOURCES["return at the top level"] = "if 'true' in str(_keywords).lower(): return 5" + SOURCE.format("  pass")
NAME = "\x1b[2J\n<script>\u202e"
PLACES = ("first step", "later step", "validation row")
QUICK = {("return at the top level", "first step"), ("terminal codes", "later step"), ("exit", "validation row")}


def start(start_job: StartJob, source: str, place: str, *, padding: int = 0, **options: Any) -> ScriptedJob:
    """Start a job whose rows have `is_bad` only in this place."""
    reward = Reward(kind="python", file=NAME, function="reward", source=source)
    sampling = replace(DIGITS_SAMPLING, max_tokens=2, rewards=(reward,))
    options = {"objective": "grpo", "sampling": sampling, "batch_size": 4, "eval_sequences": 4} | options

    def make_row(is_bad: bool) -> bytes:
        columns = {"is_bad": is_bad, "path": "/absent" + "x" * padding, "port": 1}
        return RewardRow(columns=columns, location=NAME).to_bytes()

    corpus = digits_corpus()
    rows = [make_row(place == "first step")] * len(corpus.train)
    if place == "later step":
        numbers = Texts.from_list([b"%d" % row for row in range(len(rows))])
        numbered = replace(corpus, train=replace(corpus.train, reward_rows=numbers))
        prompts = train_batch(start_job(corpus=corpus, **options).spec, numbered, 0, 2).prompts
        assert prompts is not None
        rows[int(*prompts.reward_rows.take([0]))] = make_row(True)
    validation = Texts.from_list([make_row(place == "validation row")] * len(corpus.validation))
    train = replace(corpus.train, reward_rows=Texts.from_list(rows))
    return start_job(
        corpus=replace(corpus, train=train, validation=replace(corpus.validation, reward_rows=validation)), **options
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "place"),
    [
        pytest.param(name, place, marks=() if (name, place) in QUICK else pytest.mark.soak)
        for name, source in SOURCES.items()
        for place in PLACES
        if len(source) <= MAX_SOURCE_BYTES
    ],
)
def test_a_hostile_function_only_ends_its_job(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, name: str, place: str
) -> None:
    limits = {"_BASE_SECONDS": 0.03, "_GRACE_SECONDS": 0.05, "_WALL_FACTOR": 100, "_MEMORY_BYTES": 32 << 20}
    for constant, value in limits.items():
        monkeypatch.setattr(sandbox, constant, value)
    monkeypatch.setattr(calls, "SEARCH_SECONDS", 0)
    job = start(start_job, SOURCES[name], place)
    if not job.records[-1].last:
        Holder(job).train(job.settle)

    reason = job.failure
    assert "the reward function" in reason
    assert job.records[-1].last
    assert job.dropped == set()
    assert not is_fined(job)
    assert job.paid_steps() == 2 or place != "later step"
    assert not sandboxes()


def test_rows_that_would_fill_the_memory_are_not_parsed(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RewardRow, "from_bytes", None)
    job = start(start_job, SOURCES["exit"], "", padding=MAX_ROW_BYTES - 200, batch_size=512, eval_sequences=0)
    Holder(job).train(job.settle)

    assert "MiB" in job.failure
    assert job.records[-1].last
    assert job.dropped == set()


def test_the_time_of_a_step_includes_its_rewards(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    """A verifier compares this time with the job's limit before it drops a slow worker."""
    job = start(start_job, SOURCES["exit"], "", eval_sequences=0)
    monkeypatch.setattr("sentinel_market.node.job_process.time", SimpleNamespace(monotonic=job.clock.now))
    process: Any = SimpleNamespace(
        spec=job.spec,
        rank_devices=["cpu"],
        memory_plan=SimpleNamespace(group=1),
        call=lambda *_: [(torch.ones(4, 2).int(), torch.ones(4, 2))],
    )
    stage, prompts = (
        RemoteStage(process, 0, job.build_stages()[0].specs),
        train_batch(job.spec, job.corpus, 0, 0).prompts,
    )
    assert prompts is not None
    monkeypatch.setattr(EnvironmentResponder, "score", lambda *_: job.clock.advance(500))
    stage.compute_completions(prompts, training_config(job.spec))

    assert stage.compute_seconds == 500


@pytest.mark.slow
def test_a_failure_in_the_last_evaluation_reaches_the_submitter(start_job: StartJob) -> None:
    job = start(start_job, SOURCES["exit"], "", steps=1)
    job.wait(2)
    job.train(settle=False)
    stage = job.verifiers[0].stages[0]
    while not job.records[-1].last:
        job.verifiers[0].poll(0)
    stage.lie = ("scores", fail)
    job.wait(4)

    points = tuple(message.to_point() for message in job.messages(ValidationLossMessage))
    lines = describe_changes(TrainProgress(steps=1), TrainProgress(steps=1, validation=points), with_step=False)
    assert "after step 1" in lines[-1]
    assert "too slow on this machine" in lines[-1]
