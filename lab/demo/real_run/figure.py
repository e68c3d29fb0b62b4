"""Draw the real run: its validation loss beside the local run's, and who trained when."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from lab.demo.figure import Panel, draw_text, wrap_svg
from lab.demo.real_run.inputs import STEP_TOKENS
from lab.demo.real_run.summary import CHEAT, Summary

_STYLE: Final = """<style>
.swarm { font-weight: bold; fill: #4051b5 }
.local { font-weight: bold; fill: #6b7280 }
.event { stroke: #6b7280; stroke-dasharray: 3 3 }
</style>"""
_LABEL_HEIGHT: Final = 17
_BAR_HEIGHT: Final = 22


def draw_figure(summary: Summary, local_losses: Mapping[int, float]) -> str:
    """Return the figure as an SVG file. `local_losses` has the local run's validation losses by step."""
    swarm_losses: dict[int, float] = {}
    for job in summary.jobs:
        swarm_losses |= job.validation
    swarm = _to_curve(swarm_losses)
    local = _to_curve(local_losses)
    losses = [*swarm.values(), *local.values()]
    halves = range(math.floor(2 * min(losses)), math.ceil(2 * max(losses)) + 1)
    end = _to_kilotokens(summary.steps)
    panel = Panel(
        left=50, right=460, last_step=end, lowest=halves[0] / 2, highest=halves[-1] / 2, unit="tokens, in thousands"
    )
    stride = 5 * 10 ** int(math.log10(end / 10))
    ticks = {half / 2: f"{half / 2:.1f}" for half in halves}
    parts = panel.draw_axes(
        "A swarm learns English", "Validation loss of a Llama with 2.6M parameters", ticks=ticks, stride=stride
    )
    parts += [panel.draw_line(local, "clean"), panel.draw_line(swarm, "curve")]

    label_y = 0.0
    for loss, name in sorted([(swarm[max(swarm)], "swarm"), (local[max(local)], "local")], reverse=True):
        label_y = max(panel.y(loss), label_y + _LABEL_HEIGHT)
        parts.append(draw_text(panel.right + 8, label_y, f"{loss:.2f} {name}", style=name))

    label_y = panel.y(panel.highest)
    for event in summary.events:
        if event.label:
            x = panel.x(_to_kilotokens(event.steps))
            label_y += 1.5 * _LABEL_HEIGHT
            parts.append(f'<path class="event" d="M{x} {label_y - 12}V{panel.y(panel.lowest)}"/>')
            parts.append(draw_text(x + 8, label_y, event.label, style="halo"))

    parts += _draw_workers(summary, replace(panel, left=630, right=860), 2 * stride)
    return wrap_svg("A swarm and a local run on the same number of tokens", [_STYLE, *parts])


def _draw_workers(summary: Summary, panel: Panel, stride: int) -> list[str]:
    """Draw a row for each worker, with a bar for each of its recorded updates."""
    rounds = []
    for job in summary.jobs:
        rounds += job.rounds
    names = sorted(set().union(*rounds), reverse=True)
    panel = replace(panel, lowest=-0.5, highest=len(names) - 0.5)
    ticks = {float(row): "cheat" if name == CHEAT else name for row, name in enumerate(names)}
    parts = panel.draw_axes("Workers come and go", "Each bar is one recorded update", ticks=ticks, stride=stride)
    steps = 0
    for updates in rounds:
        left = panel.x(_to_kilotokens(steps))
        steps += sum(updates.values())
        width = 0.8 * (panel.x(_to_kilotokens(steps)) - left)
        for name in updates:
            top = panel.y(names.index(name)) - _BAR_HEIGHT / 2
            style = "cheat" if name == CHEAT else "swarm"
            parts.append(f'<rect class="{style}" x="{left}" y="{top}" width="{width:.1f}" height="{_BAR_HEIGHT}"/>')
    return parts


def _to_curve(losses: Mapping[int, float]) -> dict[int, float]:
    """Leave out the untrained model, whose loss would flatten the rest."""
    return {_to_kilotokens(steps): loss for steps, loss in sorted(losses.items()) if steps}


def _to_kilotokens(steps: int) -> int:
    return steps * STEP_TOKENS // 1000
