"""What frames of trained models have: masks, padding, outliers, losses near 0; and the sketches of one stage."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest
import torch

from sentinel_market.check import BACKWARD, FORWARD, Baseline, Frame, VerdictKind, accept, screen
from tests.check.helpers import POLICY, B, D, Stage, T, trained


def suspicion(frame: Frame, baseline: Baseline) -> str:
    verdict = screen(frame, baseline, POLICY).verdict
    return "" if verdict.kind is VerdictKind.ACCEPT else verdict.reason


def learned(frames: Iterable[Frame]) -> tuple[Frame, Baseline]:
    """The last of these honest frames, and the baseline of the others. None may be flagged."""
    *earlier, last = frames
    baseline = Baseline.new(last.stage, last.num_stages, last.direction, 0)
    for frame in earlier:
        assert not suspicion(frame, baseline)
        accept(baseline, screen(frame, baseline, POLICY))
    assert not suspicion(last, baseline)
    return last, baseline


def at_last_stage(output: torch.Tensor, shown: torch.Tensor | None, direction: int, num_stages: int = 2) -> Frame:
    return Frame(output=output, input=shown, direction=direction, stage=num_stages - 1, num_stages=num_stages, step=0)


@pytest.fixture(autouse=True)
def _seed() -> None:
    torch.manual_seed(0)


def test_only_positions_with_a_target_count_and_their_loss_may_be_near_zero() -> None:
    masks = [(torch.arange(T) < count).expand(B, T) for count in [2] * 40 + [9]]
    losses = [mask * torch.rand(B, T) * (1e-3 if index < 35 else 1e-6) for index, mask in enumerate(masks)]
    frame, baseline = learned(at_last_stage(loss, mask, FORWARD) for loss, mask in zip(losses, masks, strict=True))
    assert "mean" in suspicion(replace(frame, output=losses[-1] * 1e6), baseline)
    assert "vanished" in suspicion(replace(frame, output=losses[-1] * 0), baseline)
    assert "masked" in suspicion(replace(frame, output=losses[-1] + 1e-6), baseline)


def test_padding_has_no_gradient_but_other_tokens_must_have_one() -> None:
    stage, real = Stage(), (torch.arange(T) < T - 1)[:, None]
    baseline, frame = trained(stage, direction=BACKWARD), stage.frame(direction=BACKWARD)
    assert frame.output is not None and frame.input is not None
    assert not suspicion(replace(frame, output=frame.output * real, input=frame.input * real), baseline)
    assert "masked" in suspicion(replace(frame, input=frame.input * real), baseline)
    assert "even" in suspicion(replace(frame, output=frame.output * real), baseline)


def test_outliers_at_document_starts_neither_raise_suspicion_nor_hide_a_lie() -> None:
    def with_starts(count: int, others: float = 1, starts: float = 100) -> Frame:
        frame, factor = stage.frame(), torch.full((B, T, 1), float(others))
        factor[:, 0] = factor[:count, 7] = starts
        assert frame.output is not None
        return replace(frame, output=frame.output * factor)

    stage = Stage()
    _, baseline = learned(map(with_starts, [0] * 40 + [B]))
    assert "rms" in suspicion(with_starts(0, others=2), baseline)
    assert "peak" in suspicion(with_starts(0, starts=10_000), baseline)


def test_a_gradient_that_leans_slightly_to_its_targets_may_not_turn() -> None:
    rows = torch.randn(41, B, T, 64 * D)
    frame, baseline = learned(at_last_stage(torch.randn_like(one) + 0.012 * one, one, BACKWARD) for one in rows)
    assert frame.output is not None
    assert "opposed" in suspicion(replace(frame, output=-frame.output), baseline)


@pytest.mark.parametrize(("targets", "flagged"), [(T, True), (T // 4, False)])
def test_the_gradient_of_few_targets_may_differ_more_in_size(targets: int, flagged: bool) -> None:
    rows = torch.randn(9, B, T, D) * (torch.arange(T) >= T - targets)[:, None]
    frame, baseline = learned(at_last_stage(torch.randn_like(one) + one, one, BACKWARD) for one in rows)
    assert frame.output is not None
    assert ("rms" in suspicion(replace(frame, output=frame.output / 3), baseline)) == flagged


@pytest.mark.parametrize(("factor", "reason"), [(10, "norm"), (0.1, "norm"), (0, "vanished"), (torch.inf, "nonfinite")])
def test_with_one_stage_the_length_of_sketches_is_watched(factor: float, reason: str) -> None:
    frame, baseline = learned(at_last_stage(one, None, BACKWARD, 1) for one in 1e-6 * torch.randn(41, 64))
    assert frame.output is not None
    assert reason in suspicion(replace(frame, output=factor * frame.output), baseline)
