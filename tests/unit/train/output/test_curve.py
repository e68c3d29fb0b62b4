"""The files of the loss curve number the steps as the terminal does."""

from __future__ import annotations

import csv

import pytest

from sentinel_market.train.output.curve import curve_csv
from sentinel_market.train.output.record import HeldOutPoint


@pytest.mark.parametrize("steps_before", [0, 20])
def test_steps_count_from_1_and_from_the_base_model(steps_before: int) -> None:
    held_out = [HeldOutPoint(steps=steps, checkpoint="a" * 64, loss=9.0 - steps) for steps in (0, 2)]
    _, *rows = csv.reader(curve_csv({0: 5.0, 1: 4.0}, held_out, steps_before=steps_before).splitlines())
    assert [[float(cell) if cell else None for cell in row] for row in rows] == [
        [steps_before, None, 9],
        [steps_before + 1, 5, None],
        [steps_before + 2, 4, 7],
    ]
