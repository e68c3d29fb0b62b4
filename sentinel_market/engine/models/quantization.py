"""The 4-bit formats of a frozen base model: NF4 and MXFP4.

A matrix [..., out, in] is held as *codes* (uint8, shape [..., out, in / 2]) and *scales* (shape [..., out, blocks]).
Each byte has the indices of two values in a table of 16, and a weight is its value times the scale of its block.

| format | weights in a block | scales | source |
|---|---|---|---|
| NF4 | 64 | fp32 | Dettmers et al., "QLoRA", https://arxiv.org/abs/2305.14314, as in `bitsandbytes` |
| MXFP4 | 32 | uint8, a biased exponent of 2 | OCP Microscaling Formats 1.0, as gpt-oss is published |

All arithmetic here is single operations of IEEE 754 in fp32, so every machine gets the same bits.

The layers of `bitsandbytes` are not used, because they choose a kernel by the machine. Our own scales get no double
quantization, because it subtracts their mean, whose last bit depends on the machine too.
"""

from functools import cache
from typing import Final

import numpy as np
import torch
from torch import Tensor

from sentinel_market.engine.config.spec import Quantization

NF4_BLOCK: Final = 64
MXFP4_BLOCK: Final = 32
NESTED_BLOCK: Final = 256
"""With double quantization, this many scales of NF4 share a scale of their own."""
NF4_VALUES: Final = torch.tensor(
    [
        *(-1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453, -0.28444138169288635),
        *(-0.18477343022823334, -0.09105003625154495, 0.0, 0.07958029955625534, 0.16093020141124725),
        *(0.24611230194568634, 0.33791524171829224, 0.44070982933044434, 0.5626170039176941, 0.7229568362236023, 1.0),
    ]
)
CPU_SLICE_ELEMENTS: Final = 1 << 18
"""A CPU converts this many weights at once, so that they stay in its cache. The result does not depend on it."""

_NF4_BOUNDS: Final = ((NF4_VALUES[:-1] + NF4_VALUES[1:]) / 2).numpy()
_MIN_DIVISOR: Final = 1e-38
_FP4_MAGNITUDES: Final = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6])
_FP4_VALUES: Final = torch.cat([_FP4_MAGNITUDES, -_FP4_MAGNITUDES])
# These tables give both values of a byte, as one int64. NF4 has the first weight in the high nibble, and MXFP4 in the
# low nibble.
_NF4_PAIRS: Final = torch.cartesian_prod(NF4_VALUES, NF4_VALUES).view(torch.int64).flatten()
_MXFP4_PAIRS: Final = torch.cartesian_prod(_FP4_VALUES, _FP4_VALUES).flip(1).view(torch.int64).flatten()
_MXFP4_SCALES: Final = torch.tensor([2.0 ** (exponent - 127) for exponent in range(256)])


def quantized_bytes(num_weights: int, quantization: Quantization) -> int:
    """Return the size of the codes and the scales of this many weights."""
    scale_bytes = num_weights // MXFP4_BLOCK if quantization == "mxfp4" else 4 * num_weights // NF4_BLOCK
    return num_weights // 2 + scale_bytes


def quantize_nf4(weight: Tensor) -> tuple[Tensor, Tensor]:
    """Return the codes and the scales of a matrix [..., out, in] on the CPU. `in` must be a multiple of 64."""
    blocks = weight.reshape(-1, NF4_BLOCK)
    codes = torch.empty(len(blocks), NF4_BLOCK // 2, dtype=torch.uint8)
    scales = torch.empty(len(blocks), 1, dtype=torch.float32)
    num_blocks = CPU_SLICE_ELEMENTS // NF4_BLOCK
    for first in range(0, len(blocks), num_blocks):
        part = slice(first, first + num_blocks)
        values = blocks[part].float()
        scales[part] = values.abs().amax(dim=1, keepdim=True)
        inverse_scales = scales[part].clamp(min=_MIN_DIVISOR).reciprocal()
        normalized = (values * inverse_scales).numpy()
        # A value's index is the number of bounds below it. numpy counts them much faster than torch finds the index.
        indices = np.zeros(normalized.shape, dtype=np.uint8)
        for bound in _NF4_BOUNDS:
            indices += (normalized > bound).view(np.uint8)
        codes[part] = torch.from_numpy(indices[:, 0::2] * 16 + indices[:, 1::2])
    return codes.view(*weight.shape[:-1], -1), scales.view(*weight.shape[:-1], -1)


def dequantize(codes: Tensor, scales: Tensor, dtype: torch.dtype = torch.float32) -> Tensor:
    """Return the matrix [..., out, in] on the device of its codes. The type of the scales tells the format."""
    nf4_pairs, mxfp4_pairs, mxfp4_scales = _get_tables(codes.device)
    factors = scales.reshape(-1)
    if scales.dtype == torch.uint8:
        pairs = mxfp4_pairs
        block = MXFP4_BLOCK
        factors = mxfp4_scales.index_select(0, factors.int())
    else:
        pairs = nf4_pairs
        block = NF4_BLOCK
    code_blocks = codes.reshape(-1, block // 2)
    weights = codes.new_empty((len(code_blocks), block), dtype=dtype)
    num_blocks = CPU_SLICE_ELEMENTS // block if codes.is_cpu else len(weights)
    for first in range(0, len(weights), num_blocks):
        part = slice(first, first + num_blocks)
        # Each byte selects one int64, whose two halves are its two values in fp32.
        values = pairs.index_select(0, code_blocks[part].flatten().int()).view(torch.float32)
        torch.mul(values.view(-1, block), factors[part, None], out=weights[part])
    return weights.view(*codes.shape[:-1], -1)


def dequantize_nested_scales(codes: Tensor, table: Tensor, scales: Tensor, *, offset: float) -> Tensor:
    """Undo the double quantization of `bitsandbytes`, and return the n scales of an NF4 matrix in fp32.

    Args:
        codes: uint8, shape [n]. They are indices into `table`, which has 256 values.
        scales: One for each `NESTED_BLOCK` codes.
        offset: The mean of the scales, which was subtracted before they were quantized.
    """
    factors = scales.unsqueeze(1).expand(-1, NESTED_BLOCK).flatten()[: len(codes)]
    return table.index_select(0, codes.int()).mul_(factors).add_(offset)


@cache
def _get_tables(device: torch.device) -> tuple[Tensor, Tensor, Tensor]:
    return _NF4_PAIRS.to(device), _MXFP4_PAIRS.to(device), _MXFP4_SCALES.to(device)
