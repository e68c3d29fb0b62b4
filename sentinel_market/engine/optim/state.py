"""The number formats in which local steps keep their state. They give the same bits on every machine.

Weights are int16 *codes*, and Muon's momentum is int8 codes, with one fp32 *scale* for each block of 256 elements.
AdamW's moments are bf16. Each step decodes them, computes in fp32, and encodes the results.

A step can be smaller than a weight's scale, and with a large beta, AdamW's moments change by less than their last
bit. Rounding to the nearest would lose those changes, so both are rounded stochastically, from a seed.

Sources: Gupta et al., "Deep Learning with Limited Numerical Precision", https://arxiv.org/abs/1502.02551, and Dettmers
et al., "8-bit Optimizers via Block-wise Quantization", https://arxiv.org/abs/2110.02861.
"""

import math
from collections.abc import Sequence
from typing import Final

import blake3
import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from torch.utils._python_dispatch import _disable_current_modes

from sentinel_market.engine.models.layout import ALIGNMENT

_MIN_SIZE: Final = 2.0**-80
"""Blocks count as at least this large, so that no scale is zero or subnormal."""
_MAX_MOMENTUM_CODE: Final = 127
_EXPONENT_MASK: Final = 0xFF << 23
_SPARE_BITS: Final = (1 << 9) - 1
"""An fp32 number has 24 significant bits, and a weight's code has 15. This masks the remaining 9."""


def encode_weights(weights: Tensor, seed: str | None = None) -> list[Tensor]:
    """Return the codes (int16, shape [blocks, 256]) and the scales (fp32, shape [blocks, 1]) of fp32 weights.

    A scale is a power of two, so decoded weights are encoded again without any error. A block with NaN or Inf decodes
    to NaN.

    Args:
        seed: The seed of stochastic rounding. With None, each weight gets the nearest code.
    """
    # The portable class refuses to cast floats to integers, because the result for NaN depends on the processor.
    # Here the scale is then NaN, so the code doesn't matter.
    with _disable_current_modes():
        blocks = _to_blocks(weights)
        scales = compute_weight_scales(blocks)
        fixed_point = (blocks / (scales * 2.0**-16)).to(torch.int32)
        return [_round_to_upper_half(fixed_point, seed), scales]


def compute_weight_scales(weights: Tensor) -> Tensor:
    """Return the scales of `encode_weights`, each of which is the size of one code: fp32, shape [blocks, 1]."""
    largest = _find_largest(_to_blocks(weights))
    # The sum carries into the exponent if the largest code would exceed 32,767.
    leading_bit = ((largest.view(torch.int32) + _SPARE_BITS) & _EXPONENT_MASK).view(torch.float32)
    return torch.where(largest < 2.0**127, leading_bit * 2.0**-14, math.nan)


def round_weights(weights: Tensor) -> Tensor:
    """Return the fp32 weights from which local steps start: those of the nearest codes."""
    return decode_blocks(encode_weights(weights), weights.shape)


def make_moments(weights: Sequence[Tensor], *, uses_muon: bool) -> list[Tensor]:
    """Return the encoded zeros of Muon's momentum, or of AdamW's two moments, for a result of `encode_weights`."""
    codes, scales = weights
    if uses_muon:
        return [torch.zeros_like(codes, dtype=torch.int8), torch.zeros_like(scales)]
    return [torch.zeros_like(codes), torch.zeros_like(codes)]


def encode_momentum(momentum: Tensor) -> list[Tensor]:
    """Return the nearest codes (int8, shape [blocks, 256]) and the scales (fp32, [blocks, 1]) of finite numbers."""
    with _disable_current_modes():
        blocks = _to_blocks(momentum)
        scales = _find_largest(blocks) * (1 / _MAX_MOMENTUM_CODE)
        return [(blocks / scales).round_().to(torch.int8), scales]


def decode_blocks(encoded: Sequence[Tensor], shape: Sequence[int]) -> Tensor:
    """Return the result of `encode_weights` or `encode_momentum` as a new fp32 tensor."""
    codes, scales = encoded
    return _from_blocks(codes.to(torch.float32, copy=True).mul_(scales), shape)


def encode_bf16(moment: Tensor, seed: str) -> Tensor:
    """Round finite fp32 numbers stochastically to bf16, and return their bits: int16, shape [blocks, 256]."""
    return _round_to_upper_half(_to_blocks(moment).view(torch.int32).clone(), seed)


def decode_bf16(encoded: Tensor, shape: Sequence[int]) -> Tensor:
    """Return the result of `encode_bf16` as a new fp32 tensor."""
    bits = encoded.to(torch.int32).bitwise_left_shift_(16)
    return _from_blocks(bits.view(torch.float32), shape)


def _round_to_upper_half(integers: Tensor, seed: str | None) -> Tensor:
    """Divide blocks of int32 by 2^16, and round them to int16. This overwrites `integers`."""
    integers += 1 << 15 if seed is None else _draw_noise(integers, seed)
    return integers.bitwise_right_shift_(16).to(torch.int16)


def _draw_noise(blocks: Tensor, seed: str) -> Tensor:
    """Return a uniform integer below 2^16 for each element. Any three of them are independent.

    Each is the XOR of a number for its block and one for its place in the block, so the host draws only a few.
    """
    stream = blake3.blake3(seed.encode()).digest(length=2 * (ALIGNMENT + len(blocks)))
    numbers = torch.from_numpy(np.frombuffer(stream, "<u2").astype(np.int32)).to(blocks.device)
    return numbers[ALIGNMENT:, None] ^ numbers[:ALIGNMENT]


def _find_largest(blocks: Tensor) -> Tensor:
    return blocks.abs().amax(1, keepdim=True).clamp(min=_MIN_SIZE)


def _to_blocks(values: Tensor) -> Tensor:
    """Pad with zeros, as in the flat vector. So a parameter has the same blocks there."""
    flat = values.reshape(-1)
    padding = -len(flat) % ALIGNMENT
    return (functional.pad(flat, (0, padding)) if padding else flat).view(-1, ALIGNMENT)


def _from_blocks(blocks: Tensor, shape: Sequence[int]) -> Tensor:
    return blocks.view(-1)[: math.prod(shape)].view(*shape)
