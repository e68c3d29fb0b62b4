"""The curves of a run: `read_curves` gives the points that trackers get, and that a result has as CSV and as SVG.

Steps are numbered as in the terminal: the first step from the base model is step 1, and a held-out value at step n was
measured after that step.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final

from sentinel_market.train.config.metrics import HeldOutPoint, StepMetrics
from sentinel_market.train.config.spec import TrainSpec
from sentinel_market.train.engine.inputs import training_config

# The size of the chart and its four margins, in pixels.
_WIDTH, _HEIGHT = 860, 300
_LEFT = 56
_RIGHT = 20
_TOP = 30
_BOTTOM = 38
_MAX_POINTS: Final = 600
_TRAINING_COLOUR: Final = "#2f6fde"
_HELD_OUT_COLOUR: Final = "#d9730d"
_COMPLETION_METRICS: Final = ("frac_reward_zero_std", "completions/mean_length", "completions/clipped_ratio", "entropy")

Point = tuple[float, float]
CurvePoint = tuple[str, int]
"""The name of a curve, and the number of steps after which it was measured."""


def read_curves(
    spec: TrainSpec, metrics: Mapping[int, StepMetrics], held_out: Iterable[HeldOutPoint]
) -> dict[CurvePoint, float]:
    """Return the known points of all curves, such as `train/grad_norm` and `eval/reward`.

    Args:
        metrics: The metrics of each step, by the number of this run's steps before it. Unknown names are ignored.
    """
    config, names = training_config(spec), _name_curves(spec)
    points: dict[CurvePoint, float] = {}
    for position, values in metrics.items():
        step = spec.start.steps + position + 1
        points |= {(f"train/{name}", step): values[key] for key, name in names.items() if key in values}
        points["train/learning_rate", step] = config.learning_rate_at(position)
    for point in held_out:
        for name, value in (("loss", point.loss), ("accuracy", point.accuracy), ("reward", point.reward)):
            if value is not None:
                points[f"eval/{name}", spec.start.steps + point.steps] = value
    return points


def _name_curves(spec: TrainSpec) -> dict[str, str]:
    """Return the logged name of each metric of a step. Rewards that share a name get their number too."""
    if spec.training.sampling is None:
        return {"loss": "loss", "grad_norm": "grad_norm"}
    names = {name: name for name in ("reward", "reward_std", *_COMPLETION_METRICS, "grad_norm")}
    labels = [re.sub(r"\W", "", reward.name) for reward in spec.training.sampling.rewards]
    for index, label in enumerate(labels):
        suffix = f"-{index + 1}" if labels.count(label) > 1 else ""
        names[f"rewards/{index}/mean"] = f"rewards/{label}{suffix}/mean"
    return names


def curve_csv(curves: Mapping[CurvePoint, float]) -> str:
    """Return a table with a row for each step and a column for each curve. An unknown value is an empty cell."""
    names = list(dict.fromkeys(name for name, _ in curves))
    lines = [",".join(["step", *names])]
    for step in sorted({step for _, step in curves}):
        cells = (f"{curves[name, step]:.9g}" if (name, step) in curves else "" for name in names)
        lines.append(",".join([str(step), *cells]))
    return "\n".join(lines) + "\n"


def curve_svg(curves: Mapping[CurvePoint, float], name: str) -> str:
    """Return a chart of the training and held-out "loss" or "reward". It can also stand in a web page."""
    training, measured = (
        _thin(sorted((step, value) for (curve, step), value in curves.items() if curve == f"{part}/{name}"))
        for part in ("train", "eval")
    )
    points = [*training, *measured]
    values = [0.0, *(value for _, value in points)]
    axes = _Axes(
        last_step=max([1, *(step for step, _ in points)]),
        lowest=1.05 * min(values),
        highest=1.05 * max(values) if any(values) else 1,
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
    for value in _ticks(axes.lowest, axes.highest):
        parts.append(f'<path d="M{_LEFT} {axes.y(value)}H{_WIDTH - _RIGHT}" stroke="#e3e3e3"/>')
        parts.append(f'<text x="{_LEFT - 8}" y="{axes.y(value)}" dy="4" text-anchor="end">{value:g}</text>')
    for step in sorted({int(tick) for tick in _ticks(0, axes.last_step)}):
        parts.append(f'<text x="{axes.x(step)}" y="{_HEIGHT - 20}" text-anchor="middle">{step:,}</text>')
    for line, colour in ((training, _TRAINING_COLOUR), (measured, _HELD_OUT_COLOUR)):
        corners = " ".join(f"{axes.x(step)},{axes.y(value)}" for step, value in line)
        parts.append(f'<polyline points="{corners}" fill="none" stroke="{colour}" stroke-width="1.5"/>')
    for steps, value in measured:
        parts.append(
            f'<circle cx="{axes.x(steps)}" cy="{axes.y(value)}" r="3" fill="{_HELD_OUT_COLOUR}">'
            f"<title>{value:.4f} after {steps:.0f} steps</title></circle>"
        )
    return "\n".join([*parts, "</svg>\n"])


@dataclass(frozen=True)
class _Axes:
    """The map from steps and values to pixels. Both axes include zero."""

    last_step: float
    lowest: float
    highest: float

    def x(self, step: float) -> float:
        return round(_LEFT + step / self.last_step * (_WIDTH - _LEFT - _RIGHT), 1)

    def y(self, value: float) -> float:
        share = (value - self.lowest) / (self.highest - self.lowest)
        return round(_HEIGHT - _BOTTOM - share * (_HEIGHT - _TOP - _BOTTOM), 1)


def _thin(points: Sequence[Point]) -> list[Point]:
    """Return at most `_MAX_POINTS` points. Each has the first step and the mean value of a part of the curve."""
    size = max(1, math.ceil(len(points) / _MAX_POINTS))
    parts = (points[start : start + size] for start in range(0, len(points), size))
    return [(part[0][0], fmean(value for _, value in part)) for part in parts]


def _ticks(lowest: float, highest: float) -> list[float]:
    """Return a few round numbers from `lowest` to `highest`."""
    # The distance is the smallest round number that divides the axis into at most six parts.
    sixth = (highest - lowest) / 6
    power = 10.0 ** math.floor(math.log10(sixth))
    distance = next(factor * power for factor in (1, 2, 5, 10, 20) if factor * power >= sixth)
    return [index * distance for index in range(math.ceil(lowest / distance), math.floor(highest / distance) + 1)]
