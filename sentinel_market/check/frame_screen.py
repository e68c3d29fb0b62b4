"""The screen: one frame against one baseline. ``screen`` only reads; what an accept needs travels in ``Screening``."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import torch

from sentinel_market.check.baseline import FRAME_METRICS, LOSS_METRICS, SKETCH_METRICS, Baseline
from sentinel_market.check.fences import fences, rules
from sentinel_market.check.frame import FORWARD, Frame
from sentinel_market.check.kernels import Array, as_float32, blend, dot, moments
from sentinel_market.check.metrics import frame_metrics, log_of, loss_metrics, without_outliers
from sentinel_market.check.policy import PPM, Policy
from sentinel_market.check.structure import structural_problem
from sentinel_market.check.verdict import E6, Score, Verdict, VerdictKind
from sentinel_market.wire.tensors import all_finite

# A window can be tighter than the next honest frame: no spread is taken below these (natural logarithms, except
# sfr, cosine and zeros, which are shares).
FLOORS = {
    "l1": 0.02,
    "l2": 0.02,
    "sfr": 0.008,
    "sw": 0.05,
    "align": 0.04,
    "rms": 0.02,
    "even": 0.01,
    "cosine": 0.008,
    "blur": 0.025,
    "gain": 0.02,
    "change": 0.02,
    "drift": 0.1,
    "peak": 0.4,
    "mean": 0.04,
    "std": 0.04,
    "zeros": 0.005,
    "norm": 0.2,
}
# In warm-up the window is young and perhaps a third of it hostile: only these are judged, by these wide spreads.
EARLY = {"align": 0.15, "cosine": 0.06, "blur": 0.08, "gain": 0.15, "change": 0.2, "rms": 0.25, "even": 0.08}
EARLY |= {"peak": 0.5, "norm": 0.4}
# Where few positions have a target, one hard token makes most of a gradient, and its size differs a hundredfold.
MASKED = {"align": 0.12, "even": 0.2, "blur": 0.2, "l2": 0.4, "rms": 0.4, "gain": 0.4, "peak": 0.5}
MASKED_SHARE = 0.25  # of the positions without a target, from which on those floors hold
UPPER_ONLY = {"sfr", "zeros"}
# The mean of few sequences has heavier tails than its spread tells: one table among prose. Measured at one sequence
# (docs/verification.md): of what lay outside fences of the usual width, 9 in 10 lay within 1.74 times them.
MOVED = 3.0  # as many times as wide as in warm-up: what moved may go on moving while the window is of before
USUAL_SEQUENCES = 4
TAIL = 0.4

_RULES: dict[tuple[tuple[str, ...], bool], Array] = {
    (names, early): rules(names, EARLY if early else FLOORS, upper_only=UPPER_ONLY)
    for names in (FRAME_METRICS, LOSS_METRICS, SKETCH_METRICS)
    for early in (False, True)
}
_MASKED_FLOORS = np.array([MASKED.get(name, 0.0) for name in FRAME_METRICS])

IDENTITY = math.log(1e-3)  # |out - in| / |in| of a stage that did nothing
VANISHED = math.log(1e-4)  # |out| / |in| of a stage that returned next to nothing
OPPOSED = -0.2  # cos(out, in); in warm-up only: later the window knows what is usual here
NEGATIVE_LOSS = -1e-4  # nats; cross-entropy is not negative, its fp32 rounding may be


@dataclass(frozen=True, slots=True)
class Screening:
    """A verdict (ACCEPT, SUSPECT or INCONCLUSIVE) and what ``accept`` folds into the baseline later.

    ``values`` [M]: metric values. ``mean`` [T, D] and ``change`` [D]: this frame's contributions to the EMAs; None
    where the frame has none. ``microbatch``: set by ``Engine.screen``. ``broken``: wrong whatever the window says. A
    screening never changes and refers to no state, so other frames may be accepted first.
    """

    verdict: Verdict
    policy: Policy
    worker: int
    values: tuple[float, ...] = ()
    mean: Array | None = None
    change: Array | None = None
    crossed: tuple[int, ...] = ()
    in_warmup: bool = False
    microbatch: int = -1
    broken: bool = False


def screen(frame: Frame, baseline: Baseline, policy: Policy) -> Screening:
    """Judge ``frame``. Pure: the baseline is only read. Never raises for anything a worker can send."""
    in_warmup = baseline.is_young(policy.warmup_frames)

    def plain(verdict: Verdict) -> Screening:
        return Screening(verdict, policy, frame.worker, in_warmup=in_warmup)

    problem = structural_problem(frame)
    if problem is not None:
        return plain(problem)
    out = frame.output
    if frame.is_silent or out is None:
        return plain(Verdict(VerdictKind.ACCEPT, "no tensor is due here; the sketch is judged by recompute"))
    if not policy.screens:
        if all_finite(out):
            return plain(Verdict(VerdictKind.ACCEPT, "policy none: structure only"))
        return plain(Verdict(VerdictKind.SUSPECT, "nonfinite: NaN or Inf in the frame"))
    if frame.is_sketch:
        return _screen_sketch(out, frame, baseline, policy, in_warmup)
    if frame.is_loss:
        return _screen_loss(out, frame, baseline, policy, in_warmup)
    return _screen_tensor(out, frame, baseline, policy, in_warmup)


def _screen_tensor(out: torch.Tensor, frame: Frame, baseline: Baseline, policy: Policy, in_warmup: bool) -> Screening:
    x = as_float32(out)
    y = None if frame.input is None else as_float32(frame.input)
    ema = baseline.mean if baseline.mean is not None and baseline.mean.shape == x.shape[1:] else None
    change = baseline.change if baseline.change is not None and baseline.change.shape == x.shape[2:] else None
    found = moments(x, y, ema, baseline.directions(x.shape[2]))
    if not math.isfinite(found.out2):
        verdict = Verdict(VerdictKind.SUSPECT, "nonfinite: NaN or Inf in the frame")
        return Screening(verdict, policy, frame.worker, in_warmup=in_warmup)
    if not math.isfinite(found.in2):
        verdict = Verdict(VerdictKind.INCONCLUSIVE, "input: NaN or Inf in what the frame was made from")
        return Screening(verdict, policy, frame.worker, in_warmup=in_warmup)
    peak = float(found.lengths[0].max())
    if frame.direction == FORWARD and (usual := without_outliers(x, found.lengths[0])) is not x:
        y = None if y is None else without_outliers(y, found.lengths[1])
        found = moments(usual, y, ema, baseline.directions(x.shape[2]))
    values = frame_metrics(
        found,
        num_tokens=x.shape[0] * x.shape[1],
        width=x.shape[2],
        has_input=y is not None,
        has_ema=ema is not None,
        change=change,
        peak=peak,
    )
    absolute = _absolute(frame, values, in_warmup) or _turned(frame, values, baseline, policy)
    masked = False
    if y is not None and frame.direction != FORWARD and (idle := found.lengths[1] == 0).any():
        masked = bool(idle.mean() >= MASKED_SHARE)
        # No token attends to a later one, so the gradient after a sequence's last target is exactly zero.
        padding = np.logical_and.accumulate(idle[:, ::-1], axis=1)[:, ::-1]
        if not absolute and found.lengths[0][padding].any():
            absolute = "masked: a position after the last target has a gradient"
    change = None if y is None else found.change_mean
    return _judge(frame, baseline, policy, values, absolute, found.mean, change, in_warmup, masked)


def _absolute(frame: Frame, values: tuple[float, ...], in_warmup: bool) -> str:
    """What is wrong whatever the window says; "" if nothing. Values as in FRAME_METRICS."""
    rms, _, cosine, _, gain, shift = values[5:11]
    if rms <= math.log(1e-29):
        return "vanished: every element is zero"
    if math.isnan(cosine):
        return ""
    residual = frame.direction == 0 or frame.stage < frame.num_stages - 1
    if residual and shift < IDENTITY:
        return f"identity: |out - in| / |in| = {math.exp(shift):.3g}, below {math.exp(IDENTITY):.3g}"
    if residual and gain < VANISHED:
        return f"vanished: |out| / |in| = {math.exp(gain):.3g}, below {math.exp(VANISHED):.3g}"
    if in_warmup and cosine < OPPOSED:
        return f"opposed: mean cosine of output and input is {cosine:.4f} during warm-up, below {OPPOSED}"
    return ""


def _turned(frame: Frame, values: tuple[float, ...], baseline: Baseline, policy: Policy) -> str:
    """Why the last stage's gradient points the wrong way; "" if it does not. Through many layers it leans to its
    targets so slightly that its negative lies inside the fences, too. But it leans that way in every frame."""
    column = FRAME_METRICS.index("cosine")
    cosine, before = values[column], baseline.window[:, column]
    if frame.stage == frame.num_stages - 1 and cosine < 0 and len(before) >= policy.early_frames and before.min() > 0:
        return f"opposed: mean cosine to the targets' rows is {cosine:.4f}; the last {len(before)} were above 0"
    return ""


def _screen_loss(out: torch.Tensor, frame: Frame, baseline: Baseline, policy: Policy, in_warmup: bool) -> Screening:
    if not all_finite(out):
        verdict = Verdict(VerdictKind.SUSPECT, "nonfinite: NaN or Inf in the loss")
        return Screening(verdict, policy, frame.worker, in_warmup=in_warmup)
    out = out.detach()
    trains = torch.ones_like(out, dtype=torch.bool) if frame.input is None else frame.input
    values, smallest = loss_metrics(out[trains]), float(out.min())
    absolute = ""
    if smallest < NEGATIVE_LOSS:
        absolute = f"negative: a token's loss is {smallest:.4g} nats"
    elif out[~trains].any():
        absolute = "masked: a position without a target has a loss"
    elif not out.any():  # single tokens do reach a loss of exactly 0 in fp32
        absolute = "vanished: no token has a loss"
    return _judge(frame, baseline, policy, values, absolute, None, None, in_warmup)


def _screen_sketch(out: torch.Tensor, frame: Frame, baseline: Baseline, policy: Policy, in_warmup: bool) -> Screening:
    length = float(out.detach().double().norm())
    if not math.isfinite(length):
        verdict = Verdict(VerdictKind.SUSPECT, "nonfinite: NaN or Inf in the sketch")
        return Screening(verdict, policy, frame.worker, in_warmup=in_warmup)
    absolute = "" if length else "vanished: the sketch is zero"
    return _judge(frame, baseline, policy, (log_of(length),), absolute, None, None, in_warmup)


def _judge(
    frame: Frame,
    baseline: Baseline,
    policy: Policy,
    values: tuple[float, ...],
    absolute: str,
    mean: Array | None,
    change: Array | None,
    in_warmup: bool,
    masked: bool = False,
) -> Screening:
    sequences = 0 if frame.output is None else len(frame.output)
    scores, crossed = _fences(baseline, policy, values, sequences, in_warmup, masked)
    if absolute:
        verdict = Verdict(VerdictKind.SUSPECT, absolute, scores)
    elif crossed:
        verdict = Verdict(VerdictKind.SUSPECT, "; ".join(scores[i].text() for i in crossed), scores)
    else:
        reason = "warm-up: inside the wide fences" if in_warmup else "inside every fence"
        verdict = Verdict(VerdictKind.ACCEPT, reason, scores)
    return Screening(verdict, policy, frame.worker, values, mean, change, crossed, in_warmup, broken=bool(absolute))


def _fences(
    baseline: Baseline, policy: Policy, values: tuple[float, ...], sequences: int, in_warmup: bool, masked: bool
) -> tuple[tuple[Score, ...], tuple[int, ...]]:
    """Scores with their fences, and the columns that lie outside. ``sequences`` of the frame."""
    names, found = baseline.metrics, baseline.fitted()
    table = _RULES[names, in_warmup]
    if masked:
        table = np.vstack([np.maximum(table[0], _MASKED_FLOORS), table[1:]])  # NaN, not judged, stays NaN
    if in_warmup:
        early = policy.k_early * (MOVED if baseline.frames >= policy.warmup_frames else 1.0)
        return fences(names, values, found, table, k=early, least=policy.early_frames)
    widening = (USUAL_SEQUENCES / sequences) ** TAIL if 0 < sequences < USUAL_SEQUENCES else 1.0
    return fences(
        names,
        values,
        found,
        table,
        k=policy.k_init,
        moved=baseline.k_e6,
        widening=widening,
        least=policy.early_frames,
    )


def accept(baseline: Baseline, screening: Screening) -> None:
    """Fold a frame with a *final* ACCEPT in; in place. Deterministic: the order of accepts is the only freedom.

    A suspect that was cleared is accepted too; a flagged frame never reaches a baseline.
    """
    if not screening.values:
        return
    policy = screening.policy
    beta = policy.beta(baseline.direction)
    baseline.mean = _ema(baseline.mean, screening.mean, min(beta, baseline.frames / (baseline.frames + 1)))
    baseline.change = _ema(baseline.change, screening.change, min(beta, baseline.frames / (baseline.frames + 1)))
    baseline.append(screening.values, screening.worker, policy.window)


def _ema(old: Array | None, new: Array | None, beta: float) -> Array | None:
    if new is None or (old is not None and old.shape != new.shape):
        return old
    # at the very end of float32's range a mean may overflow: then this frame teaches nothing
    if old is None:
        return new if math.isfinite(float(new.sum(dtype=np.float64))) else None
    mixed = blend(old, new, beta)
    return old if mixed is None else mixed


def cleared_by_recompute(baseline: Baseline, screening: Screening) -> bool:
    """Note that a recompute cleared this suspect; returns whether a fence moved. Call before ``accept``.

    The only thing that moves k: 5 % wider if clearances come more often than the target,
    5 % narrower if the last one is four times as long ago, at most once in 100 frames a metric, inside
    [k_min, k_max]; a worker's clearances count once a window.
    """
    policy = screening.policy
    if not screening.crossed or screening.in_warmup:
        return False
    last = baseline.clearances.get(screening.worker)
    if last is not None and baseline.frames - last < policy.window:
        return False
    baseline.clearances[screening.worker] = baseline.frames
    period = PPM // max(policy.target_flags_ppm, 1)
    moved = False
    for index in screening.crossed:
        before = int(baseline.k_moved[index])
        gap = baseline.frames - before if before >= 0 else 100
        if gap < 100:
            continue
        factor = 0.95 if before >= 0 and gap > 4 * period else 1.05
        k = min(policy.k_max, max(policy.k_min, baseline.k(index, policy.k_init) * factor))
        baseline.k_e6[index] = round(k * E6)
        baseline.k_moved[index] = baseline.frames
        moved = True
    return moved


def warm() -> None:
    """Compile the fast path, or read it from where it was cached; call it in the parent process before forking."""
    policy, baseline, pair = Policy(), Baseline.new(1, 3, FORWARD, 0), torch.ones(1, 1, 1)
    frame = Frame(output=pair, input=pair, direction=FORWARD, stage=1, num_stages=3, step=0)
    for _ in range(2):  # the second has an average to be held against
        accept(baseline, screen(frame, baseline, policy))
    dot(pair[0, 0].numpy(), pair[0, 0].numpy())
