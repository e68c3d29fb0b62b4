"""What the detector says about one tensor."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from torch import Tensor

from sentinel_detector.metrics import Direction

Worker = str | int
Status = Literal["warmup", "passed", "flagged", "tainted"]


@dataclass(frozen=True, kw_only=True)
class Observation:
    """One entry of `Detector.history`.

    Attributes:
        stage: The stage that has sent the tensor.
        direction: The pass in which it was sent.
        worker: The worker that has sent it.
        status: One of these:

            - `"warmup"`: The tensor is well-formed, and there are no thresholds yet.
            - `"passed"`: All metrics are within their thresholds.
            - `"flagged"`: The tensor is malformed or an outlier, which is a strike, or its worker is banned.
            - `"tainted"`: The tensor was computed from a flagged one. It is not checked, and is no strike.
        reason: Why the tensor is flagged or tainted. It is empty otherwise.
        metrics: The value of each metric that was computed, by name.
        thresholds: The lower and upper threshold of each metric that has them.
        strikes: The worker's strikes, including this one.
        is_banned: Whether the worker has reached `max_strikes`, now or earlier.
    """

    stage: int
    direction: Direction
    worker: Worker
    status: Status
    reason: str
    metrics: Mapping[str, float]
    thresholds: Mapping[str, tuple[float, float]]
    strikes: int
    is_banned: bool

    @property
    def is_flagged(self) -> bool:
        """Whether the worker is blamed for this tensor."""
        return self.status == "flagged"

    @property
    def is_replaced(self) -> bool:
        """Whether the tensor is flagged or tainted, so that the EMA takes its place."""
        return self.status in ("flagged", "tainted")


@dataclass(frozen=True, kw_only=True)
class Result(Observation):
    """The result of `Detector.observe`: an `Observation`, and the tensor with which to go on.

    Attributes:
        tensor: The observed tensor itself, unless `is_replaced`. Then every row is the EMA of the mean row, or zero if
            there is no EMA yet. That replacement passes a gradient of zero back. For a malformed tensor, it has the
            `shape` that `observe` got, or else the shape of the last accepted tensor.
    """

    tensor: Tensor = field(repr=False, compare=False)
