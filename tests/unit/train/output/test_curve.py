"""The files of the loss curve number the steps as the terminal does."""

from __future__ import annotations

import csv
from dataclasses import replace

import pytest

from sentinel_market.train.config.metrics import HeldOutPoint
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.output.curve import curve_csv, read_curves
from tests.support.models import make_job_spec


@pytest.mark.parametrize("steps_before", [0, 20])
def test_steps_count_from_1_and_from_the_base_model(steps_before: int, lora: ModelSection) -> None:
    held_out = [HeldOutPoint(steps=steps, checkpoint="a" * 64, loss=9.0 - steps) for steps in (0, 2)]
    spec = make_job_spec(lora).train_spec
    spec = replace(spec, start=replace(spec.start, steps=steps_before))
    curves = read_curves(spec, {0: {"loss": 5.0, "invented": 1.0}, 1: {"loss": 4.0}}, held_out)
    rows = list(csv.DictReader(curve_csv(curves).splitlines()))
    assert list(rows[0]) == ["step", "train/loss", "train/learning_rate", "eval/loss"]
    assert [(int(row["step"]), row["train/loss"], row["eval/loss"]) for row in rows] == [
        (steps_before, "", "9"),
        (steps_before + 1, "5", ""),
        (steps_before + 2, "4", "7"),
    ]
