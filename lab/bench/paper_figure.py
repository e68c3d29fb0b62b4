"""Draw the figure of the paper's experiment: the three loss curves, and what has become of each worker."""

import math
from collections.abc import Mapping
from typing import Final

from lab.bench.paper_jobs import BATCH_SIZE, SEQ_LEN, Run
from lab.demo.figure import Panel, draw_text, wrap_svg
from sentinel_market.protocol.market import LeaseId

_STYLE: Final = """<style>
polyline.no-cheats { fill: none; stroke: #c5cad4; stroke-width: 8; stroke-linejoin: round; stroke-linecap: round }
polyline.undefended { fill: none; stroke: #c62828; stroke-width: 2.5; stroke-linejoin: round }
polyline.defended { fill: none; stroke: #4051b5; stroke-width: 2.5; stroke-linejoin: round }
text.no-cheats { font-weight: bold; fill: #6b7280 }
text.undefended { font-weight: bold; fill: #c62828 }
text.defended { font-weight: bold; fill: #4051b5 }
.onset { stroke: #6b7280; stroke-dasharray: 3 3 }
.link { stroke: #dfe2e8; stroke-width: 2 }
.honest { fill: #dfe2e8 }
.caught { fill: #c62828 }
.missed { fill: #fff; stroke: #c62828; stroke-width: 2 }
text.count { font-weight: bold; fill: #fff }
</style>"""
_LABEL_HEIGHT: Final = 17
_MESH_LEFT, _MESH_TOP, _MESH_WIDTH, _MESH_HEIGHT = 630, 84, 232, 224


def draw_losses(*, clean: Mapping[int, float], undefended: Run, defended: Run) -> str:
    """Return the figure of three finished jobs as an SVG file. `clean` is a result of `train_clean`."""
    curves = _draw_curves(clean=clean, undefended=undefended, defended=defended)
    return wrap_svg("Training with cheats, with and without the checks", [_STYLE, *curves, *_draw_mesh(defended)])


def _draw_curves(*, clean: Mapping[int, float], undefended: Run, defended: Run) -> list[str]:
    setup = defended.setup
    kilotokens_per_step = BATCH_SIZE * SEQ_LEN / 1000
    onset = defended.onset
    end = undefended.merged_steps * kilotokens_per_step
    lines = [
        (clean, "no-cheats", "No cheats"),
        (undefended.losses, "undefended", "No defense"),
        (defended.losses, "defended", "Defended"),
    ]

    # The steep start would flatten the rest, so the axis ends a little above the losses under attack.
    losses = [loss for curve, _, _ in lines for steps, loss in curve.items() if steps >= onset]
    tenths = range(math.floor(10 * min(losses)), math.ceil(10 * max(losses)) + 3)
    panel = Panel(
        left=50,
        right=460,
        last_step=round(end),
        lowest=tenths[0] / 10,
        highest=tenths[-1] / 10,
        unit="merged tokens, in thousands",
    )
    parts = panel.draw_axes(
        f"{len(defended.cheats) // setup.stages} of {setup.replicas} workers in each stage cheat",
        "Validation loss of a tiny Llama, without random audits",
        ticks={tenth / 10: f"{tenth / 10:.1f}" for tenth in tenths},
        stride=50,
    )

    top, bottom = panel.y(panel.highest), panel.y(panel.lowest)
    onset_x = panel.x(onset * kilotokens_per_step)
    parts.append(f'<path class="onset" d="M{onset_x} {top}V{bottom}"/>')
    parts.append(draw_text(onset_x + 8, top + 20, "The attacks begin"))
    parts.append(f'<clipPath id="plot"><rect y="{top}" width="{_MESH_LEFT}" height="{bottom}"/></clipPath>')
    for curve, style, _ in lines:
        points = {steps * kilotokens_per_step: loss for steps, loss in curve.items()}
        parts.append(f'<g clip-path="url(#plot)">{panel.draw_line(points, style)}</g>')

    label_y = 0.0
    for loss, style, label in sorted(
        ((curve[max(curve)], style, label) for curve, style, label in lines), reverse=True
    ):
        label_y = max(panel.y(loss), label_y + _LABEL_HEIGHT)
        parts.append(draw_text(panel.right + 8, label_y, f"{loss:.3f} {label}", style=style))
    return parts


def _draw_mesh(run: Run) -> list[str]:
    """Draw each replica as a row of workers. A caught cheat shows the number of rounds in which it has lied."""
    setup = run.setup
    found = {run.identify(finding.accused) for finding in run.job.findings}
    caught = found & run.cheats.keys()
    wronged = found.union(map(run.identify, run.job.dropped)) - run.cheats.keys()
    parts = [
        draw_text(_MESH_LEFT, 28, f"{len(caught)} of {len(run.cheats)} are caught", style="title"),
        draw_text(_MESH_LEFT, 48, f"Honest workers accused or dropped: {len(wronged)}"),
    ]
    columns = [_MESH_LEFT + (stage + 0.5) * _MESH_WIDTH / setup.stages for stage in range(setup.stages)]
    for stage, x in enumerate(columns):
        parts.append(draw_text(x, _MESH_TOP - 6, f"stage {stage}", anchor="middle"))
    for replica in range(setup.replicas):
        y = _MESH_TOP + (replica + 0.5) * _MESH_HEIGHT / setup.replicas
        parts.append(f'<path class="link" d="M{columns[0]:g} {y:g}H{columns[-1]:g}"/>')
        for stage, x in enumerate(columns):
            worker = LeaseId(replica * setup.stages + stage, 1)
            if worker in caught:
                parts += _draw_worker(x, y, "caught", text=str(run.lies[worker]))
            else:
                parts += _draw_worker(x, y, "missed" if worker in run.cheats else "honest")

    legend_y = _MESH_TOP + _MESH_HEIGHT + 26
    legend = [("caught", "n", "cheat, out after n rounds of lies")]
    if caught != run.cheats.keys():
        legend.append(("missed", "", "cheat, left to random audits"))
    for style, text, meaning in legend:
        parts += _draw_worker(columns[0], legend_y, style, text=text)
        parts.append(draw_text(columns[0] + 17, legend_y + 4.5, meaning))
        legend_y += 26
    return parts


def _draw_worker(x: float, y: float, style: str, *, text: str = "") -> list[str]:
    parts = [f'<circle class="{style}" cx="{x:g}" cy="{y:g}" r="11"/>']
    if text:
        parts.append(draw_text(x, y + 4.5, text, style="count", anchor="middle"))
    return parts
