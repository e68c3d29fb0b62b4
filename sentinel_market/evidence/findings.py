"""In what way a refuted tensor is wrong, as one sentence. For people only: no verdict depends on it."""

from __future__ import annotations

import math
from typing import Final

import torch

from sentinel_market.check.frame import FORWARD
from sentinel_market.check.tolerance import compare
from sentinel_market.domain.verdict_text import Finding
from sentinel_market.evidence.bundle import Bundle
from sentinel_market.evidence.files import BROKEN
from sentinel_market.evidence.screening import frame_of

_SAME: Final = 1e-3
"""Relative distance up to which a pattern fits."""
_SLIGHT: Final = 0.02
"""Relative error that is called slight."""
_UNRELATED: Final = 0.2
"""Cosine below which two tensors do not resemble each other."""
_CHUNK: Final = 1 << 20
"""Numbers held in float64 at a time: a gradient can be as large as the model."""


def frame_finding(bundle: Bundle) -> str:
    """What is wrong with a bundle's frame, by the recompute that it holds."""
    output, correct = bundle.output, bundle.recompute
    if output is not None and correct is not None and not compare(output, correct, bundle.tolerance).agrees:
        forward = bundle.commitment.message.direction == FORWARD
        if bundle.stage == bundle.num_stages - 1:
            return finding("a loss" if forward else "a gradient", output, correct)
        return finding("an output" if forward else "a gradient", output, correct, _given(bundle, correct.shape[-1]))
    if bundle.sketch is not None and bundle.recompute_sketch is not None:
        return finding("a gradient summary", bundle.sketch, bundle.recompute_sketch)
    return Finding.WRONG.format(what="a result")


def _given(bundle: Bundle, width: int) -> torch.Tensor | None:
    try:
        given = frame_of(bundle).input
    except BROKEN:  # stage 0 needs the weights; a less exact sentence must not stop an accusation
        return None
    return None if given is None else given[..., :width]


def finding(what: str, claimed: torch.Tensor, correct: torch.Tensor, given: torch.Tensor | None = None) -> str:
    """How ``claimed`` differs from ``correct``, which is finite and has refuted it. Tensors of any shape.

    ``what`` names it with its article: "a gradient". ``given``: the input, where that could be passed on as it is.
    """
    numbers: dict[str, float] = {}
    if claimed.shape != correct.shape:
        found = Finding.MALFORMED
    elif not torch.isfinite(claimed).all():
        found = Finding.NOT_FINITE
    elif not claimed.any():
        found = Finding.ZEROS
    elif given is not None and torch.equal(claimed, given):
        found = Finding.UNCHANGED
    elif claimed.min() == claimed.max():
        found = Finding.CONSTANT
    else:
        found, numbers = _measured(claimed.detach().flatten(), correct.detach().flatten())
    return found.format(what=what, **numbers)


def _measured(claimed: torch.Tensor, correct: torch.Tensor) -> tuple[Finding, dict[str, float]]:
    parts = list(zip(torch.split(claimed, _CHUNK), torch.split(correct, _CHUNK), strict=True))
    products = torch.zeros(2, 2, dtype=torch.float64)
    for theirs, ours in parts:
        pair = torch.stack([theirs.double(), ours.double()])
        products += pair @ pair.T
    (claimed_square, dot), (_, correct_square) = products.tolist()
    if not claimed_square * correct_square > 0:
        return Finding.WRONG, {}
    error = math.sqrt(max(0.0, claimed_square - 2 * dot + correct_square) / correct_square)
    cosine, factor = dot / math.sqrt(claimed_square * correct_square), dot / correct_square
    if error < _SLIGHT:
        return Finding.SLIGHTLY_OFF, {}
    if 1 - cosine**2 < _SAME**2:
        return Finding.FLIPPED if abs(factor + 1) < _SAME else Finding.SCALED, {"factor": factor}
    wrong = sum(int(((theirs - ours).abs() > _SAME * ours.abs()).sum()) for theirs, ours in parts)
    # Zeros do not count as correct work: masks and new adapters make many of them.
    if 2 * wrong <= int(correct.count_nonzero()):
        return Finding.PARTLY, {"wrong": wrong, "size": len(correct)}
    return Finding.UNRELATED if abs(cosine) < _UNRELATED else Finding.OFF, {"error": error}
