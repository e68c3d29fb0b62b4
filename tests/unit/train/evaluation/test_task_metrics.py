"""Task metrics: what the quote checks, and what is measured on a result."""

import json
from pathlib import Path
from typing import Any

import pytest
from pydantic import TypeAdapter

from sentinel_market import resume, tune
from sentinel_market.train.evaluation.task_metrics import AnswerComparison, choose_shown
from sentinel_market.train.output.record import TaskMetric
from sentinel_market.train.output.verify import find_changes
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.errors import ConfigError
from tests.unit.submitter.support import ROWS, plan, write_rows

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"rows": [{"text": f"Text {number}"} for number in range(9)]}, "--validation"),
        ({"validation": 0}, "--validation"),
        ({"rows": [{"prompt": str(number), "completion": "many"} for number in range(9)]}, "'many'"),
    ],
)
def test_a_metric_that_cannot_be_measured_is_refused(options: dict[str, Any], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        plan(metrics=["number"], **options)


def test_an_unreadable_reference_answer_gets_a_warning_and_none_is_cut_off() -> None:
    long_answer = "Let me think. " * 9 + "It is 5."
    validation = [{"prompt": "2 + 3?", "completion": long_answer}, {"prompt": "Stars?", "completion": "many"}]
    quoted = plan(rows=ROWS, validation=validation, seq_len=32, metrics=["number"])
    assert {sample.answer for sample in quoted.samples} == {long_answer, "many"}
    assert any("'many'" in warning for warning in quoted.warnings)


def test_the_samples_shown_have_different_reference_answers() -> None:
    comparisons = [AnswerComparison(prompt="", expected=label, before="", after="") for label in "aaabac"]
    assert [comparison.expected for comparison in choose_shown(comparisons)] == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("known", "phrase"), [({}, "cut off 2 answers after training"), ({"cut_off_before": 0}, "0 answers before and 2")]
)
def test_a_missing_count_of_cut_off_answers_is_unknown(known: dict[str, int], phrase: str) -> None:
    adapter = TypeAdapter(TaskMetric)
    metric = adapter.validate_python({"name": "exact", "examples": 4, "before": 0, "after": 1, "cut_off": 2} | known)
    assert phrase in str(adapter.validate_json(adapter.dump_json(metric)))


def test_a_metric_is_measured_before_and_after(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    data = write_rows(tmp_path / "rows.jsonl", [{"prompt": str(number), "completion": "ok"} for number in range(100)])
    first, second = tmp_path / "first", tmp_path / "second"
    (metric,) = tune(tiny_model(), data, out=first, steps=20, metrics=["exact"], metric_examples=4).record.metrics

    assert metric.examples == 4
    assert metric.before == 0
    assert metric.after == 1
    assert metric.majority == 1
    assert "cut off 4 answers before and 0 after" in str(metric)
    assert find_changes(first) == []
    samples = [json.loads(line) for line in (first / "samples.jsonl").read_text().splitlines()]
    assert [(sample["after"], sample["cut_off"]) for sample in samples] == [("ok", ["before"])] * 4

    metrics = ["exact", "contains text=ok"]
    with_reference, without_reference = resume(first, out=second, steps=1, metrics=metrics).record.metrics
    assert with_reference.before == 1
    assert without_reference.majority == 0


def test_the_later_answers_of_chats_count_as_not_scored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    turn = [{"role": "user", "content": "Hi."}, {"role": "assistant", "content": "Hello."}]
    options: dict[str, Any] = {"steps": 1, "seq_len": 128, "metrics": ["exact"], "max_tokens": 1}
    result = tune(tiny_model(), ROWS, out=tmp_path / "out", validation=[{"messages": turn * 3}], **options)
    assert "on 1 of 3 validation examples" in str(result.record.metrics[0])
