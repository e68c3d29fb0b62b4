"""Draw the real run: its validation loss beside those of its baselines, and who trained when."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from lab.demo.figure import Panel, draw_text, wrap_svg
from lab.demo.real_run.inputs import STEP_TOKENS
from lab.demo.real_run.summary import Event, Round

_STYLE: Final = """<style>
.pipelines { font-weight: bold; fill: #4051b5; stroke: none }
.whole-replicas { font-weight: bold; fill: #a85f00; stroke: none }
.local { font-weight: bold; fill: #6b7280; stroke: none }
polyline.pipelines { fill: none; stroke: #4051b5; stroke-width: 2.6 }
polyline.whole-replicas { fill: none; stroke: #a85f00; stroke-width: 1.6 }
polyline.local { fill: none; stroke: #6b7280; stroke-width: 1.6 }
.left-out { fill: #b9bec9 }
.event { stroke: #6b7280; stroke-dasharray: 3 3 }
</style>"""
_LABEL_HEIGHT: Final = 17
_BAR_HEIGHT: Final = 20


def draw_figure(
    curves: Mapping[str, Mapping[int, float]], rounds: Sequence[Round], events: Sequence[Event], *, cheat: str
) -> str:
    """Return the figure as an SVG file. `curves` has each run's validation losses by its tokens so far."""
    shown = {name: _to_curve(losses) for name, losses in curves.items()}
    losses = [loss for curve in shown.values() for loss in curve.values()]
    halves = range(math.floor(2 * min(losses)), math.ceil(2 * max(losses)) + 1)
    end = max(max(curve) for curve in shown.values())
    panel = Panel(
        left=50, right=390, last_step=end, lowest=halves[0] / 2, highest=halves[-1] / 2, unit="tokens, in thousands"
    )
    stride = 10 ** int(math.log10(end))
    ticks = {half / 2: f"{half / 2:.1f}" for half in halves}
    parts = panel.draw_axes(
        "Two pipelines learn English", "Validation loss of a Llama with 2.6M parameters", ticks=ticks, stride=stride
    )
    parts += [panel.draw_line(curve, name) for name, curve in shown.items()]

    label_y = 0.0
    for loss, name in sorted(((curve[max(curve)], name) for name, curve in shown.items()), reverse=True):
        label_y = max(panel.y(loss), label_y + _LABEL_HEIGHT)
        parts.append(draw_text(panel.right + 8, label_y, f"{loss:.2f} {name.replace('-', ' ')}", style=name))

    label_y = panel.y(panel.highest)
    for event in events:
        if event.label:
            x = panel.x(_to_kilotokens(event.steps))
            label_y += 1.5 * _LABEL_HEIGHT
            parts.append(f'<path class="event" d="M{x} {label_y - 12}V{panel.y(panel.lowest)}"/>')
            parts.append(draw_text(x + 8, label_y, event.label, style="halo"))

    parts += _draw_workers(rounds, replace(panel, left=660, right=865), stride, cheat)
    return wrap_svg("Two pipelines and two local runs on the same number of tokens", [_STYLE, *parts])


def _draw_workers(rounds: Sequence[Round], panel: Panel, stride: int, cheat: str) -> list[str]:
    """Draw a row for each worker in each stage, with a bar for each of its recorded updates."""
    rows: list[tuple[str, int]] = []
    for round_ in rounds:
        rows += [row for row in round_.stages.items() if row not in rows]
    rows.sort(key=lambda row: row[1])
    rows.reverse()  # The first stage is at the top.
    panel = replace(panel, lowest=-0.5, highest=len(rows) - 0.5)
    ticks = {}
    for index, (name, stage) in enumerate(rows):
        ticks[float(index)] = f"{'cheat' if name == cheat else name}, stage {stage}"
    parts = panel.draw_axes("Each worker's updates", "Grey and red ones were not merged", ticks=ticks, stride=stride)
    left = panel.x(0)
    for round_ in rounds:
        right = panel.x(_to_kilotokens(round_.total_steps))
        for name, stage in round_.stages.items():
            style = "pipelines"
            if name in round_.left_out:
                style = "cheat" if name == cheat else "left-out"
            top = panel.y(rows.index((name, stage))) - _BAR_HEIGHT / 2
            width = 0.8 * (right - left)
            parts.append(f'<rect class="{style}" x="{left}" y="{top}" width="{width:.1f}" height="{_BAR_HEIGHT}"/>')
        left = right
    return parts


def _to_curve(losses: Mapping[int, float]) -> dict[int, float]:
    """Count in thousands of tokens, and leave out the first twentieth, whose losses would flatten the rest."""
    return {tokens // 1000: loss for tokens, loss in sorted(losses.items()) if 20 * tokens > max(losses)}


def _to_kilotokens(steps: int) -> int:
    return steps * STEP_TOKENS // 1000
