"""One pass over a frame, its counterpart and the EMA: every moment that a metric needs.

Two backends with equal results (to float32 rounding): numba where it imports, plain torch otherwise; chosen once at
import. Inputs are float32; what float32 can not add up is added up in float64, so finite elements can not overflow a
sum of squares: a sum that is not finite means an element that is not.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
import torch

from sentinel_market.check.compiled import COMPILED, compiled, compiled_to_the_bit
from sentinel_market.check.sorting import LANES, sort_columns

if COMPILED:
    from sentinel_market.check.lanes import add_rows

Array = np.ndarray[Any, Any]

NUM_ROWS = 64  # sampled rows for the sliced Wasserstein distance; on all rows it costs 10-18x
NUM_DIRECTIONS = 8


@dataclass(slots=True)
class Moments:
    """Sums over one frame x [B, T, D] with counterpart y [B, T, D] and EMA m [T, D] (0 where absent). Never changed;
    not frozen, because that costs every frame a call for each field."""

    out2: float  # sum of x^2
    l1: float  # sum of |x - m|
    l2: float  # sum of (x - m)^2
    ema2: float  # sum of m^2, B times
    flips: float  # elements whose sign differs from m's
    in2: float  # sum of y^2
    change2: float  # sum of (x - y)^2
    cosines: float  # sum over tokens of cos(x_token, y_token); 0 for a token of no length
    align: float  # cosine of the batch mean and the EMA, both [T, D] as one long vector
    sliced: float  # sliced Wasserstein distance of sampled rows to the EMA's rows
    mean: Array  # batch mean [T, D], float32
    change_mean: Array  # mean of x - y over batch and tokens [D], float32
    lengths: Array  # |x_token| and |y_token| [2, B, T], float64


@lru_cache(maxsize=64)
def sampled_rows(num_tokens: int, num_sequences: int) -> Array:
    """At most 64 (sequence, token) pairs [n, 2], spread evenly over tokens and round over sequences."""
    count = min(NUM_ROWS, num_tokens * num_sequences)
    index = np.arange(count, dtype=np.int64)
    tokens = (index * num_tokens) // count if num_tokens >= count else index % num_tokens
    sequences = index % num_sequences if num_tokens >= count else (index // num_tokens) % num_sequences
    rows = np.stack((sequences, tokens), axis=1)
    rows.setflags(write=False)
    return rows


_LARGEST = float(np.finfo(np.float32).max)
# A token's squares are added up in float32 while the sums lie in between: there none overflows, and what vanishes is
# nothing beside the rest. Outside, and where an element is not finite, all is done again in float64.
_LOW, _HIGH = 1e-24, 1e30
_SPAN = 1024  # elements whose squares are added up in float32; on from there in float64


def narrow(array: Array) -> Array:
    """To float32, cut to its range: x - y can leave it although x and y do not."""
    return np.clip(array, -_LARGEST, _LARGEST).astype(np.float32)


def _sliced_torch(x: torch.Tensor, ema: torch.Tensor, directions: torch.Tensor) -> float:
    rows = torch.from_numpy(sampled_rows(x.shape[1], x.shape[0]).copy())
    ours = (x[rows[:, 0], rows[:, 1]].double() @ directions.double().T).sort(dim=0).values
    theirs = (ema[rows[:, 1]].double() @ directions.double().T).sort(dim=0).values
    return float((ours - theirs).abs().mean())


def moments_torch(x: Array, y: Array | None, ema: Array | None, directions: Array) -> Moments:
    """The fallback and the reference that numba is tested against."""
    out = torch.from_numpy(x).double()
    counterpart = None if y is None else torch.from_numpy(y).double()
    mean = out.mean(dim=0)
    l1 = l2 = ema2 = flips = sliced = align = in2 = change2 = cosines = 0.0
    change_mean = torch.zeros(out.shape[2], dtype=torch.float64)
    if ema is not None:
        m = torch.from_numpy(ema).double()
        apart = out - m
        l1, l2 = float(apart.abs().sum()), float(apart.square().sum())
        ema2, flips = float(m.square().sum()) * out.shape[0], float(((out < 0) != (m < 0)).sum())
        length = float(mean.norm() * m.norm())
        align = float((mean * m).sum()) / length if length > 0 else 0.0
        sliced = _sliced_torch(torch.from_numpy(x), torch.from_numpy(ema), torch.from_numpy(directions))
    token2 = out.square().sum(dim=2)
    other2 = torch.zeros_like(token2) if counterpart is None else counterpart.square().sum(dim=2)
    if counterpart is not None:
        change = out - counterpart
        in2, change2 = float(counterpart.square().sum()), float(change.square().sum())
        change_mean = change.mean(dim=(0, 1))
        below = (token2 * other2).sqrt()
        cosine = (out * counterpart).sum(dim=2) / below
        cosines = float(torch.where(below > 0, cosine, torch.zeros_like(cosine)).sum())
    return Moments(
        out2=float(token2.sum()),
        l1=l1,
        l2=l2,
        ema2=ema2,
        flips=flips,
        in2=in2,
        change2=change2,
        cosines=cosines,
        align=align,
        sliced=sliced,
        mean=narrow(mean.numpy()),
        change_mean=narrow(change_mean.numpy()),
        lengths=torch.stack([token2, other2]).sqrt().numpy(),
    )


@compiled
def _row(x: Array, y: Array, m: Array, b: int, t: int, found: Array, row: int) -> None:
    """In float64: the sums over token ``t`` of sequence ``b``, where ``_add_up`` puts those of its ``row``. Those for
    all rows are added to."""
    out2 = in2 = dot = change2 = l1 = l2 = flips = 0.0
    for d in range(x.shape[2]):
        value, other, usual = np.float64(x[b, t, d]), np.float64(y[b, t, d]), np.float64(m[t, d])
        change, apart = value - other, value - usual
        out2 += value * value
        in2 += other * other
        dot += value * other
        change2 += change * change
        l1 += abs(apart)
        l2 += apart * apart
        flips += 1.0 if (value < 0) != (usual < 0) else 0.0
    found[3 * row], found[3 * row + 1], found[3 * row + 2] = out2, in2, dot
    found[12] += change2
    found[13] += l1
    found[14] += l2
    found[15] += flips


@compiled
def _angle(a: Array, b: Array, t: int) -> tuple[float, float, float]:
    """Sums of a^2, b^2 and a b over token ``t`` of two averages [T, D]."""
    a2 = b2 = dot = 0.0
    for d in range(a.shape[1]):
        one, other = np.float64(a[t, d]), np.float64(b[t, d])
        a2 += one * one
        b2 += other * other
        dot += one * other
    return a2, b2, dot


@compiled
def _add_up(parts: Array, rows: int, found: Array) -> bool:
    """Add ``parts`` [3 rows + 4, 16] of ``add_rows`` to ``found`` [16], in the order of ``_row``. Returns whether
    float32 could hold all of them."""
    good = True
    for index in range(3 * rows + 4):
        total = 0.0
        for lane in range(LANES):
            total += np.float64(parts[index, lane])
        place = index if index < 3 * rows else index - 3 * rows + 12
        found[place] += total
        good &= found[place] < _HIGH and (index >= 3 * rows or index % 3 == 2 or found[place] > _LOW)
    return good


@compiled
def _pass(
    x: Array, y: Array, has_in: bool, m: Array, has_ema: bool, mean: Array, change_mean: Array, lengths: Array
) -> tuple[tuple[float, float, float, float, float, float, float, float, float], float]:
    """x, y [B, T, D], m, mean [T, D], change_mean [D] float32. Returns the sums of ``Moments``, and that of the mean
    changes, which is not finite where one of them left float32's range on the way.

    Where y or m is absent, any array of its shape stands in, and its sums are dropped at the end.
    """
    batch, tokens, width = x.shape
    out2 = l1 = l2 = ema2 = flips = in2 = change2 = cosines = 0.0
    mean2 = mean_dot = 0.0
    share = np.float32(1.0 / batch)
    change, change_sum = np.zeros(width, dtype=np.float32), np.zeros(width)
    parts, found = np.empty((16, LANES), dtype=np.float32), np.empty(16)
    added = 0
    for t in range(tokens):
        for d in range(width):
            mean[t, d] = np.float32(0.0)
        b = 0
        while b < batch:
            rows = 4 if b + 4 <= batch else 1
            for index in range(16):
                found[index] = 0.0
            good = True
            for begin in range(0, width, _SPAN):
                end = min(begin + _SPAN, width)
                if rows == 4:
                    add_rows(x, y, m, b, t, begin, end, 4, share, mean, change, parts)
                else:
                    add_rows(x, y, m, b, t, begin, end, 1, share, mean, change, parts)
                good = _add_up(parts, rows, found)
            if not good:
                for index in range(12, 16):
                    found[index] = 0.0
                for row in range(rows):
                    _row(x, y, m, b + row, t, found, row)
            change2 += found[12]
            l1 += found[13]
            l2 += found[14]
            flips += found[15]
            for row in range(rows):
                token2, other2 = found[3 * row], found[3 * row + 1]
                out2 += token2
                in2 += other2
                lengths[0, b + row, t] = math.sqrt(token2)
                lengths[1, b + row, t] = math.sqrt(other2) if has_in else 0.0
                below = math.sqrt(token2 * other2)
                if below > 0.0:
                    cosines += found[3 * row + 2] / below
            b += rows
            added += rows
            if added >= 16:  # few enough for float32: 16 roundings of 6e-8
                added = 0
                for d in range(width):
                    change_sum[d] += change[d]
                for d in range(width):
                    change[d] = np.float32(0.0)
        if has_ema:
            row_mean2, row_m2, row_dot = _angle(mean, m, t)
            mean2 += row_mean2
            ema2 += row_m2 * batch
            mean_dot += row_dot
    length = math.sqrt(mean2 * ema2 / batch)
    align = mean_dot / length if length > 0.0 else 0.0
    if not has_in:
        in2 = change2 = cosines = 0.0
    if not has_ema:
        l1 = l2 = flips = 0.0
    total = 0.0
    for d in range(width):
        change_sum[d] = (change_sum[d] + change[d]) / (batch * tokens)
        total += change_sum[d]
        change_mean[d] = np.float32(min(max(change_sum[d], -_LARGEST), _LARGEST))
    return (out2, l1, l2, ema2, flips, in2, change2, cosines, align), total


@compiled
def _project(a: Array, b: Array, directions: Array, found: Array, number: Any) -> None:
    """Products of two rows [D] with the eight rows of ``directions`` [8, D], each of which is loaded once for both, in
    the precision ``number``."""
    d0, d1, d2, d3 = directions[0], directions[1], directions[2], directions[3]
    d4, d5, d6, d7 = directions[4], directions[5], directions[6], directions[7]
    a0 = a1 = a2 = a3 = a4 = a5 = a6 = a7 = number(0)
    b0 = b1 = b2 = b3 = b4 = b5 = b6 = b7 = number(0)
    for d in range(a.shape[0]):
        one, other = number(a[d]), number(b[d])
        a0 += one * number(d0[d])
        a1 += one * number(d1[d])
        a2 += one * number(d2[d])
        a3 += one * number(d3[d])
        a4 += one * number(d4[d])
        a5 += one * number(d5[d])
        a6 += one * number(d6[d])
        a7 += one * number(d7[d])
        b0 += other * number(d0[d])
        b1 += other * number(d1[d])
        b2 += other * number(d2[d])
        b3 += other * number(d3[d])
        b4 += other * number(d4[d])
        b5 += other * number(d5[d])
        b6 += other * number(d6[d])
        b7 += other * number(d7[d])
    found[0], found[1], found[2], found[3] = a0, a1, a2, a3
    found[4], found[5], found[6], found[7] = a4, a5, a6, a7
    found[8], found[9], found[10], found[11] = b0, b1, b2, b3
    found[12], found[13], found[14], found[15] = b4, b5, b6, b7


@compiled
def _distance(x: Array, m: Array, rows: Array, directions: Array, number: Any) -> float:
    """Mean over directions [8, D] of the distance between sorted projections, made in the precision ``number``."""
    count = rows.shape[0]
    table = np.empty((count, 2 * NUM_DIRECTIONS))
    for i in range(count):
        _project(x[rows[i, 0], rows[i, 1]], m[rows[i, 1]], directions, table[i], number)
    sort_columns(table)
    total = 0.0
    for i in range(count):
        for p in range(NUM_DIRECTIONS):
            total += abs(table[i, p] - table[i, p + NUM_DIRECTIONS])
    distance: float = total / (count * NUM_DIRECTIONS)
    return distance


@compiled
def _sliced(x: Array, m: Array, rows: Array, directions: Array) -> float:
    """The same in float32 where its range allows."""
    distance = _distance(x, m, rows, directions, np.float32)
    if 1e-20 < distance < _HIGH:
        return distance
    return _distance(x, m, rows, directions, np.float64)


@compiled_to_the_bit
def _blend(old: Array, new: Array, beta: float, mixed: Array) -> float:
    """mixed = beta old + (1 - beta) new, all [n] float32; returns 0 if and only if every element is finite."""
    keep, take, none = np.float32(beta), np.float32(1.0 - beta), np.float32(0.0)
    broken = none
    for i in range(old.shape[0]):
        value = keep * old[i] + take * new[i]
        mixed[i] = value
        broken += value * none  # NaN where the value is NaN or infinite
    return float(broken)


@compiled
def _dot(a: Array, b: Array) -> float:
    total = 0.0
    for i in range(a.shape[0]):
        total += np.float64(a[i]) * np.float64(b[i])
    return total


def moments_numba(x: Array, y: Array | None, ema: Array | None, directions: Array) -> Moments:
    """The fast path."""
    x = np.ascontiguousarray(x)
    there = x if y is None else np.ascontiguousarray(y)
    usual = x[0] if ema is None else np.ascontiguousarray(ema)
    mean = np.empty(x.shape[1:], dtype=np.float32)
    change_mean = np.empty(x.shape[2], dtype=np.float32)
    lengths = np.empty((2, *x.shape[:2]))
    sums, total = _pass(x, there, y is not None, usual, ema is not None, mean, change_mean, lengths)
    sliced = 0.0
    if ema is not None:
        sliced = _sliced(x, usual, sampled_rows(x.shape[1], x.shape[0]), directions)
    if not math.isfinite(total) and math.isfinite(sums[0]) and math.isfinite(sums[5]):  # rare, so slowly
        change_mean = narrow((x.astype(np.float64) - there).mean(axis=(0, 1)))
    return Moments(*sums, sliced, mean, change_mean, lengths)


@compiled
def _distance2(a: Array, b: Array) -> tuple[float, float]:
    apart2 = b2 = 0.0
    for i in range(a.shape[0]):
        apart, usual = np.float64(a[i]) - np.float64(b[i]), np.float64(b[i])
        apart2 += apart * apart
        b2 += usual * usual
    return apart2, b2


def distance2(a: Array, b: Array) -> tuple[float, float]:
    """Sums of (a - b)^2 and b^2 of two float32 arrays [n]."""
    if COMPILED:
        return _distance2(a, b)
    usual = b.astype(np.float64)
    apart = a - usual
    return float(apart.dot(apart)), float(usual.dot(usual))


moments = moments_numba if COMPILED else moments_torch


def blend(old: Array, new: Array, beta: float) -> Array | None:
    """beta old + (1 - beta) new of two float32 arrays of one shape; None where the result is not finite."""
    if not COMPILED:
        with np.errstate(over="ignore", invalid="ignore"):
            mixed = np.float32(beta) * old + np.float32(1.0 - beta) * new
        return mixed if np.isfinite(mixed).all() else None
    mixed = np.empty_like(old)
    broken = _blend(old.reshape(-1), new.reshape(-1), beta, mixed.reshape(-1))
    return mixed if broken == 0.0 else None


def dot(a: Array, b: Array) -> float:
    """Inner product of two float32 arrays [n], summed in float64; not finite where an element is not."""
    if COMPILED:
        return float(_dot(a, b))
    with np.errstate(over="ignore", invalid="ignore"):
        return float(a.astype(np.float64).dot(b.astype(np.float64)))


def as_float32(tensor: torch.Tensor) -> Array:
    """A contiguous float32 array of a CPU tensor, without a copy where it already is one."""
    if tensor.dtype is not torch.float32 or not tensor.is_contiguous() or not tensor.is_cpu:
        tensor = tensor.to(device="cpu", dtype=torch.float32).contiguous()
    flat: Array = (tensor.detach() if tensor.requires_grad else tensor).numpy()
    return flat
