"""Tolerances from samples: above all honest noise, below the cheats, and stated only where something was measured."""

from __future__ import annotations

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lab.bench.calibrate import CRITERIA, Sample, calibrate
from lab.sim.conditions import TOLERANCES
from sentinel_market.check.tolerance import Tolerance
from sentinel_market.errors import ConfigError

noise = st.floats(0, 1e-3)
samples = st.lists(st.builds(Sample, noise, noise, noise), min_size=1, max_size=20)


@given(samples, st.integers(1, 50))
def test_every_honest_sample_passes_with_its_margin(honest: list[Sample], margin: int) -> None:
    found = calibrate(honest, margin=margin)
    for name in CRITERIA:
        worst = max(getattr(one, name) for one in honest)
        # not wider than it must be: the next finer step would be below the margin
        limit = getattr(found, f"{name}_e6")
        assert limit >= worst * margin * 1e6 * (1 - 1e-9)
        assert limit == 1 or limit / 2.5 - 1e-6 <= worst * margin * 1e6 * (1 + 1e-9)


@given(samples, samples)
def test_order_and_repeats_change_nothing(one: list[Sample], two: list[Sample]) -> None:
    assert calibrate([*one, *two]) == calibrate([*two, *one, *one])


def test_figures() -> None:
    honest = [Sample(4e-7, 5e-6, None), Sample(None, None, 3e-5), Sample(1e-7, 1e-6, 1e-6)]
    found = calibrate(honest, margin=20)
    assert found == Tolerance(relative_e6=10, element_e6=100, sketch_e6=1_000)


@pytest.mark.parametrize(
    ("honest", "words"),
    [
        ([], "no honest sample measures relative, element, sketch"),
        ([Sample(1e-6, 1e-6, None)], "measures sketch"),
        ([Sample(math.nan, 0.0, 0.0)], "diverged"),
        ([Sample(0.0, math.inf, 0.0)], "diverged"),
        ([Sample(-1.0, 0.0, 0.0)], "relative error -1.0"),
        ([Sample(0.06, 0.0, 0.0)], "wider dtype"),
    ],
)
def test_what_cannot_be_calibrated_by(honest: list[Sample], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        calibrate(honest)


def test_a_live_job_states_what_was_measured_in_fp32() -> None:
    assert TOLERANCES["float32"] == Tolerance()


def test_bf16_convicts_none_of_the_honest_frames_that_it_once_did() -> None:
    """The farthest of thousands, in simulated honest meshes; docs/verification.md, Measured: tolerance."""
    stated = TOLERANCES["bfloat16"]
    assert stated.relative_e6 >= 4_000 and stated.element_e6 >= 240_000 and stated.sketch_e6 >= 25_500


def test_the_measurement_holds_the_stated_tolerance(monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    """A small model, one round: honest ways stay far inside, cheats far outside; and the check can fail."""
    from lab.bench import tolerance as bench

    monkeypatch.setattr(bench, "ROUNDS", 1)
    assert bench.main(["--dim", "64"]) == 0
    assert "0 honest frames would be convicted; 0 cheated frames would pass" in capsys.readouterr().out
    monkeypatch.setitem(TOLERANCES, "float32", Tolerance(relative_e6=900_000, element_e6=10**6, sketch_e6=10**6))
    assert bench.main(["--dim", "64"]) == 1
    with pytest.raises(SystemExit):
        bench.main(["--dim", "64", "--margin", "10000000"])
    assert "smaller --margin" in capsys.readouterr().err
