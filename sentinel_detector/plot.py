"""Plot a detector's history. matplotlib is imported only here, and only on use."""

from __future__ import annotations

import math
import os
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from sentinel_detector.metrics import Direction, Metric
from sentinel_detector.results import Observation

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_COLUMNS = 4
_BLUE = "#4051b5"
_RED = "#c62828"


def plot_history(
    history: Iterable[Observation],
    metrics: Sequence[Metric],
    path: str | os.PathLike[str] | None,
    *,
    stage: int | None,
    direction: Direction | None,
) -> Figure:
    """Draw one panel for each stage, direction and metric. See `Detector.plot`."""
    try:
        from matplotlib import pyplot
    except ImportError:
        raise ImportError("Detector.plot needs matplotlib; install it with `pip install matplotlib`") from None

    by_sender = defaultdict(list)
    for observation in history:
        if observation.metrics and stage in (None, observation.stage) and direction in (None, observation.direction):
            by_sender[observation.stage, observation.direction].append(observation)
    if not by_sender:
        raise ValueError(
            f"the history has no metrics for {stage=} and {direction=}; check both, and observe more tensors"
        )

    panels = []
    for _, observations in sorted(by_sender.items()):
        for metric in metrics:
            if any(metric.name in observation.metrics for observation in observations):
                panels.append((observations, metric))

    num_rows = math.ceil(len(panels) / _COLUMNS)
    figure = pyplot.figure(figsize=(3 * _COLUMNS, 2.3 * num_rows + 0.7), layout="constrained")
    for index, (observations, metric) in enumerate(panels, start=1):
        _draw_panel(figure.add_subplot(num_rows, _COLUMNS, index), observations, metric)
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside upper center", ncols=3, frameon=False)
    figure.supxlabel("Checked tensors of the stage and direction", fontsize="medium")
    if path is not None:
        figure.savefig(path)
        pyplot.close(figure)
    return figure


def _draw_panel(axes: Axes, observations: Sequence[Observation], metric: Metric) -> None:
    indices = range(len(observations))
    values = [observation.metrics.get(metric.name, math.nan) for observation in observations]
    thresholds = [observation.thresholds.get(metric.name, (math.nan, math.nan)) for observation in observations]
    lower, upper = zip(*thresholds, strict=True)
    if not metric.has_upper_threshold:
        upper = (max(filter(math.isfinite, values), default=math.nan),) * len(values)
    axes.fill_between(indices, lower, upper, color=_BLUE, alpha=0.15, linewidth=0, label="Between the thresholds")

    for is_flagged, color, size, label in ((False, _BLUE, 3, "Accepted tensor"), (True, _RED, 16, "Flagged tensor")):
        shown = [index for index in indices if observations[index].is_flagged == is_flagged]
        axes.scatter(shown, [values[index] for index in shown], s=size, color=color, linewidths=0, label=label)

    if metric.log_scale:
        axes.set_yscale("log")
    axes.set_title(f"Stage {observations[0].stage}, {observations[0].direction}\n{metric.name}", fontsize="medium")
    axes.tick_params(which="both", labelsize="small")
