"""How far two honest computations of one frame may lie apart, and the comparison itself; integers at the edge."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import TypeVar

import torch

from sentinel_market.check.verdict import E6
from sentinel_market.errors import ConfigError

_MAX_ERROR = 10**15
ROUNDING = 100
"""How many times further than the fp32 recompute an honest one may lie from the precise result, on a machine that adds
in another order."""


@dataclass(frozen=True, kw_only=True)
class Tolerance:
    """Parts per million; part of the job. Defaults: fp32 on CPUs of different kinds (docs/verification.md has the
    measured noise: honest ways to compute a frame lie within 5e-7, elements within 6e-6, sketches within 3e-5; bf16
    matrix products, the smallest cheat measured, begin at 5e-4).

    ``relative_e6``: |claimed - reference| / |reference| over the whole frame. ``element_e6``: largest element error
    over the reference's root mean square. ``sketch_e6``: the same relative error for the 64 sketch numbers.
    """

    relative_e6: int = 100
    element_e6: int = 1_000
    sketch_e6: int = 1_000

    def __post_init__(self) -> None:
        for name, value in asdict(self).items():
            if not 1 <= value <= E6:
                raise ConfigError(f"tolerance {name} = {value} must lie in 1 .. {E6} parts per million")


@dataclass(frozen=True, slots=True)
class Comparison:
    """``error_e6`` against ``limit_e6``: those of the criterion that lies nearest to (or farthest beyond) its limit."""

    agrees: bool
    error_e6: int
    limit_e6: int
    criterion: str = "relative"

    def text(self) -> str:
        """For people."""
        relation = "within" if self.agrees else "beyond"
        return f"{self.criterion} error {self.error_e6 / E6:.6g} {relation} the limit {self.limit_e6 / E6:.6g}"


Part = TypeVar("Part")


def refuted_by(found: Iterable[tuple[Part, Comparison]]) -> tuple[Part, Comparison] | None:
    """The first part whose tensor does not agree, or None."""
    return next(((part, one) for part, one in found if not one.agrees), None)


def farthest(found: Iterable[tuple[Part, Comparison]]) -> Comparison:
    """The comparison that lies nearest to its limit, or farthest beyond."""
    return max((one for _, one in found), key=lambda one: one.error_e6 / one.limit_e6)


def _ceil_e6(value: float) -> int:
    return _MAX_ERROR if not math.isfinite(value) or value > 1e9 else math.ceil(value * E6)


def _worst(found: list[tuple[str, int, int]]) -> Comparison:
    criterion, error, limit = max(found, key=lambda item: item[1] / item[2])
    return Comparison(error <= limit, error, limit, criterion)


def _norms(claimed: torch.Tensor, reference: torch.Tensor) -> tuple[float, float, float]:
    """In fp64: the norms of the reference and of the difference, and the largest difference. In parts, because whole
    copies of a stage's weights in fp64 would be most of a verifier's memory."""
    ours, theirs, size = reference.detach().cpu().reshape(-1), claimed.detach().cpu().reshape(-1), 1 << 18
    length = error = largest = 0.0
    for first in range(0, len(ours), size):
        part = ours[first : first + size].double()
        apart = theirs[first : first + size].double() - part
        length += float(part.square().sum())
        error += float(apart.square().sum())
        largest = max(largest, float(apart.abs().max()))
    return math.sqrt(length), math.sqrt(error), largest


def _errors(claimed: torch.Tensor, reference: torch.Tensor) -> tuple[float, float]:
    """Relative L2 error, and largest element error over the reference's root mean square; inf if not comparable."""
    if claimed.shape != reference.shape:
        return math.inf, math.inf
    if reference.numel() == 0:
        return 0.0, 0.0
    length, error, largest = _norms(claimed, reference)
    if not math.isfinite(error) or not math.isfinite(length):
        return math.inf, math.inf
    if error == 0.0:
        return 0.0, 0.0
    if length == 0.0:
        return math.inf, math.inf
    return error / length, largest / (length / math.sqrt(reference.numel()))


def _limit(limit: int, rounding: float) -> int:
    """Parts per million; ``rounding``: how far fp32 lies from the precise result here."""
    return max(limit, _ceil_e6(ROUNDING * rounding))


def compare(
    claimed: torch.Tensor, reference: torch.Tensor, tolerance: Tolerance, rounded: torch.Tensor | None = None
) -> Comparison:
    """Whether ``claimed`` could be an honest computation, given ``reference``: both criteria must hold.

    Another shape, or NaN or Inf on either side, never agrees: whoever judges looks first whether the reference is
    finite. ``rounded``: the same as fp32 gives it here, where ``reference`` is precise: what lies within ``ROUNDING``
    times its error may be rounding, too.
    """
    relative, element = _errors(claimed, reference)
    by_rounding = (0.0, 0.0) if rounded is None else _errors(rounded, reference)
    return _worst(
        [
            ("relative", _ceil_e6(relative), _limit(tolerance.relative_e6, by_rounding[0])),
            ("element", _ceil_e6(element), _limit(tolerance.element_e6, by_rounding[1])),
        ]
    )


def compare_sketch(
    claimed: torch.Tensor, reference: torch.Tensor, tolerance: Tolerance, rounded: torch.Tensor | None = None
) -> Comparison:
    """The same for a gradient sketch of 64 numbers, by its relative error alone."""
    error = _ceil_e6(_errors(claimed, reference)[0])
    limit = _limit(tolerance.sketch_e6, 0.0 if rounded is None else _errors(rounded, reference)[0])
    return Comparison(error <= limit, error, limit, "sketch")


def compare_sum(
    claimed: torch.Tensor,
    reference: torch.Tensor,
    lengths: float,
    tolerance: Tolerance,
    rounded: torch.Tensor | None = None,
) -> Comparison:
    """The same for a sum of gradients [N], held to the limit of sketches. ``lengths``: the norms of its parts, added.
    Where the parts cancel, the sum may be as wrong as they may: the error counts against whatever is larger, the
    reference's norm or the parts' norms times ``relative_e6 / sketch_e6``. ``rounded`` as for ``compare``."""
    scale = max(_norms(reference, reference)[0], lengths * tolerance.relative_e6 / tolerance.sketch_e6)

    def error_of(one: torch.Tensor) -> float:
        if one.shape != reference.shape or not math.isfinite(lengths) or not math.isfinite(scale):
            return math.inf
        apart = _norms(one, reference)[1]
        if not math.isfinite(apart):
            return math.inf
        return apart / scale if scale > 0.0 else 0.0 if apart == 0.0 else math.inf

    error = _ceil_e6(error_of(claimed))
    limit = _limit(tolerance.sketch_e6, 0.0 if rounded is None else error_of(rounded))
    return Comparison(error <= limit, error, limit, "gradient")
