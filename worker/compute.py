"""The stage itself: forward and backward keyed by dispatch, one gradient accumulator a step.

A worker runs one task at a time. Stateless between steps: loading weights clears the stash and the accumulator. What
was summed is kept as inputs, so that a sum without some of it can be made: a frame that was lost on its way, or that
nobody could judge, is no reason to lose a whole step.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

import torch

from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.errors import ProtocolError
from sentinel_market.models.packing import without_marks
from sentinel_market.models.sketch import Sketch
from sentinel_market.models.stage import Stage

Key = tuple[str, int]
"""(verifier account, dispatch)."""


@dataclass(frozen=True)
class Summed:
    """One microbatch in the accumulator. ``input``: tokens [B, T] or activation [B, T, D]; ``given``: the incoming
    gradient [B, T, D], None until it comes, or at the last stage the targets [B, T]."""

    microbatch: int
    input: torch.Tensor
    given: torch.Tensor | None


@dataclass
class BackwardResult:
    """``gradient`` is None at stage 0; ``sketch`` [64] fp32 is this microbatch's share of the accumulator's."""

    gradient: torch.Tensor | None
    sketch: torch.Tensor
    summed: Summed


class StageRunner:
    """Computes for one slot."""

    def __init__(self, config: ModelSection, stage: int, num_stages: int, job_id: int) -> None:
        self.stage, self.num_stages, self.job_id = stage, num_stages, job_id
        self.module = Stage(config, stage, num_stages)
        self.step = -1
        self.weights_hash = b""
        self.summed: dict[bytes, Summed] = {}
        """Digests of the backward commitments in the accumulator, to what was summed."""
        self._sum = torch.zeros_like(self.module.flat_grad)
        self._kept: dict[Key, tuple[Summed, torch.Tensor]] = {}
        """Forwards that wait for their backward, each with its output."""
        self._sketch: Sketch | None = None

    @property
    def is_first(self) -> bool:
        return self.stage == 0

    @property
    def is_last(self) -> bool:
        return self.stage == self.num_stages - 1

    def load(self, step: int, flat: torch.Tensor, weights_hash: bytes) -> None:
        """Begin ``step`` from these canonical weights [N]; everything of the step before is dropped."""
        self.module.load_flat(flat)
        self.drop_sum()
        self.step, self.weights_hash = step, weights_hash
        self._sketch = Sketch(self.job_id, step)

    def drop_sum(self) -> None:
        """Forget what was done in this step; the weights stay."""
        self._sum.zero_()
        self._kept.clear()
        self.summed.clear()

    def forward(self, key: Key, microbatch: int, x: torch.Tensor) -> torch.Tensor:
        """Tokens [B, T] at stage 0, else an activation [B, T, D]; returns [B, T, D]."""
        one = self._begun(microbatch, x)
        output = self._output(one)
        self._kept[key] = one, output
        return output.detach()

    def backward(self, key: Key, gradient: torch.Tensor) -> BackwardResult:
        """Incoming gradient [B, T, D] of a forward that this worker did for the same verifier."""
        if key not in self._kept:
            raise ProtocolError("dispatch", f"no forward {key[1]} of this verifier is waiting for its backward")
        one, output = self._kept.pop(key)
        if gradient.shape != output.shape:
            raise ProtocolError("shape", f"gradient {list(gradient.shape)}, output {list(output.shape)}")
        return self._accumulate(replace(one, given=gradient), output)

    def loss(self, microbatch: int, x: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, BackwardResult]:
        """Last stage: per-token loss [B, T], and the backward of its mean, in one task."""
        one = self._begun(microbatch, x, targets)
        losses = self._output(one)
        return losses.detach(), self._accumulate(one, losses)

    def _begun(self, microbatch: int, x: torch.Tensor, given: torch.Tensor | None = None) -> Summed:
        return Summed(microbatch, x if self.is_first else x.requires_grad_(True), given)

    def _output(self, one: Summed) -> torch.Tensor:
        """Of the stage [B, T, D], or at the last stage the loss [B, T]; with what a backward needs."""
        if one.given is not None and self.is_last:
            return self.module.token_loss(one.input, one.given)
        output: torch.Tensor = self.module(one.input)
        return output

    def _accumulate(self, one: Summed, output: torch.Tensor) -> BackwardResult:
        assert self._sketch is not None, "weights are loaded before any task is admitted"
        found = self._gradient(one, output)
        self._sum += found
        outgoing = None if one.input.grad is None else without_marks(one.input.grad, self.module.config.dim)
        return BackwardResult(outgoing, self._sketch.sketch(found), replace(one, input=one.input.detach()))

    def _gradient(self, one: Summed, output: torch.Tensor) -> torch.Tensor:
        """One microbatch's parameter gradient [N]: a view, good until the next."""
        # From zero each time, then added: what one driver makes of the sum (NaN, 1e30) must not reach the sketch of
        # another driver's microbatch, because a recompute convicts by it.
        self.module.zero_grad_flat()
        if self.is_last:
            torch.autograd.backward(output.mean())
        else:
            torch.autograd.backward(output, one.given)
        return self.module.flat_grad

    def gradient(self) -> torch.Tensor:
        """A copy of the accumulator [N], as it is handed in."""
        return self._sum.clone()

    def gradient_of(self, digests: Iterable[bytes]) -> torch.Tensor:
        """The sum [N] of these alone, computed again: as dear as they were. KeyError for what was not summed."""
        total = torch.zeros_like(self._sum)
        for one in [self.summed[digest] for digest in digests]:
            total += self._gradient(one, self._output(one))
        return total
