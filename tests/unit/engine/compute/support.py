"""Shared by the tests of the portable class."""

import math

import torch
from torch import Tensor


def same_bits(first: Tensor, second: Tensor) -> bool:
    """Return whether two fp32 tensors are equal, down to the sign of a zero. The bits of a NaN may differ."""
    return torch.equal(*(x.masked_fill(x.isnan(), math.nan).view(torch.int32) for x in (first, second)))


def relative_error(result: Tensor, expected: Tensor) -> float:
    return float((result.double() - expected).norm() / expected.double().norm())
