"""What a submitter is told about an absent verifier and idle workers."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.protocol.costs.rates import planned_step_seconds
from sentinel_market.protocol.history import Pace
from sentinel_market.protocol.waits import Wait
from sentinel_market.submitter.following.progress import JobProgress, add_pace, read_progress
from sentinel_market.train.output.record import RunSources
from tests.unit.protocol.support import make_spec
from tests.unit.worker.support import CONTACT_SECONDS, accepted_job, verifier_status


@pytest.fixture(autouse=True)
def without_incidents(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.submitter.following.progress.describe_incidents", lambda _: [])


def read(wait: Wait, *, planned_seconds: int = 600, silence: int = 0, pool: int | None = None) -> JobProgress:
    spec, job = make_spec(), accepted_job([0])
    job = replace(job, terms=replace(job.terms, steps=round(planned_seconds / planned_step_seconds(spec))))
    history = Mock(job=job, failure="", metrics={}, validation=[])
    history.spec = spec
    history.chain.pools.find_pool_number.return_value = pool
    history.chain.network.contact_seconds = CONTACT_SECONDS
    return read_progress(history, [verifier_status("working", age=silence)], wait, RunSources(validation_sequences=400))


@pytest.mark.parametrize(("planned_seconds", "patience"), [(600, 180), (21 * 86_400, 18_144)])
def test_a_longer_job_waits_longer_before_it_advises_another_verifier(planned_seconds: int, patience: int) -> None:
    wait = Wait("A verifier is out of contact.")

    assert read(wait, planned_seconds=planned_seconds, silence=patience - 5).wait == wait.text
    assert "job continue" in (read(wait, planned_seconds=planned_seconds, silence=patience + 5).wait or "")


def test_a_backer_is_advised_to_free_the_refunds_and_not_to_pay_alone() -> None:
    assert "job close" in (read(Wait("A verifier is out of contact."), silence=200, pool=1).wait or "")


def test_the_reasons_of_idle_workers_are_notes_and_no_wait() -> None:
    progress = read(Wait(skips=("A worker skips the job: it pays too little.",)))

    assert (progress.notes, progress.wait) == (("A worker skips the job: it pays too little.",), None)


@pytest.mark.parametrize(("recorded_steps", "loss"), [(4, 2.5), (8, None)])
def test_a_round_without_a_loss_does_not_show_the_previous_one(recorded_steps: int, loss: float | None) -> None:
    job = accepted_job([0], recorded_steps=recorded_steps)
    history = Mock(job=job, failure="", metrics={3: {"loss": 2.5}}, validation=[])
    history.spec = make_spec()
    history.chain.network.contact_seconds = CONTACT_SECONDS

    progress = read_progress(history, [], Wait(), RunSources())

    assert (progress.step, progress.loss) == (recorded_steps, loss)


def test_the_progress_says_what_a_validation_loss_covers() -> None:
    assert read(Wait()).validation_coverage == f"{make_spec().training.eval_sequences} of 400 sequences"


@pytest.mark.parametrize(("seconds_left", "num_warnings"), [(None, 0), (100, 0), (101, 1)])
def test_a_job_that_is_too_slow_for_its_deadline_gets_a_warning(seconds_left: int | None, num_warnings: int) -> None:
    job = accepted_job([0])
    job = replace(job, closes_at=job.time + 100)
    progress = add_pace(JobProgress(steps=10), job, Pace(seconds_left=seconds_left))
    assert progress.seconds_left == seconds_left
    assert sum("deadline" in note for note in progress.notes) == num_warnings
