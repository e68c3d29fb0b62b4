"""The logged metrics of training steps and of evaluations, and the choice of the best checkpoint."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final

StepMetrics = Mapping[str, float]
"""The `loss` and the `grad_norm` of one step. An unknown value is absent."""
MAX_SOURCE_CURVES: Final = 16
"""A mixture of up to this many sources has a validation loss for each."""


@dataclass(frozen=True)
class ValidationPoint:
    """The evaluation of a checkpoint on the validation data.

    Attributes:
        steps: The steps of this run that are in the checkpoint.
        checkpoint: The digest that names the checkpoint.
        loss: The validation loss in nats, or None after an error.
        error: The reason why a job's last checkpoint could not be evaluated, if any.
        source_losses: In a mixture, the validation loss of each source, or None if none of its rows was evaluated.
    """

    steps: int
    checkpoint: str
    loss: float | None = None
    error: str = ""
    source_losses: tuple[float | None, ...] = ()


def find_best(points: Iterable[ValidationPoint]) -> ValidationPoint | None:
    """Return the point with the lowest loss, or None. The later point wins a tie."""
    measured = (point for point in points if point.loss is not None)
    return min(measured, key=lambda point: (point.loss, -point.steps), default=None)


def perplexity(loss: float) -> float:
    """Return the perplexity of a loss in nats. A cap keeps it finite in fp32."""
    return math.exp(min(loss, 88))


def average_metrics(replicas: Sequence[StepMetrics]) -> StepMetrics:
    """Return the mean of each metric over the replicas of a round that have it."""
    values: dict[str, list[float]] = {}
    for metrics in replicas:
        for name, value in metrics.items():
            values.setdefault(name, []).append(value)
    return {name: fmean(values[name]) for name in values}
