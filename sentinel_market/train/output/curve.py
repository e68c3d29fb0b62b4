"""Formats the loss curve of a run as CSV and as SVG, for `loss.csv` and `loss.svg` in a result folder.

`losses` maps the number of steps that came before a step to its training loss. Both files number as the terminal does:
the first step from the base model is step 1, and a held-out loss at step n was measured after that step.
`name` labels the values, which in GRPO are rewards.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Final

from sentinel_market.train.output.record import HeldOutPoint

# The size of the chart and its four margins, in pixels.
_WIDTH, _HEIGHT = 860, 300
_LEFT = 56
_RIGHT = 20
_TOP = 30
_BOTTOM = 38
_MAX_POINTS: Final = 600
_TRAINING_COLOUR: Final = "#2f6fde"
_HELD_OUT_COLOUR: Final = "#d9730d"

Point = tuple[float, float]


def curve_csv(
    losses: Mapping[int, float], held_out: Sequence[HeldOutPoint], *, steps_before: int = 0, name: str = "loss"
) -> str:
    """Return a table with one row for each step. A value that is not known is an empty cell."""
    losses, held_out = _number_steps(losses, held_out, steps_before)
    columns = {f"training_{name}": losses, f"held_out_{name}": {point.steps: point.loss for point in held_out}}
    if accuracies := {point.steps: point.accuracy for point in held_out if point.accuracy is not None}:
        columns["held_out_accuracy"] = accuracies
    lines = [",".join(["step", *columns])]
    for step in sorted({*losses, *columns[f"held_out_{name}"]}):
        cells = (f"{column[step]:.6f}" if step in column else "" for column in columns.values())
        lines.append(",".join([str(step), *cells]))
    return "\n".join(lines) + "\n"


def curve_svg(
    losses: Mapping[int, float], held_out: Sequence[HeldOutPoint], *, steps_before: int = 0, name: str = "loss"
) -> str:
    """Return a chart that is a whole file, and can also stand in a web page."""
    losses, held_out = _number_steps(losses, held_out, steps_before)
    training = _thin(sorted(losses.items()))
    measured = _thin([(point.steps, point.loss) for point in held_out])
    points = [*training, *measured]
    axes = _Axes(
        last_step=max([1, *(step for step, _ in points)]),
        highest_loss=1.05 * max([0.01, *(loss for _, loss in points)]),
    )
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {_HEIGHT}" role="img" '
        f'font-family="sans-serif" font-size="12" fill="#555"><title>{name.capitalize()} by step</title>',
        '<rect width="100%" height="100%" fill="#fff"/>',
        f'<text x="{_LEFT}" y="16">{"loss in nats" if name == "loss" else name}</text>',
        f'<text x="{_WIDTH - 160}" y="16" fill="{_TRAINING_COLOUR}">training</text>',
        f'<text x="{_WIDTH - 90}" y="16" fill="{_HELD_OUT_COLOUR}">held-out</text>',
        f'<text x="{_WIDTH - _RIGHT}" y="{_HEIGHT - 4}" text-anchor="end">step</text>',
    ]
    for loss in _ticks(axes.highest_loss):
        parts.append(f'<path d="M{_LEFT} {axes.y(loss)}H{_WIDTH - _RIGHT}" stroke="#e3e3e3"/>')
        parts.append(f'<text x="{_LEFT - 8}" y="{axes.y(loss)}" dy="4" text-anchor="end">{loss:g}</text>')
    for step in sorted({int(tick) for tick in _ticks(axes.last_step)}):
        parts.append(f'<text x="{axes.x(step)}" y="{_HEIGHT - 20}" text-anchor="middle">{step:,}</text>')
    for line, colour in ((training, _TRAINING_COLOUR), (measured, _HELD_OUT_COLOUR)):
        corners = " ".join(f"{axes.x(step)},{axes.y(loss)}" for step, loss in line)
        parts.append(f'<polyline points="{corners}" fill="none" stroke="{colour}" stroke-width="1.5"/>')
    for steps, loss in measured:
        parts.append(
            f'<circle cx="{axes.x(steps)}" cy="{axes.y(loss)}" r="3" fill="{_HELD_OUT_COLOUR}">'
            f"<title>{loss:.4f} after {steps:.0f} steps</title></circle>"
        )
    return "\n".join([*parts, "</svg>\n"])


def _number_steps(
    losses: Mapping[int, float], held_out: Sequence[HeldOutPoint], steps_before: int
) -> tuple[dict[int, float], list[HeldOutPoint]]:
    """Return both curves by the steps since the base model. `steps_before` are those of earlier runs."""
    return (
        {steps_before + position + 1: loss for position, loss in losses.items()},
        [replace(point, steps=steps_before + point.steps) for point in held_out],
    )


@dataclass(frozen=True)
class _Axes:
    """The map from steps and losses to pixels. Both axes begin at zero."""

    last_step: float
    highest_loss: float

    def x(self, step: float) -> float:
        return round(_LEFT + step / self.last_step * (_WIDTH - _LEFT - _RIGHT), 1)

    def y(self, loss: float) -> float:
        return round(_HEIGHT - _BOTTOM - loss / self.highest_loss * (_HEIGHT - _TOP - _BOTTOM), 1)


def _thin(points: Sequence[Point]) -> list[Point]:
    """Return at most `_MAX_POINTS` points. Each has the first step and the mean loss of a part of the curve."""
    size = max(1, math.ceil(len(points) / _MAX_POINTS))
    parts = (points[start : start + size] for start in range(0, len(points), size))
    return [(part[0][0], fmean(loss for _, loss in part)) for part in parts]


def _ticks(highest: float) -> list[float]:
    """Return a few round numbers from zero to `highest`."""
    # The distance is the smallest round number that divides the axis into at most six parts.
    power = 10.0 ** math.floor(math.log10(highest / 6))
    distance = next(factor * power for factor in (1, 2, 5, 10, 20) if factor * power >= highest / 6)
    return [index * distance for index in range(int(highest / distance) + 1)]
