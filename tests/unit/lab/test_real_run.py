"""The inputs, the checks and the figure of `make real-run`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from lab.demo.open_run.money import BackerSummary, Money
from lab.demo.real_run.figure import draw_figure
from lab.demo.real_run.inputs import TRAIN, VALIDATION, write_inputs
from lab.demo.real_run.summary import CHEAT, JobSummary, Summary, find_failures
from sentinel_market.utils.errors import UserError

FIRST = JobSummary(
    planned_steps=64,
    recorded_steps=32,
    verdict="unfinished",
    rounds=[{"worker-1": 16, CHEAT: 16}],
    validation={0: 8.0, 32: 5.0},
    owed_audits=2,
    proven_audits=2,
    pay={"released": 1, "returned": 1},
    findings={CHEAT: "random audit"},
    lost_stake={CHEAT: 5},
    cost={"total": 50},
)
SUCCESSOR = FIRST.model_copy(update={"verdict": "success", "validation": {64: 4.25}, "cost": {"total": 99}})
SUMMARY = Summary(jobs=[FIRST, SUCCESSOR], num_cuts=1)
MONEY = Money(
    backers=[BackerSummary(name="backer-1", pledge=100, refund=1)],
    workers={"worker-1": {"released": 60}, CHEAT: {"released": 0, "returned": 9}},
    verifier_pay=37,
    fees=2,
    remainder=0,
)


@pytest.mark.parametrize(
    "change",
    [
        {"verdict": "damaged"},
        {"findings": {"worker-1": "random audit"}},
        {"lost_stake": {"worker-1": 1}},
        {"proven_audits": 1},
        {"cost": {"total": 98}},
    ],
)
def test_each_fault_of_a_job_fails_the_run(change: dict[str, Any]) -> None:
    summary = Summary(jobs=[FIRST, SUCCESSOR.model_copy(update=change)], num_cuts=1)
    assert len(find_failures(summary, MONEY)) == 1


def test_the_money_must_add_up_to_the_base_unit() -> None:
    assert not find_failures(SUMMARY, MONEY)
    assert find_failures(SUMMARY, MONEY.model_copy(update={"fees": 1}))
    assert find_failures(SUMMARY, MONEY.model_copy(update={"remainder": 1}))


def test_the_figure_labels_each_curve_with_its_last_loss() -> None:
    figure = draw_figure(SUMMARY, {0: 8.0, 64: 4.0})
    assert "4.25 swarm" in figure
    assert "4.00 local" in figure


@pytest.mark.slow
def test_validation_passages_are_not_trained_on(tmp_path: Path) -> None:
    texts = [f"This is text {number}." for number in range(80)]
    write_inputs(tmp_path, texts)

    train = set((tmp_path / TRAIN).read_text().splitlines())
    validation = set((tmp_path / VALIDATION).read_text().splitlines())
    assert (len(train), len(validation), len(train | validation)) == (78, 2, 80)
    with pytest.raises(UserError, match="39"):
        write_inputs(tmp_path, texts[:39])
