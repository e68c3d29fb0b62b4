"""The screen of a bundle's frame, done again: the same baseline, the same tensors, so the same scores and fences."""

from __future__ import annotations

import torch

from sentinel_market.check.baseline import Baseline
from sentinel_market.check.frame import FORWARD, Frame
from sentinel_market.check.frame_screen import screen
from sentinel_market.check.verdict import Verdict
from sentinel_market.evidence.bundle import Bundle
from sentinel_market.models.base import parameter
from sentinel_market.models.layout import table_names
from sentinel_market.models.packing import IGNORED, embedding_rows, target_rows, without_marks

ROUNDING_E6 = 2
"""Scores are rounded to 1e-6; another processor adds up in another order, and may round one the other way."""


def frame_of(bundle: Bundle) -> Frame:
    """The frame as the driver's screen saw it, with the counterpart of its kind (see ``Frame``). ValueError or
    RuntimeError when tensors and weights do not fit together."""
    message, stage, last = bundle.commitment.message, bundle.stage, bundle.num_stages - 1
    embedding, head = table_names(bundle.model)
    output = bundle.output
    counterpart: torch.Tensor | None = None
    if message.direction == FORWARD:
        if stage == 0 and stage != last:
            counterpart = embedding_rows(_matrix(bundle, embedding), bundle.input)
        elif stage != last:
            counterpart = without_marks(bundle.input, bundle.model.dim)
        elif bundle.incoming is not None:
            counterpart = bundle.incoming != IGNORED
    elif last == 0:
        output = bundle.sketch
    elif stage == last:
        if bundle.incoming is not None:
            counterpart = -target_rows(_matrix(bundle, head), bundle.incoming)
    else:
        counterpart = bundle.incoming
    return Frame(
        output=output,
        input=counterpart,
        direction=message.direction,
        stage=stage,
        num_stages=bundle.num_stages,
        step=message.step,
        worker=message.slot,
    )


def _matrix(bundle: Bundle, name: str) -> torch.Tensor:
    if bundle.weights is None:
        raise ValueError(f"the weights are needed for {name}")
    return parameter(bundle.weights, bundle.model, bundle.stage, bundle.num_stages, name)


def rescreen(bundle: Bundle) -> Verdict | None:
    """What the screen says of the frame, held against the baseline before it; None where there is nothing to screen
    (``Frame.is_silent``, or no screen looked at it). Raises ValueError when the bundle's baseline is another
    boundary's."""
    baseline = bundle.baseline
    if baseline is None:
        return None
    wanted = (bundle.stage, bundle.num_stages, bundle.commitment.message.direction)
    if (baseline.stage, baseline.num_stages, baseline.direction) != wanted:
        raise ValueError(f"the baseline is that of stage {baseline.stage}, direction {baseline.direction}")
    frame = frame_of(bundle)
    if frame.is_silent:
        return None
    return screen(frame, baseline, bundle.policy).verdict


def differences(stated: Verdict, found: Verdict) -> list[str]:
    """Where two screenings of one frame say different things; empty when they agree."""
    if stated.kind is not found.kind:
        return [f"{found.kind.value} ({found.reason}), the bundle says {stated.kind.value} ({stated.reason})"]
    if [s.metric for s in stated.scores] != [s.metric for s in found.scores]:
        return [f"{len(found.scores)} scores, the bundle has {len(stated.scores)}"]
    wrong = []
    for mine, theirs in zip(found.scores, stated.scores, strict=True):
        pairs = ((mine.value_e6, theirs.value_e6), (mine.low_e6, theirs.low_e6), (mine.high_e6, theirs.high_e6))
        for a, b in pairs:
            if (a is None) != (b is None) or (a is not None and b is not None and abs(a - b) > ROUNDING_E6):
                wrong.append(f"{mine.text()}, the bundle says {theirs.text()}")
                break
    return wrong


def snapshot(baseline: Baseline) -> Baseline:
    """A copy that later accepts do not touch."""
    return Baseline.from_state_dict(baseline.state_dict())
