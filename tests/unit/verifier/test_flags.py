"""A swarm's flags: the own-rows cosine behind the record, and the place of a flag among the samples."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from sentinel_market.engine.steps.merge import merge_round
from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import AuditMessage
from sentinel_market.protocol.settlement import StepTotals
from sentinel_market.utils.errors import ProcessFailedError
from sentinel_market.verification.ema_check import run_ema_check
from sentinel_market.verification.own_rows import measure_cosines
from sentinel_market.verification.proofs import open_proof
from testbed.scripted_job import FIRST, ScriptedJob, StartJob, scale
from tests.unit.verifier.samples import (
    EACH_ROUND,
    LOCAL,
    NUDGE,
    SECOND,
    THIRD,
    TWO_ROUNDS,
    delete_workers_blobs,
    finish_replays,
    hold_replays,
    read_pay,
)
from verifier.audits.auditor import Auditor

pytestmark = pytest.mark.usefixtures("toy_model")

FOUR = LOCAL | {"replicas": 4}


@pytest.fixture
def flag_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    flags = [Mock(stream=Mock(stage=0))]
    monkeypatch.setattr(
        "verifier.steps.checker.run_ema_check", lambda *a, **k: replace(run_ema_check(*a, **k), flags=flags)
    )
    monkeypatch.setattr("verifier.steps.checker.log_step", lambda *_: {})


def list_replayed(job: ScriptedJob) -> list[tuple[int, LeaseId]]:
    """Return the training round and the worker of each update that has passed its replay, in the order of the feed."""
    updates = [open_proof(proof).message for proof in job.messages(AuditMessage) if proof.signature]
    return [(update.cursor // 2 + 1, update.worker) for update in updates]


@pytest.mark.slow
@pytest.mark.usefixtures("flag_everything")
@pytest.mark.parametrize(("local_steps", "paid_steps"), [(1, 0), (2, 2)])
def test_a_flag_is_audited_before_the_record_only_without_local_steps(
    start_job: StartJob, local_steps: int, paid_steps: int
) -> None:
    job = start_job(replicas=2, local_steps=local_steps)
    job.train_round(lies={FIRST: NUDGE, SECOND: NUDGE})

    assert job.paid_steps() == paid_steps
    assert {finding.trigger for finding in job.findings} == {Trigger.EMA_CHECK}


@pytest.mark.usefixtures("flag_everything")
def test_flags_get_a_quarter_of_the_replays_while_samples_wait(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**EACH_ROUND | {"samples_per_record": 1})
    prepare = Mock(wraps=Auditor._prepare)
    monkeypatch.setattr(Auditor, "_prepare", lambda *args: prepare(*args))
    hold_replays(job)
    job.train_round()
    for _ in range(7):  # Each replay takes a round.
        job.train_round()
        job.verifiers[0].replays.run()
        job.settle()

    are_flags = [call.args[1].trigger is Trigger.EMA_CHECK for call in prepare.call_args_list]
    assert are_flags == [True, False, False, False] * 2


@pytest.mark.usefixtures("flag_everything", "keeps_newest")
@pytest.mark.parametrize("false_round", [0, 1], ids=["the drawn update", "the flag"])
@pytest.mark.parametrize("samples_per_flag", [0, 3], ids=["flag first", "sample first"])
def test_a_flag_can_fail_its_sample_but_not_pass_it(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, false_round: int, samples_per_flag: int
) -> None:
    """A job's first flag always goes first. The order concerns the second flag, which is the cheat's."""
    monkeypatch.setattr("verifier.audits.auditor._SAMPLES_PER_FLAG", samples_per_flag)
    job = start_job(**TWO_ROUNDS)
    choices = iter([1, 0])  # The cheat is flagged only in the second round.
    monkeypatch.setattr("verifier.audits.flags.secrets.choice", lambda flags: flags[next(choices)])
    for number in range(2):
        job.train_round(lies={FIRST: NUDGE} if number == false_round else {})

    assert read_pay(job) == StepTotals(frozen=4)


def test_the_update_that_raised_the_loss_most_is_replayed_at_once(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**LOCAL)
    monkeypatch.setattr(
        "verifier.rounds.swarm.merge_round", lambda *a, **k: replace(merge_round(*a, **k), left_out=(1, 0))
    )
    job.train_round(lies={FIRST: NUDGE, SECOND: NUDGE})

    assert [(finding.accused, finding.trigger) for finding in job.findings] == [(SECOND, Trigger.LEFT_OUT)]


@pytest.mark.usefixtures("flag_everything")
def test_a_running_flag_outlives_records_and_a_waiting_flag_lapses(start_job: StartJob) -> None:
    job = start_job(**LOCAL)
    hold_replays(job)
    for _ in range(3):
        job.train_round()
    assert job.paid_steps() == 6

    delete_workers_blobs(job)
    finish_replays(job)

    assert [number for number, _ in list_replayed(job)] == [1, 3]


@pytest.mark.usefixtures("flag_everything")
def test_a_caught_cheat_does_not_shield_another_cheat(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job = start_job(**FOUR)
    monkeypatch.setattr("verifier.audits.flags.secrets.choice", lambda flags: flags[0])
    hold_replays(job)
    job.train_round(lies={FIRST: NUDGE, SECOND: NUDGE})
    job.verifiers[0].replays.run()  # Only the metric ends. The first flag's replay lasts until after the next record.
    job.settle()
    job.train_round(lies={FIRST: NUDGE, SECOND: NUDGE})
    finish_replays(job)

    assert job.reported == [FIRST, SECOND]


def test_the_metric_reads_the_disk_behind_the_record_and_its_flag_leads_to_a_report(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    def measure(updates: list[Any], *args: Any, **kwargs: Any) -> Any:
        # This model learns too little from a row, so only the update of zeros keeps its measured own cosine.
        cosines = measure_cosines(updates, *args, **kwargs)
        return np.diag(cosines.any(axis=0)).astype(np.float32)

    monkeypatch.setattr("verifier.audits.own_rows.measure_cosines", measure)
    job = start_job(**FOUR)
    hold_replays(job)
    job.train_round(lies={THIRD: ("gradient", scale(0))})
    assert job.paid_steps(THIRD) == 2

    delete_workers_blobs(job)
    finish_replays(job)

    (finding,) = job.findings
    assert job.reported == [THIRD]
    assert finding.trigger is Trigger.EMA_CHECK
    assert "own-rows cosine" in finding.details
    assert finding.ema is not None
    assert finding.ema.metric == "own_rows_cosine"


def test_a_failure_of_the_metric_costs_no_sample(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    job = start_job(**FOUR | {"steps": 80})
    crashes = Mock(side_effect=ProcessFailedError("it has crashed"))
    monkeypatch.setattr(job.verifiers[0].stages[0], "compute_layer_gradient", crashes)
    with caplog.at_level(logging.WARNING):
        job.train_round()
        job.train_round()

    assert read_pay(job) == StepTotals(released=4)
    assert crashes.call_count == caplog.text.count("own-rows cosine has failed") == 2


def test_the_metric_yields_to_a_sample_that_holds_up_the_next_vote(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(**FOUR | {"steps": 80})
    measure = Mock(return_value=np.eye(4))
    monkeypatch.setattr("verifier.audits.own_rows.measure_cosines", measure)
    hold_replays(job)
    for _ in range(4):
        job.train_round()
    finish_replays(job)
    assert measure.call_count == 0

    job.train_round()
    assert measure.call_count == 1


@pytest.mark.parametrize(("seconds", "num_measured"), [(0, 2), (1, 1)])
def test_a_slow_verifier_skips_the_metric_in_some_rounds(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, seconds: int, num_measured: int
) -> None:
    job = start_job(**FOUR)
    measure = Mock(side_effect=lambda *_, **__: job.clock.advance(seconds) or np.eye(4))
    monkeypatch.setattr("verifier.audits.own_rows.measure_cosines", measure)
    monkeypatch.setattr("verifier.audits.own_rows._SECRET.random", lambda: 0.5)
    job.train_round()
    job.train_round()

    assert measure.call_count == num_measured
