"""The inputs, the checks and the figure of `make real-run`."""

from pathlib import Path
from typing import Any

import pytest

from lab.demo.open_run.money import BackerSummary, Money
from lab.demo.real_run.cards import SLOWDOWNS, compute_share_in_use
from lab.demo.real_run.figure import draw_figure
from lab.demo.real_run.inputs import TRAIN, VALIDATION, write_inputs
from lab.demo.real_run.summary import FinalSummary, JobSummary, Round, count_traffic, find_failures
from lab.harness.figures import RED
from sentinel_market.utils.errors import UserError
from testbed.cutting_proxy import Exchange

CHEAT = "worker-2"
JOB = JobSummary(
    planned_steps=32,
    recorded_steps=32,
    verdict="success",
    rounds=[Round(total_steps=32, stages={"worker-1": 0, CHEAT: 1}, left_out=[CHEAT], dropped={}, strikes={CHEAT: 3})],
    owed_audits=2,
    proven_audits=2,
    pay={"released": 1, "returned": 1},
    findings={CHEAT: "random audit"},
    lost_stake={CHEAT: 5},
    cost={"total": 99},
)
MONEY = Money(
    backers=[BackerSummary(name="backer-1", pledge=100, refund=1)],
    workers={"worker-1": {"released": 56, "burnt": 4}, CHEAT: {"released": 0, "returned": 9}},
    verifier_pay=37,
    fees=2,
    remainder=0,
)
SUMMARY = FinalSummary(job=JOB, money=MONEY, cheat=CHEAT, num_cuts=1)


@pytest.mark.parametrize(
    "change",
    [
        {"verdict": "damaged"},
        {"rounds": [JOB.rounds[0].model_copy(update={"left_out": []})]},
        {"findings": {"worker-1": "random audit"}},
        {"lost_stake": {CHEAT: 5, "worker-1": 1}},
        {"proven_audits": 1},
        {"cost": {"total": 98}},
    ],
)
def test_each_fault_of_a_job_fails_the_run(change: dict[str, Any]) -> None:
    assert len(find_failures(SUMMARY.model_copy(update={"job": JOB.model_copy(update=change)}))) == 1


@pytest.mark.parametrize("change", [{"fees": 1}, {"remainder": 1}])
def test_the_money_must_add_up_to_the_base_unit(change: dict[str, int]) -> None:
    assert not find_failures(SUMMARY)
    assert find_failures(SUMMARY.model_copy(update={"money": MONEY.model_copy(update=change)}))


def test_a_fast_card_counts_for_more_in_the_share_in_use() -> None:
    slowdowns = {f"worker-{number}": slowdown for number, slowdown in enumerate(SLOWDOWNS)}
    assert compute_share_in_use(dict.fromkeys(slowdowns, 30), slowdowns, 60) == pytest.approx(0.5)
    slow, fast = (compute_share_in_use({name: 60}, slowdowns, 60) for name in ("worker-0", "worker-1"))
    assert fast == pytest.approx(4 * slow)


def test_the_traffic_is_split_by_its_kind() -> None:
    targets = ["/jobs/1/relay/2/3", "/jobs/1/relay/2/4", "/jobs/1/blobs/5", "/rpc"]
    sent, received = count_traffic(Exchange(target=target, sent=10, received=1) for target in targets)
    assert sent["tensors between stages"] == 20
    assert sorted(received.values()) == [1, 1, 2]


@pytest.mark.slow
def test_the_figure_labels_each_curve_with_its_last_loss_and_marks_the_cheat() -> None:
    curves = {"pipelines": {0: 8.0, 98_304: 4.25}, "whole-replicas": {0: 8.0, 98_304: 4.5}}
    figure = draw_figure(curves, JOB.rounds, [], cheat=CHEAT)
    assert "4.25 pipelines" in figure
    assert "4.50 whole replicas" in figure
    assert figure.count(f"fill: {RED}") == 1


@pytest.mark.slow
def test_validation_passages_are_not_trained_on(tmp_path: Path) -> None:
    texts = [f"This is text {number}." for number in range(80)]
    write_inputs(tmp_path, texts)

    train = set((tmp_path / TRAIN).read_text().splitlines())
    validation = set((tmp_path / VALIDATION).read_text().splitlines())
    assert (len(train), len(validation), len(train | validation)) == (78, 2, 80)
    with pytest.raises(UserError, match="39"):
        write_inputs(tmp_path, texts[:39])
