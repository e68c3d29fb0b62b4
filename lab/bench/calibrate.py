"""A tolerance from measured noise: how far honest computations of one frame lie apart decides what a job may demand."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

from sentinel_market.check.tolerance import Tolerance
from sentinel_market.check.verdict import E6
from sentinel_market.errors import ConfigError

CRITERIA = ("relative", "element", "sketch")
MARGIN = 20
"""A tolerance is at least this many times the largest honest noise."""


@dataclass(frozen=True, slots=True)
class Sample:
    """One frame computed on another way: its errors against the reference, as ``compare`` and ``compare_sketch``
    measure them. None: there is no such tensor in this frame."""

    relative: float | None = None
    element: float | None = None
    sketch: float | None = None


def calibrate(honest: Iterable[Sample], *, margin: int = MARGIN) -> Tolerance:
    """The tightest tolerance, rounded up to 1, 2 or 5 times a power of ten parts per million, that lies ``margin``
    times above all honest samples. Pure. ConfigError when there is nothing to measure by, or when honest noise is so
    large that no tolerance below 1 holds it."""
    worst: dict[str, float] = {}
    for sample in honest:
        for name in CRITERIA:
            value = getattr(sample, name)
            if value is None:
                continue
            if not math.isfinite(value) or value < 0:
                raise ConfigError(
                    f"an honest sample has {name} error {value}; a run that diverged cannot be measured by"
                )
            worst[name] = max(worst.get(name, 0.0), value)
    missing = [name for name in CRITERIA if name not in worst]
    if missing:
        raise ConfigError(f"no honest sample measures {', '.join(missing)}; forward and backward frames are needed")
    limits = {f"{name}_e6": _round_up(value * margin * E6) for name, value in worst.items()}
    for name, limit in limits.items():
        if limit > E6:
            raise ConfigError(
                f"honest noise of {worst[name.removesuffix('_e6')]:.3g} times {margin} is no tolerance: it must lie "
                "below 1; compute in a wider dtype"
            )
    return Tolerance(**limits)


def _round_up(value: float) -> int:
    """The next of 1, 2, 5, 10, 20, 50 ..."""
    power = 1
    while True:
        for step in (1, 2, 5):
            if value <= step * power:
                return step * power
        power *= 10
