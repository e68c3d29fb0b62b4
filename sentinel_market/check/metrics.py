"""From moments to named metric values. NaN means: this metric can not be computed for this frame."""

from __future__ import annotations

import math

import numpy as np
import torch

from sentinel_market.check.kernels import Array, Moments, distance2

TINY = 1e-30
ABSENT = math.nan
OUTLIER = 8
"""A token is an outlier when it is so many times as long as the shortest tenth of its frame."""
SMALL_LOSS = 0.1
"""Nats that are added before the logarithm. Losses of examples that a model knows by heart differ by powers of ten."""


def log_of(value: float) -> float:
    """Natural logarithm of a length; of none at all, that of ``TINY``."""
    return math.log(max(value, TINY))


def without_outliers(x: Array, lengths: Array) -> Array:
    """An activation [B, T, D] whose outliers are scaled to a usual length; ``x`` itself where it has none.
    ``lengths`` [B, T]: of its tokens.

    In a trained model the first token of each document, and often padding, is a hundred times as long as the others.
    Distances would only count those tokens.
    """
    usual = np.sort(lengths, axis=None)[lengths.size // 10]  # not the median: most of a sequence may be padding
    outliers = lengths > OUTLIER * usual
    if not usual or not outliers.any():
        return x
    found = x.copy()
    found[outliers] *= (usual / lengths[outliers])[:, None]
    return found


def frame_metrics(
    moments: Moments, *, num_tokens: int, width: int, has_input: bool, has_ema: bool, change: Array | None, peak: float
) -> tuple[float, ...]:
    """Values in the order of ``baseline.FRAME_METRICS``. ``num_tokens`` = B x T; ``change`` [D]: EMA of
    mean(out - in); ``peak``: length of the longest token, outliers included. Distances to the EMA: the four of SENTINEL
    (arXiv 2603.03592); the rest is ours."""
    elements = num_tokens * width
    root = math.sqrt
    ours, theirs = moments.lengths
    # Padding has no gradient. A token of zeros counts only where its counterpart says that something is due.
    live = ours[(ours > 0) | (theirs > 0)]
    l1 = l2 = sfr = sw = align = cosine = blur = gain = shift = drift = ABSENT
    if has_ema:
        l1 = log_of(moments.l1 / elements)
        l2 = log_of(root(moments.l2) / max(root(moments.ema2), TINY))
        sfr = moments.flips / elements
        sw = log_of(moments.sliced)
        align = moments.align
    if has_input:
        length_in = max(root(moments.in2), TINY)
        cosine = moments.cosines / max(int(np.count_nonzero(theirs)), 1)
        gain = log_of(root(moments.out2) / length_in)
        shift = log_of(root(moments.change2) / length_in)
        if change is not None:
            apart2, usual2 = distance2(moments.change_mean, change)
            drift = log_of(root(apart2) / max(root(usual2), TINY))
    rms = log_of(root(moments.out2 / elements))
    # geometric over arithmetic mean of the token norms: 0 if all tokens are equally long; noise fills up the short ones
    even = float(np.log(np.maximum(live, TINY)).mean()) - log_of(float(live.mean())) if live.size else 0.0
    if has_input:
        # in honest frames evenness and cosine rise and fall together; noise raises the one and lowers the other
        blur = even - cosine
    return l1, l2, sfr, sw, align, rms, even, cosine, blur, gain, shift, drift, log_of(peak)


def loss_metrics(loss: torch.Tensor) -> tuple[float, ...]:
    """Values in the order of ``baseline.LOSS_METRICS``. ``loss`` [n]: finite, in nats, where there is a target."""
    loss = loss.double()
    mean, std = float(loss.mean()), float(loss.std(correction=0))
    return log_of(mean + SMALL_LOSS), log_of(std + SMALL_LOSS), float((loss <= 0).double().mean())
