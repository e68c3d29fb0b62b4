"""Reduce a tensor to a few of its rows, so that the cost of a check hardly grows with the batch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

# A row is clipped if its norm is this many times the 10th percentile of the sample.
_MAX_RELATIVE_NORM = 8.0


@dataclass(frozen=True)
class Sample:
    """Random rows of one tensor: the input of every metric. A row is the last dimension, such as one token.

    Attributes:
        rows: float64 on the CPU, shape `[n, channels]`, where n is at most the detector's `max_rows`.
        tensor: The whole tensor, detached, with its own type and device. Reading it is slow.
        peak: The largest absolute value of the whole tensor.
        extras: The same n rows of each tensor that `Detector.observe` got as a further keyword, on the CPU. Floats are
            float64.
    """

    rows: Tensor
    tensor: Tensor
    peak: float
    extras: Mapping[str, Tensor]

    @cached_property
    def clipped_rows(self) -> Tensor:
        """The rows without padding, which is all zero, and with outlier norms clipped. Shape `[m, channels]`, m >= 1.

        In a trained model, the first token of a document has a hundred times the norm of the others, and would hide
        them.
        """
        norms: Tensor = self.rows.norm(dim=1)
        is_nonzero = norms > 0
        if not is_nonzero.any():
            return self.rows
        norms = norms[is_nonzero]
        limit = _MAX_RELATIVE_NORM * norms.kthvalue(1 + len(norms) // 10).values
        return self.rows[is_nonzero] * (limit / norms).clamp(max=1)[:, None]

    @cached_property
    def mean(self) -> Tensor:
        """The mean of `clipped_rows`, shape `[channels]`."""
        return self.clipped_rows.mean(dim=0)


def find_peak(tensor: Tensor) -> float:
    """Return the largest absolute value of a tensor. The result is not finite if the tensor has NaN or Inf.

    A value that is too large for float32 counts as Inf too, so that no metric overflows in float64.
    """
    if tensor.element_size() == 1:
        tensor = tensor.bfloat16()  # torch has no reductions for 8-bit floats.
    smallest, largest = tensor.detach().aminmax()
    return float(torch.maximum(-smallest, largest).float())


def draw_sample(
    tensor: Tensor, extras: Mapping[str, Tensor], *, peak: float, max_rows: int, generator: torch.Generator
) -> Sample:
    """Return at most `max_rows` random rows of a tensor, and the same rows of the extras.

    Args:
        tensor: Shape `[*batch, channels]`.
        extras: Tensors whose shapes begin with `batch`.
        peak: The result of `find_peak` for the tensor.
    """
    batch = tensor.shape[:-1]
    chosen = torch.randperm(batch.numel(), generator=generator, device="cpu")[:max_rows].sort().values

    def select(source: Tensor) -> Tensor:
        rows = source.detach().reshape(batch.numel(), *source.shape[len(batch) :])
        rows = rows.index_select(0, chosen.to(source.device)).cpu()
        return rows.double() if rows.is_floating_point() else rows

    return Sample(select(tensor), tensor.detach(), peak, {name: select(extra) for name, extra in extras.items()})
