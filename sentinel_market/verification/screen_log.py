"""Keeps the recent metrics of the outlier test, for a plot on the web page. No decision depends on them.

That test, the *screen*, flags a step if a metric of its tensors is outside two thresholds. `verifier.checker` calls
`log_step` for each step. When it refuses one, `build_history` picks the metric that the page will plot.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

from sentinel_market.protocol.messages import MAX_SCREEN_POINTS, ScreenHistory, to_millionths
from sentinel_market.verification.screen import ScreenFlag, Screening, TensorStream
from sentinel_market.verification.screen_metrics import METRICS


class MetricValue(NamedTuple):
    """A value of a metric, with its lower and upper threshold and its usual value. Those are None in the warm-up."""

    value: float
    thresholds: tuple[float, float] | None
    usual: float | None

    @property
    def excursion(self) -> float:
        """The distance from the usual value: 0 there, and 1 at either threshold."""
        if self.thresholds is None or self.usual is None:
            return -math.inf  # A metric in its warm-up ranks below all others.
        lower, upper = self.thresholds
        return (self.value - self.usual) / ((upper if self.value > self.usual else lower) - self.usual)


ScreenLog = Mapping[int, Mapping[tuple[TensorStream, str], MetricValue]]
"""The last steps of one replica, as `log[cursor][stream, metric name]`.

The cursor is the number of batches before a step. A stream is the tensors of one kind from one pipeline stage.
"""


def log_step(log: ScreenLog, cursor: int, screening: Screening) -> ScreenLog:
    """Return a log that ends with this step. Of several microbatches, it keeps the one with the largest excursion."""
    metric_values: dict[tuple[TensorStream, str], MetricValue] = {}
    for observation in screening.observations:
        for metric, value in observation.metrics.items():
            key = (observation.stream, metric)
            metric_value = MetricValue(value, observation.thresholds.get(metric), observation.usual.get(metric))
            if key not in metric_values or metric_value.excursion > metric_values[key].excursion:
                metric_values[key] = metric_value
    # After a worker is replaced, steps are done again. Then the entries from `cursor` on are out of date.
    earlier = {logged: log[logged] for logged in log if cursor - MAX_SCREEN_POINTS < logged < cursor}
    return earlier | {cursor: metric_values}


def build_history(log: ScreenLog, stage: int, flag: ScreenFlag | None) -> ScreenHistory:
    """Return the history of the flagged metric. Without a flag, take the stage's metric with the largest excursion."""
    stream, metric = (flag.stream, flag.metric) if flag else _find_largest_excursion(log, stage)
    points = []
    for cursor, metric_values in log.items():
        if (stream, metric) not in metric_values:
            continue
        value, thresholds, _ = metric_values[stream, metric]
        lower, upper = (None, None) if thresholds is None else map(to_millionths, thresholds)
        points.append((cursor, to_millionths(value), lower, upper))
    return ScreenHistory(
        stage=stream.stage,
        tensor=stream.kind,
        metric=metric,
        is_logarithm=METRICS[metric].is_logarithm,
        points=tuple(points),
    )


def _find_largest_excursion(log: ScreenLog, stage: int) -> tuple[TensorStream, str]:
    """Return the stream and the metric of a stage that are farthest from their usual values in the newest step."""
    newest = log[max(log)]
    candidates = [(stream, metric) for stream, metric in newest if stream.stage == stage]
    return max(candidates, key=lambda candidate: newest[candidate].excursion)
