"""A log of the EMA check's recent metrics, for the plots on the web page. No decision depends on it.

`verifier.steps.checker` calls `log_step` for each step. A finding carries the result of `build_history`, and a round's
message carries the result of `summarize_round`.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from sentinel_market.protocol.messages import MAX_EMA_POINTS, EmaHistory, encode_ema_value
from sentinel_market.verification.ema_check import EmaFlag, EmaResult
from sentinel_market.verification.ema_metrics import METRICS, TensorStream

SUMMARY_METRICS: Final = ("l1", "cosine", "token_cosine", "target_cosine")
"""The metrics in a round's message: the L1 distance to the EMA, which all stages have, and a pipeline's cosines."""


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
        threshold = upper if self.value > self.usual else lower
        return (self.value - self.usual) / (threshold - self.usual)


EmaLog = Mapping[int, Mapping[tuple[TensorStream, str], MetricValue]]
"""The last updates of one replica, as `log[cursor][stream, metric name]`.

The cursor is the number of batches before a step. A stream is the tensors of one kind from one pipeline stage.
"""


def log_step(log: EmaLog, cursor: int, ema_result: EmaResult) -> EmaLog:
    """Return a log that ends with this step. Of several microbatches, it keeps the one with the largest excursion."""
    metric_values: dict[tuple[TensorStream, str], MetricValue] = {}
    for observation in ema_result.observations:
        for metric, value in observation.metrics.items():
            key = (observation.stream, metric)
            metric_value = MetricValue(value, observation.thresholds.get(metric), observation.usual.get(metric))
            if key not in metric_values or metric_value.excursion > metric_values[key].excursion:
                metric_values[key] = metric_value
    # After a worker is replaced, steps are done again. Then the entries from `cursor` on are out of date.
    earlier = {logged: log[logged] for logged in log if cursor - MAX_EMA_POINTS < logged < cursor}
    return earlier | {cursor: metric_values}


def build_history(log: EmaLog, stage: int, flag: EmaFlag | None) -> EmaHistory:
    """Return the history of the flagged metric. Without a flag, take the stage's metric with the largest excursion."""
    stream, metric = (flag.stream, flag.metric) if flag else _find_largest_excursion(log, stage)
    values = [(cursor, step[stream, metric]) for cursor, step in log.items() if (stream, metric) in step]
    return _to_history(stream, metric, values)


def summarize_round(logs: Iterable[EmaLog]) -> tuple[EmaHistory, ...]:
    """Return the `SUMMARY_METRICS` of each stream, in at most MAX_EMA_POINTS points altogether.

    Where one point stands for several steps or replicas, it is the one with the largest excursion. A pipeline with more
    curves than points keeps those of its first stages.

    Args:
        logs: The paid steps of each replica.
    """
    curves: defaultdict[tuple[TensorStream, str], list[tuple[int, MetricValue]]] = defaultdict(list)
    for log in logs:
        for cursor, step in log.items():
            for (stream, metric), value in step.items():
                if metric in SUMMARY_METRICS:
                    curves[stream, metric].append((cursor, value))

    kept = sorted(curves)[:MAX_EMA_POINTS]
    num_points = MAX_EMA_POINTS // max(1, len(kept))
    return tuple(_to_history(stream, metric, _thin_out(curves[stream, metric], num_points)) for stream, metric in kept)


def _thin_out(values: list[tuple[int, MetricValue]], num_points: int) -> list[tuple[int, MetricValue]]:
    """Split the cursors into `num_points` intervals, and keep the value with the largest excursion in each."""
    cursors = [cursor for cursor, _ in values]
    first = min(cursors)
    width = math.ceil((max(cursors) - first + 1) / num_points)
    ranked = sorted(values, key=lambda entry: entry[1].excursion)
    # In each interval, a larger excursion overwrites a smaller one.
    by_interval = {(cursor - first) // width: (cursor, value) for cursor, value in ranked}
    return [by_interval[interval] for interval in sorted(by_interval)]


def _to_history(stream: TensorStream, metric: str, values: Iterable[tuple[int, MetricValue]]) -> EmaHistory:
    points = []
    for cursor, (value, thresholds, _) in values:
        lower, upper = (None, None) if thresholds is None else map(encode_ema_value, thresholds)
        points.append((cursor, encode_ema_value(value), lower, upper))
    return EmaHistory(
        stage=stream.stage,
        tensor=stream.kind,
        metric=metric,
        is_logarithm=METRICS[metric].is_logarithm,
        points=tuple(points),
    )


def _find_largest_excursion(log: EmaLog, stage: int) -> tuple[TensorStream, str]:
    """Return the stream and the metric of a stage that are farthest from their usual values in the newest step."""
    newest = log[max(log)]
    candidates = [(stream, metric) for stream, metric in newest if stream.stage == stage]
    return max(candidates, key=lambda candidate: newest[candidate].excursion)
