"""Along the data-parallel axis: one gradient out of the replicas' sums. Deterministic: replicas in slot order, fixed
chunks, one order of additions; part of the specified update, so that everybody who repeats it gets the same bits.

====================  ================================================================================================
rule                  with x_i the mean gradient of replica i (its sum / its count), n replicas, f hostile
====================  ================================================================================================
``mean``              sum of sums / sum of counts
``trimmed-mean``      per coordinate: without the f largest and the f smallest, the mean
``centred-clipping``  from the coordinate-wise median v, three times: v += mean_i((x_i - v) min(1, t / |x_i - v|)),
                      t the median of the |x_i - v|; needs no f
``multi-krum``        score of x_i: sum of its squared distances to its n - f - 1 nearest; the mean of the n - f
                      replicas of lowest score
====================  ================================================================================================

f is (n - 1) // 2, the most that any rule can bear. With fewer than three replicas that is 0: nobody is in the majority,
and every robust rule is the plain mean of the replicas' means.

Machines compare updates by hash. So only operations that IEEE 754 rounds in one way are used, one at a time. The sums
and square roots of torch depend on the processor and the threads. Python's ``sum`` of floats depends on its version.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch

from sentinel_market.errors import ConfigError
from sentinel_market.wire.tensors import all_finite

RULES = ("mean", "trimmed-mean", "centred-clipping", "multi-krum")
CLIPPING_ROUNDS = 3
_CHUNK = 1 << 20


def aggregate(rule: str, sums: Sequence[torch.Tensor], counts: Sequence[int]) -> torch.Tensor:
    """The stage's gradient of a step, float32 [N].

    ``sums``: each replica's sum of microbatch gradients, flat float32 [N], *in slot order*. ``counts``: microbatches in
    each sum, duplicates counted. Non-finite or differing shapes are a ValueError: they must not get this far.
    """
    if rule not in RULES:
        raise ConfigError(f"aggregation rule {rule!r} is unknown; use one of {', '.join(RULES)}")
    if not sums or len(sums) != len(counts):
        raise ValueError(f"{len(sums)} sums and {len(counts)} counts: one count a sum, at least one sum")
    total = sum(counts)
    if min(counts) < 0 or total <= 0:
        raise ValueError(f"counts {list(counts)} hold no microbatch")
    for one in sums:
        if one.dtype != torch.float32 or one.dim() != 1 or one.shape != sums[0].shape:
            raise ValueError(f"a sum is {one.dtype} {list(one.shape)}, not float32 {list(sums[0].shape)}")
        if not all_finite(one):
            raise ValueError("a sum holds NaN or Inf")
    if rule == "mean":
        out = sums[0].clone()
        for one in sums[1:]:
            out += one
        return _divide_(out, total)
    means = [_divide_(one.clone(), count) for one, count in zip(sums, counts, strict=True) if count > 0]
    f = (len(means) - 1) // 2
    if f == 0:
        return _mean(means)
    if rule == "trimmed-mean":
        return _trimmed(means, f)
    if rule == "multi-krum":
        return _mean([means[i] for i in multi_krum_choice(means, f)])
    return _clipped(means)


def _divide_(tensor: torch.Tensor, count: int) -> torch.Tensor:
    """In place. With numpy, because torch is free to multiply by the reciprocal, which rounds twice."""
    values = tensor.numpy()
    np.divide(values, values.dtype.type(count), out=values)
    return tensor


def _mean(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Accumulated in float64, so that two of the largest float32 do not overflow."""
    total = tensors[0].double()
    for one in tensors[1:]:
        total = total + one
    return _divide_(total, len(tensors)).float()


def _trimmed(means: Sequence[torch.Tensor], f: int) -> torch.Tensor:
    out = torch.empty_like(means[0])
    for begin in range(0, out.numel(), _CHUNK):
        part = slice(begin, begin + _CHUNK)
        # A sort may put -0.0 and 0.0 in any order. Adding 0.0 turns both into 0.0.
        ordered = torch.stack([one[part] for one in means]).add_(0.0).sort(dim=0).values
        out[part] = _mean(list(ordered[f : len(means) - f]))
    return out


def _squared_distance(a: torch.Tensor, b: torch.Tensor) -> float:
    total = 0.0
    for begin in range(0, a.numel(), _CHUNK):
        part = slice(begin, begin + _CHUNK)
        apart = a[part].double() - b[part].double()
        total += _sum_(apart.mul_(apart))
    return total


def _sum_(values: torch.Tensor) -> float:
    """Adds the last half onto the first, in place, until one number is left."""
    size = len(values)
    while half := size // 2:
        values[:half].add_(values[size - half : size])
        size -= half
    return float(values[0])


def multi_krum_choice(means: Sequence[torch.Tensor], f: int) -> list[int]:
    """Indices, ascending, of the n - f replicas of lowest score; ties go to the lower slot."""
    num = len(means)
    apart = [[0.0] * num for _ in range(num)]
    for i in range(num):
        for j in range(i + 1, num):
            apart[i][j] = apart[j][i] = _squared_distance(means[i], means[j])
    scores = [math.fsum(sorted(row[:i] + row[i + 1 :])[: num - f - 1]) for i, row in enumerate(apart)]
    return sorted(sorted(range(num), key=lambda i: (scores[i], i))[: num - f])


def clip_round(centre: torch.Tensor, means: Sequence[torch.Tensor], radius: float) -> torch.Tensor:
    """One round of centred clipping with a given radius; differences and their sum in float64."""
    total = torch.zeros_like(centre, dtype=torch.float64)
    for one in means:
        apart = one.double() - centre.double()
        length = math.sqrt(_squared_distance(one, centre))
        total += apart * (min(1.0, radius / length) if length > 0.0 else 1.0)
    return (centre.double() + _divide_(total, len(means))).float()


def _clipped(means: Sequence[torch.Tensor]) -> torch.Tensor:
    centre = _median(means)
    for _ in range(CLIPPING_ROUNDS):
        lengths = sorted(math.sqrt(_squared_distance(one, centre)) for one in means)
        centre = clip_round(centre, means, lengths[(len(lengths) - 1) // 2])
    return centre


def _median(means: Sequence[torch.Tensor]) -> torch.Tensor:
    """Coordinate-wise; of an even number the mean of the middle two."""
    return _trimmed(means, (len(means) - 1) // 2)
