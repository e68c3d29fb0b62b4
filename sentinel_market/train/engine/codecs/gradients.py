"""Block-wise quantization and bit packing of a step's gradient.

The gradient is a flat vector of N elements, in blocks of 256. Each block has one fp32 *scale*, and each element becomes
the small integer *code* for which `code * scale` is nearest to it. There is no error feedback. Zero is a code. So zeros
stay zeros, and no element grows to more than twice its size. Encoding and decoding run on the CPU, and give the same
bits on every machine.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from sentinel_market.train.engine.tensors import NonFiniteError, is_finite, require_tensor
from sentinel_market.utils.errors import MalformedError

BLOCK_SIZE = 256

# A scale is zero or lies between these two, so that decoding neither underflows nor overflows.
_MIN_SCALE = 2.0**-100
_MAX_SCALE = 2.0**100
# For Gaussian numbers and three levels, this multiple of the root mean square has the least error (Max, 1960).
_TERNARY_SCALE = 1.224
# This many blocks are processed at a time, so that they stay in the cache.
_CHUNK_BLOCKS = 512


@dataclass(frozen=True)
class QuantizedGradient:
    """A gradient of N elements.

    Attributes:
        bits: 32, 8, 4 or 2.
        codes: int8, shape [N / 256, 256]. With 32 bits these are the fp32 elements themselves.
        scales: fp32, shape [N / 256, 1]. With 32 bits there are none.
    """

    bits: int
    codes: Tensor
    scales: Tensor | None

    def dequantize(self, part: slice | None = None) -> Tensor:
        """Return the gradient that the optimizer applies: fp32, shape [N]. `part` selects whole blocks of it."""
        rows = slice(None) if part is None else slice(part.start // BLOCK_SIZE, part.stop // BLOCK_SIZE)
        if self.scales is None:
            return self.codes[rows].view(-1)
        return self.codes[rows].float().mul_(self.scales[rows]).view(-1)

    def is_zero(self) -> bool:
        """Return whether all elements are zero, without dequantizing them."""
        is_nonzero = self.codes.any(dim=1, keepdim=True)
        if self.scales is not None:
            is_nonzero &= self.scales != 0
        return not is_nonzero.any()

    def to_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that are sent.

        Below 32 bits, the codes are packed: uint8, shape [N * bits / 8], with the first code in the lowest bits.
        """
        if self.scales is None:
            return {"codes": self.codes}
        return {"codes": self._packed_codes, "scales": self.scales}

    @cached_property
    def _packed_codes(self) -> Tensor:
        # Shift the codes to the range 0 to 2 * max_code. For a negative code the uint8 sum wraps around.
        unsigned = self.codes.view(torch.uint8) + max_code(self.bits)
        columns = unsigned.view(-1, 8 // self.bits).unbind(dim=1)
        packed = torch.zeros_like(columns[0])
        for index, column in enumerate(columns):
            packed |= column << (index * self.bits)
        return packed

    @classmethod
    def from_tensors(cls, tensors: Mapping[str, Tensor], *, size: int, bits: int) -> QuantizedGradient:
        """Unpack an untrusted gradient. `size` is N; both it and `bits` come from the spec.

        Raises:
            MalformedError: A shape, a type, a code or a scale is not allowed.
        """
        num_blocks = size // BLOCK_SIZE
        if tensors.keys() != ({"codes"} if bits == 32 else {"codes", "scales"}):
            raise MalformedError(f"the tensors are not those of a gradient of {bits} bits")
        if bits == 32:
            elements = require_tensor(tensors["codes"], "the gradient", (num_blocks, BLOCK_SIZE), dtype=torch.float32)
            return cls(bits, elements, None)

        packed = require_tensor(tensors["codes"], "the codes", (size * bits // 8,), dtype=torch.uint8)
        scales = require_tensor(tensors["scales"], "the scales", (num_blocks, 1), dtype=torch.float32)
        if ((scales != 0) & ((scales < _MIN_SCALE) | (scales > _MAX_SCALE))).any():
            raise MalformedError("a scale of the gradient is out of range")
        unsigned = torch.stack([(packed >> shift) & (2**bits - 1) for shift in range(0, 8, bits)], dim=1)
        if int(unsigned.max()) > 2 * max_code(bits):
            raise MalformedError("a code of the gradient is out of range")
        codes = (unsigned - max_code(bits)).view(torch.int8)
        return cls(bits, codes.view(num_blocks, BLOCK_SIZE), scales)


def max_code(bits: int) -> int:
    """Return the largest code. The smallest is its negative."""
    return (1 << (bits - 1)) - 1


def squared_block_norms(gradient: Tensor) -> NDArray[np.float32]:
    """Return the sum of the squares in each block of a gradient (fp32, shape [N]): shape [N / 256].

    The halves of a block are added until one number is left. A library's sum would order its terms by the width of the
    processor's vectors.
    """
    blocks = gradient.detach().numpy().reshape(-1, BLOCK_SIZE)
    result = np.empty(len(blocks), dtype=np.float32)
    with np.errstate(all="ignore"):
        for start in range(0, len(blocks), _CHUNK_BLOCKS):
            terms = np.square(blocks[start : start + _CHUNK_BLOCKS])
            while terms.shape[1] > 1:
                half = terms.shape[1] // 2
                terms = terms[:, :half] + terms[:, half:]
            result[start : start + _CHUNK_BLOCKS] = terms[:, 0]
    return result


def quantize_gradient(gradient: Tensor, bits: int) -> QuantizedGradient:
    """Round a gradient to `bits` bits for each element, with one scale for each block of 256.

    Args:
        gradient: fp32, shape [N]. N is a multiple of 256.
        bits: 32, 8, 4 or 2.

    Raises:
        NonFiniteError: The gradient contains NaN or Inf.
    """
    if not is_finite(gradient):
        raise NonFiniteError("the gradient contains NaN or Inf")
    blocks = gradient.view(-1, BLOCK_SIZE)
    if bits == 32:
        return QuantizedGradient(bits, blocks, None)
    if bits == 2:
        # On some processors the last bit of torch's square root is wrong.
        root_mean_squares = np.sqrt(squared_block_norms(gradient) / BLOCK_SIZE)
        scales = torch.from_numpy(root_mean_squares).unsqueeze(1) * _TERNARY_SCALE
    else:
        scales = torch.maximum(blocks.amax(dim=1, keepdim=True), -blocks.amin(dim=1, keepdim=True)) / max_code(bits)
    is_zero = scales < _MIN_SCALE
    # A block with a tiny scale is divided by infinity, so all its codes are zero.
    divisors = scales.masked_fill(is_zero, torch.inf)
    codes = torch.empty(blocks.shape, dtype=torch.int8)
    for start in range(0, len(blocks), _CHUNK_BLOCKS):
        rows = slice(start, start + _CHUNK_BLOCKS)
        codes[rows] = (blocks[rows] / divisors[rows]).round_().clamp_(-max_code(bits), max_code(bits))
    return QuantizedGradient(bits, codes, scales.masked_fill(is_zero, 0.0))
