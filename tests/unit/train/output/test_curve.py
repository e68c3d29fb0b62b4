"""The files of the loss curve number the steps as the terminal does."""

import csv
import math
from dataclasses import replace

import pytest

from sentinel_market.engine.config.metrics import ValidationPoint
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.train.output.curve import curve_csv, read_curves
from testbed.models import make_job_spec


@pytest.mark.parametrize("steps_before", [0, 20])
def test_steps_count_from_1_and_from_the_base_model(steps_before: int, lora: ModelSection) -> None:
    validation = [ValidationPoint(steps=steps, checkpoint="a" * 64, loss=9.0 - steps) for steps in (0, 2)]
    spec = make_job_spec(lora).train_spec
    spec = replace(spec, start=replace(spec.start, steps=steps_before))
    curves = read_curves(spec, {0: {"loss": 5.0, "invented": 1.0}, 1: {"loss": 4.0}}, validation)
    rows = list(csv.DictReader(curve_csv(curves).splitlines()))
    assert list(rows[0]) == [
        "step",
        "train/loss",
        "train/learning_rate",
        "train/perplexity",
        "train/num_tokens",
        "eval/loss",
        "eval/perplexity",
        "eval/num_sequences",
    ]
    assert [(int(row["step"]), row["train/loss"], row["eval/loss"]) for row in rows] == [
        (steps_before, "", "9"),
        (steps_before + 1, "5", ""),
        (steps_before + 2, "4", "7"),
    ]


def test_tokens_go_on_in_a_run_with_another_batch_and_length(lora: ModelSection) -> None:
    first = make_job_spec(replace(lora, seq_len=16), replicas=2, batch_size=4)
    second = make_job_spec(replace(lora, seq_len=32), batch_size=3)
    second = replace(second, start=first.checkpoint_after((3, 2), "a" * 64), data=replace(second.data, mean_tokens=30))
    assert read_curves(second, {1: {}}, [])["train/num_tokens", 7] == 5 * 4 * 16 + 2 * 3 * 30


def test_a_perplexity_never_overflows(lora: ModelSection) -> None:
    metrics = {0: {"loss": math.log(20)}, 1: {"loss": 9e9}}
    curves = read_curves(make_job_spec(lora), metrics, [ValidationPoint(2, "", math.log(30))])
    assert curves["train/perplexity", 1] == pytest.approx(20)
    assert curves["eval/perplexity", 2] == pytest.approx(30)
    assert math.isfinite(curves["train/perplexity", 2])
