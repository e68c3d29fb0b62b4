"""The sentence of a verdict says what the tensors show."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner

from sentinel_market.check.frame import BACKWARD, FORWARD
from sentinel_market.check.tolerance import Tolerance
from sentinel_market.cli.main import cli
from sentinel_market.evidence.findings import finding, frame_finding
from sentinel_market.evidence.gradient import RunningSum, judge_sum
from sentinel_market.evidence.update import judge_update, write_update_bundle
from tests.evidence.test_update import made
from tests.evidence.world import World

CORRECT, NOISE = torch.randn(2, 4000, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize(
    ("cheat", "words"),
    [
        (lambda t: t[1:], "wrong shape"),
        (lambda t: t / 0, "not numbers"),
        (torch.zeros_like, "only zeros"),
        (torch.ones_like, "same number everywhere"),
        (torch.neg, "sign flipped"),
        (lambda t: t * -3, "multiplied by -3."),
        (lambda t: t * 1e30, "multiplied by 1e+30."),
        (lambda t: torch.cat([-t[:100], t[100:]]), "100 of its 4,000"),
        (lambda t: t + NOISE / 1000, "slightly wrong"),
        (lambda t: t + NOISE / NOISE.norm() * t.norm() / 2, "by 50%"),
        (lambda t: NOISE, "does not resemble"),
    ],
)
def test_each_way_to_be_wrong(cheat: Callable[[torch.Tensor], torch.Tensor], words: str) -> None:
    assert words in finding("an output", cheat(CORRECT), CORRECT)


def test_the_correct_tensor_may_be_zero() -> None:
    assert finding("a gradient", NOISE, 0 * NOISE) == "It returned a gradient that differs from the correct one."


@pytest.mark.parametrize(("stage", "direction"), [(0, FORWARD), (1, FORWARD), (1, BACKWARD)])
def test_an_input_that_was_passed_on(world: World, stage: int, direction: int) -> None:
    given = world.frame(stage, direction, None).input
    assert given is not None
    assert "input unchanged" in frame_finding(world.bundle(stage, direction, lambda t: given[..., : t.shape[-1]]))


def test_the_wrong_part_of_a_frame_is_named(world: World) -> None:
    assert frame_finding(world.bundle(2, FORWARD, torch.neg)) == "It returned a loss with the sign flipped."
    honest = world.bundle(1, BACKWARD)
    assert honest.sketch is not None
    assert "a gradient summary of only zeros" in frame_finding(replace(honest, sketch=0 * honest.sketch))


def test_a_sum() -> None:
    total = RunningSum(len(CORRECT))
    total.total, total.lengths = CORRECT.double(), float(CORRECT.norm())
    verdict, _ = judge_sum(-CORRECT, total, Tolerance())
    assert verdict.reason.startswith("It returned a gradient sum with the sign flipped.")


def test_an_update_that_was_not_made(tmp_path: Path) -> None:
    before = made().weights
    assert before is not None
    bundle = made(lambda _: before)
    write_update_bundle(tmp_path, replace(bundle, verdict=judge_update(bundle)))
    said = CliRunner().invoke(cli, ["explain", str(tmp_path)]).output
    assert " ".join(said.split()).endswith("It returned a weight update that differs from the correct one.")
