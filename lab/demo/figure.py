"""Draw the README's figure from a demo run: the loss, the EMA check's metric with its threshold, and the slash."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape
from typing import Any, Final, NamedTuple

from sentinel_market.protocol.messages import EmaHistory
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.utils.amounts import show_amount
from sentinel_market.verification.ema_curves import get_metric_title

_WIDTH, _HEIGHT = 880, 380
_TOP, _BOTTOM = 70, 330
_STYLE: Final = """
text { font: 13px sans-serif; fill: #444 }
.title { font-size: 16px; font-weight: bold; fill: #1c2330 }
.halo { paint-order: stroke; stroke: #fff; stroke-width: 5px; stroke-linejoin: round }
.cheat { font-weight: bold; fill: #c62828 }
.grid { stroke: #e6e6e6 }
.curve { fill: none; stroke: #4051b5; stroke-width: 2.2; stroke-linejoin: round }
.struck { fill: #fdeaea }
.clean { fill: none; stroke: #b9bec9; stroke-width: 6; stroke-linejoin: round }
.threshold { fill: none; stroke: #a85f00; stroke-width: 1.8; stroke-dasharray: 6 4 }
.marker { fill: none; stroke: #c62828; stroke-width: 1.5; stroke-dasharray: 3 3 }
"""


class EmaPoint(NamedTuple):
    """A metric of the EMA check in one step, which counts from 1. `threshold` is None in the warm-up."""

    step: int
    value: float
    threshold: float | None


def read_ema_points(ema: EmaHistory) -> list[EmaPoint]:
    """Return the points of a finding without the logarithm, with the threshold that its last step has crossed."""

    def decode(millionths: int) -> float:
        return math.exp(millionths / 1e6) if ema.is_logarithm else millionths / 1e6

    _, last_value, last_lower, _ = ema.points[-1]
    has_fallen = last_lower is not None and last_value < last_lower
    points = []
    for cursor, value, lower, upper in ema.points:
        threshold = lower if has_fallen else upper
        points.append(EmaPoint(cursor + 1, decode(value), None if threshold is None else decode(threshold)))
    return points


@dataclass(frozen=True, kw_only=True)
class Figure:
    """The figure's data. Steps count from 1, and the texts are for people.

    Attributes:
        losses: The validation loss in nats, by the steps before it.
        false_steps: The cheat's recorded steps from its first lie on.
        slash: The stake that the cheat has lost.
    """

    model: str
    losses: Mapping[int, float]
    cheat: str
    false_steps: range
    slash: str
    metric: str
    points: Sequence[EmaPoint]


def read_figure(history: JobHistory, names: Mapping[str, str]) -> Figure | None:
    """Return the figure of a finished job, or None if no cheat was struck out and slashed."""
    finding = next((finding for finding in history.findings if finding.accused in history.slashes), None)
    if finding is None or finding.ema is None:
        return None
    last_step = next(record.total_steps for record in history.records if finding.accused in record.dropped)
    return Figure(
        model=history.spec.model.name.rpartition("/")[2],
        losses={point.steps: point.loss for point in history.validation if point.loss is not None},
        cheat=names[history.leases[finding.accused].worker],
        false_steps=range(finding.cursor + 1, last_step + 1),
        slash=show_amount(history.slashes[finding.accused].amount),
        metric=get_metric_title(finding.ema.metric),
        points=read_ema_points(finding.ema),
    )


def draw_figure(figure: Figure) -> str:
    """Return the figure as an SVG file."""
    return wrap_svg("A demo run with a cheat", [*_draw_loss(figure), *_draw_ema(figure)])


def wrap_svg(title: str, elements: Sequence[str]) -> str:
    """Return an SVG file with these elements, in the size and the style of the README's figures."""
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {_HEIGHT}" width="{_WIDTH}" role="img">',
        f"<title>{title}</title><style>{_STYLE}</style>",
        f'<rect width="{_WIDTH}" height="{_HEIGHT}" rx="8" fill="#fff"/>',
        *elements,
        "</svg>\n",
    ]
    return "\n".join(parts)


@dataclass(frozen=True, kw_only=True)
class Panel:
    """The map from steps and values to pixels."""

    left: int
    right: int
    last_step: int
    lowest: float
    highest: float
    unit: str = "step"

    def x(self, step: float) -> float:
        return round(self.left + step / (self.last_step + 1) * (self.right - self.left), 1)

    def y(self, value: float) -> float:
        return round(_BOTTOM - (value - self.lowest) / (self.highest - self.lowest) * (_BOTTOM - _TOP), 1)

    def draw_axes(self, title: str, subtitle: str, *, ticks: Mapping[float, str], stride: int) -> list[str]:
        parts = [draw_text(self.left - 30, 28, title, style="title"), draw_text(self.left - 30, 48, subtitle)]
        for value, label in ticks.items():
            parts.append(f'<path class="grid" d="M{self.left} {self.y(value)}H{self.right}"/>')
            parts.append(draw_text(self.left - 7, self.y(value) + 4, label, anchor="end"))
        for step in range(stride, self.last_step + 1, stride):
            parts.append(draw_text(self.x(step), _BOTTOM + 19, str(step), anchor="middle"))
        return [*parts, draw_text((self.left + self.right) / 2, _BOTTOM + 38, self.unit, anchor="middle")]

    def draw_line(self, values: Mapping[Any, float], style: str) -> str:
        corners = " ".join(f"{self.x(step)},{self.y(value)}" for step, value in values.items())
        return f'<polyline class="{style}" points="{corners}"/>'

    def draw_dot(self, step: float, value: float, *, is_cheat: bool) -> str:
        radius, colour = (5.5, "#c62828") if is_cheat else (3, "#4051b5")
        return f'<circle cx="{self.x(step)}" cy="{self.y(value)}" r="{radius}" fill="{colour}"/>'


def _draw_loss(figure: Figure) -> list[str]:
    first, last = figure.false_steps[0], figure.false_steps[-1]
    losses = dict(figure.losses)
    if first - 1 in losses:  # The weights are the same before and after the false steps.
        losses[last] = losses[first - 1]
    highest = 2 * math.ceil(max(losses.values()) / 2)
    panel = Panel(left=50, right=490, last_step=max(losses), lowest=0, highest=highest)
    ticks = {float(loss): str(loss) for loss in range(0, highest + 1, 2)}
    subtitle = f"Validation loss of {figure.model}, between rounds"
    left, right = panel.x(first - 1), panel.x(last)
    return [
        f'<path class="struck" d="M{left} {_TOP}H{right}V{_BOTTOM}H{left}Z"/>',
        *panel.draw_axes("A worker cheats, and training goes on", subtitle, ticks=ticks, stride=3),
        panel.draw_line(dict(sorted(losses.items())), "curve"),
        *(panel.draw_dot(step, loss, is_cheat=False) for step, loss in figure.losses.items()),
        draw_text(right + 8, _TOP + 76, f"{figure.cheat} lies in steps {first}-{last}", style="cheat halo"),
        draw_text(right + 8, _TOP + 94, "They stay out of the model.", style="halo"),
        draw_text(right + 8, _TOP + 112, "A replay proves the lie.", style="halo"),
        draw_text(right + 8, _TOP + 130, f"It is slashed {figure.slash}.", style="halo"),
    ]


def _draw_ema(figure: Figure) -> list[str]:
    values = {point.step: point.value for point in figure.points}
    thresholds = {point.step: point.threshold for point in figure.points if point.threshold is not None}
    heights = [0, *values.values(), *thresholds.values()]
    spacing = float(f"{(max(heights) - min(heights)) / 4:.1g}")
    first_tick = math.floor(min(heights) / spacing)
    last_tick = math.ceil(1.1 * max(heights) / spacing)  # This leaves room for a label.
    ticks = {index * spacing: f"{index * spacing:g}" for index in range(first_tick, last_tick + 1)}
    last_step = max(values)
    panel = Panel(left=570, right=860, last_step=last_step, lowest=min(ticks), highest=max(ticks))
    subtitle = f"{figure.metric} of its activations"
    x = panel.x(last_step)
    y = min(panel.y(value) for step, value in values.items() if step in figure.false_steps)
    return [
        *panel.draw_axes(f"The EMA check strikes out {figure.cheat}", subtitle, ticks=ticks, stride=2),
        panel.draw_line(thresholds, "threshold"),
        draw_text(panel.x(min(thresholds)) - 8, panel.y(thresholds[min(thresholds)]) + 4, "threshold", anchor="end"),
        panel.draw_line(values, "curve"),
        *(panel.draw_dot(step, value, is_cheat=step in figure.false_steps) for step, value in values.items()),
        draw_text(x + 8, y - 12, "three strikes", style="cheat halo", anchor="end"),
    ]


def draw_text(x: float, y: float, text: str, *, style: str = "", anchor: str = "start") -> str:
    """Return a label at a position in pixels. `style` names classes of the style sheet."""
    return f'<text x="{x:g}" y="{y:g}" class="{style}" text-anchor="{anchor}">{escape(text)}</text>'
