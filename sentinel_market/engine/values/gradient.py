"""The outputs of a microbatch, and the clipping of a step's gradient."""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from sentinel_market.engine.values.arrays import map_chunks
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.engine.values.codecs.gradients import squared_block_norms
from sentinel_market.engine.values.tensors import NonFiniteError


@dataclass(frozen=True)
class MicrobatchOutput:
    """The outputs of a stage for one microbatch. All tensors are on the CPU.

    `activation` and `input_gradient` are fp32 when a `Stage` returns them, and are encoded for its neighbours.

    Attributes:
        losses: Shape [n], in nats, one for each target. Only the last stage has them.
        activation: Shape [B, T, D], for the next stage.
        input_gradient: Shape [B, T, D], for the previous stage.
    """

    losses: Tensor | None = None
    activation: Tensor | None = None
    input_gradient: Tensor | None = None


def present_tensors(item: Microbatch | MicrobatchOutput) -> dict[str, Tensor]:
    """Return the fields that hold a tensor, by name."""
    return {name: tensor for name, tensor in vars(item).items() if tensor is not None}


def gradient_norm(gradient: Tensor) -> float:
    """Return the L2 norm of a gradient (fp32, shape [N]). It has the same bits on every machine."""
    chunks = map_chunks(lambda part: squared_block_norms(gradient[part]), len(gradient), on_host=gradient.is_cpu)
    squared_norms = torch.cat([torch.as_tensor(chunk) for chunk in chunks])
    return math.sqrt(_sum_exactly(squared_norms))


def _sum_exactly(terms: Tensor) -> float:
    """Return `math.fsum` of up to 2^29 non-negative fp32 numbers, without turning them into a list on the host."""
    # The 12 bits after the sign choose a bin. They include the exponent, so a bin's fp64 sum is exact in any order.
    bins = (terms.view(torch.int32) >> 19) & 0xFFF
    sums = terms.new_zeros(1 << 12, dtype=torch.float64).index_add_(0, bins.long(), terms.double())
    return math.fsum(sums.tolist())


def clip_gradient(gradient: Tensor, bound: float) -> tuple[Tensor, float]:
    """Scale a gradient (fp32, shape [N]) down to the norm `bound`, by the formula of `torch.nn.utils.clip_grad_norm_`.

    Returns:
        The clipped gradient, and the norm before clipping.

    Raises:
        NonFiniteError: The norm is NaN or overflows.
    """
    norm = gradient_norm(gradient)
    factor = clipping_factor(norm, bound)
    return (gradient if factor == 1 else gradient * factor), norm


def clipping_factor(norm: float, bound: float) -> float:
    """Return the factor that clips a gradient of this norm. Raises NonFiniteError if the norm is NaN or Inf."""
    if not math.isfinite(norm):
        raise NonFiniteError("the norm of the gradient is NaN or Inf")
    return min(1.0, bound / (norm + 1e-6))
