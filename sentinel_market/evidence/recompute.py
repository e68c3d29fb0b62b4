"""What an honest replica would have returned, and whether a claim agrees with it. One recompute for all who ask:
the driver that confirms, the seat that co-signs, and whoever replays a bundle."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import torch

from sentinel_market.check.frame import BACKWARD, FORWARD
from sentinel_market.check.tolerance import Comparison, Tolerance, compare, compare_sketch
from sentinel_market.check.verdict import E6, Verdict, VerdictKind
from sentinel_market.models.packing import without_marks
from sentinel_market.models.sketch import Sketch
from sentinel_market.models.stage import Stage


@dataclass(frozen=True, slots=True)
class FrameContent:
    """One frame's content: ``output`` is an activation, a per-token loss or an outgoing gradient (None for a stage-0
    backward); ``sketch`` [64] of a backward frame."""

    output: torch.Tensor | None
    sketch: torch.Tensor | None

    @property
    def is_finite(self) -> bool:
        """Whether it holds neither NaN nor Inf."""
        return all(one is None or bool(torch.isfinite(one).all()) for one in (self.output, self.sketch))


@dataclass(frozen=True, slots=True)
class Recomputed:
    """A pass through a stage: activation [B, T, D] or per-token loss [B, T]; with a backward also the outgoing gradient
    [B, T, D] (None at stage 0) and the sketch [64] of the parameter gradient."""

    output: torch.Tensor
    gradient: torch.Tensor | None = None
    sketch: torch.Tensor | None = None

    def frame(self, direction: int) -> FrameContent:
        """The part that a frame of ``direction`` holds."""
        return FrameContent(self.output, None) if direction == FORWARD else FrameContent(self.gradient, self.sketch)

    def at_edge(self) -> bool:
        """Whether nobody can be held against it: it is not finite itself."""
        return not all(self.frame(way).is_finite for way in (FORWARD, BACKWARD))


def recompute(
    module: Stage,
    *,
    job_id: int,
    step: int,
    input: torch.Tensor,
    incoming: torch.Tensor | None = None,
    backward: bool,
    precise: bool = False,
) -> Recomputed:
    """What an honest replica returns, in fp32, from the weights that ``module`` holds.

    ``input`` [B, T] tokens at stage 0, else [B, T, D]; ``incoming``: gradient [B, T, D], at the last stage the targets
    [B, T] (needed for its forward too). Leaves the module's gradient zero. ValueError where something is missing.
    ``precise``: everything in fp64, of which fp32 is an approximation.
    """
    if module.is_last and incoming is None:
        raise ValueError("the last stage needs the targets")
    if not backward:
        flat = module.flat.double() if precise else module.flat
        x = _as(flat, input)
        with torch.no_grad(), module.using(flat):
            return Recomputed(module.token_loss(x, _given(incoming)) if module.is_last else module(x))
    output, x, gradient = _backward(module, input, _given(incoming), precise)
    sketch = Sketch(job_id, step).sketch(gradient)
    module.zero_grad_flat()
    return Recomputed(output.detach(), None if x.grad is None else without_marks(x.grad, module.config.dim), sketch)


def _as(flat: torch.Tensor, given: torch.Tensor) -> torch.Tensor:
    """Activations and gradients in the precision of the weights; token ids as they are."""
    return given.to(flat.dtype) if given.is_floating_point() else given


def _backward(
    module: Stage, input: torch.Tensor, given: torch.Tensor, precise: bool
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Forward and backward from a zeroed gradient: output, the leaf it was made from, the parameter gradient [N]."""
    if precise:
        flat = module.flat.double().requires_grad_(True)
        with module.using(flat):
            output, x = _pass(module, _as(flat, input), _as(flat, given))
        assert flat.grad is not None
        return output, x, flat.grad
    module.zero_grad_flat()
    return *_pass(module, input, given), module.flat_grad


def _pass(module: Stage, input: torch.Tensor, given: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    x = input if module.is_first else input.detach().clone().requires_grad_(True)
    with module.saving_memory(x.shape[:2].numel()):
        output = module.token_loss(x, given) if module.is_last else module(x)
    if module.is_last:
        torch.autograd.backward(output.mean())
    else:
        torch.autograd.backward(output, given)
    return output, x


def against_sequence(
    output: torch.Tensor | None, gradient: torch.Tensor | None, reference: Recomputed, index: int, tolerance: Tolerance
) -> Comparison:
    """Hold sequence ``index`` of what was returned for a whole batch (output [B, T, ...], gradient [B, T, D], at least
    one of them) against the recompute of that sequence alone, a batch of one at the first or the last stage. The first
    comparison that fails, else the last."""
    found = []
    if output is not None:
        found.append(_compare_part(output, index, reference.output, tolerance))
    if gradient is not None and reference.gradient is not None:
        # The last stage's is of the mean loss: over the whole batch there, over one sequence here.
        found.append(_compare_part(gradient, index, reference.gradient / len(gradient), tolerance))
    return next((one for one in found if not one.agrees), found[-1])


def _compare_part(batch: torch.Tensor, index: int, reference: torch.Tensor, tolerance: Tolerance) -> Comparison:
    """``compare`` for one sequence, by the size of the whole batch where that is larger: of a sequence that the model
    knows by heart little but rounding is left."""
    usual, here = (float(one.square().mean().sqrt()) for one in (batch, reference))
    scale = usual / here if 0.0 < here < usual < math.inf else 1.0
    limits = replace(
        tolerance,
        relative_e6=min(E6, math.ceil(tolerance.relative_e6 * scale)),
        element_e6=min(E6, math.ceil(tolerance.element_e6 * scale)),
    )
    return compare(batch[index : index + 1], reference, limits)


def warm() -> None:
    """One backward. With the first that is given a gradient torch imports a library, which takes up to a second: better
    while nobody waits for a verdict."""
    one = torch.ones(1, requires_grad=True)
    torch.autograd.backward(one * one, torch.ones(1))


def parameter_gradient(
    module: Stage, *, input: torch.Tensor, incoming: torch.Tensor, precise: bool = False
) -> torch.Tensor:
    """[N]: what a microbatch adds to a stage gradient. In fp32 a view of the module's buffer, good until the next pass;
    ``precise`` as in ``recompute``."""
    return _backward(module, input, incoming, precise)[2].cpu()


def recompute_frame(
    module: Stage,
    *,
    job_id: int,
    step: int,
    direction: int,
    input: torch.Tensor,
    incoming: torch.Tensor | None = None,
    precise: bool = False,
) -> FrameContent:
    """``recompute`` for one frame: what its output and sketch should have been."""
    backward = direction == BACKWARD
    return recompute(
        module, job_id=job_id, step=step, input=input, incoming=incoming, backward=backward, precise=precise
    ).frame(direction)


def _given(incoming: torch.Tensor | None) -> torch.Tensor:
    if incoming is None:
        raise ValueError("a backward frame needs its incoming gradient (last stage: the targets)")
    return incoming


def judge(
    claimed: FrameContent, reference: FrameContent, tolerance: Tolerance, precise: FrameContent | None = None
) -> tuple[Verdict, tuple[Comparison, ...]]:
    """Hold what was signed against a recompute: ACCEPT, VIOLATION, or INCONCLUSIVE where that is not finite.

    ``precise``: the same in fp64, for the second look, without which nobody is convicted. Then ``reference`` shows what
    rounding does to this frame: whoever made its inputs can have chosen such that two honest machines differ by more
    than the tolerance.
    """
    if not reference.is_finite:
        return Verdict(VerdictKind.INCONCLUSIVE, "numeric edge: the recompute itself holds NaN or Inf"), ()
    truth, rounded = (reference, FrameContent(None, None)) if precise is None else (precise, reference)
    comparisons = []
    if truth.output is not None:
        theirs = torch.empty(0) if claimed.output is None else claimed.output
        comparisons.append(compare(theirs, truth.output, tolerance, rounded.output))
    if truth.sketch is not None:
        theirs = torch.empty(0) if claimed.sketch is None else claimed.sketch
        comparisons.append(compare_sketch(theirs, truth.sketch, tolerance, rounded.sketch))
    bad = [c for c in comparisons if not c.agrees]
    if bad:
        reason = "the recompute disagrees: " + "; ".join(c.text() for c in bad)
        return Verdict(VerdictKind.VIOLATION, reason), tuple(comparisons)
    reason = "the recompute agrees: " + "; ".join(c.text() for c in comparisons)
    return Verdict(VerdictKind.ACCEPT, reason), tuple(comparisons)
