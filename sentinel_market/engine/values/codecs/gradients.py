"""Block-wise quantization and bit packing of a step's gradient.

The gradient is a flat vector of N elements, in blocks of 256. Each block has one fp32 *scale*, and each element becomes
the small integer *code* for which `code * scale` is nearest to it. There is no error feedback. Zero is a code. So zeros
stay zeros, and no element grows to more than twice its size. Encoding and decoding run on the gradient's device,
and give the same bits on every machine.

One bit is the exception. Its codes are the signs -1 and 1, so only a whole block of zeros stays zero, and a small
element can grow to the size of its block's largest.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, cached_property, partial
from typing import Any

import blake3
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from sentinel_market.engine.compute.chunks import HOST_VECTOR_CHUNK
from sentinel_market.engine.compute.mapped import join_tensors
from sentinel_market.engine.values.arrays import Array, as_array, divide, iter_chunks, map_chunks, sqrt
from sentinel_market.engine.values.tensors import NonFiniteError, is_finite, require_tensor
from sentinel_market.utils.errors import MalformedError

BLOCK_SIZE = 256
MAX_ELEMENT = 2.0**59
"""Elements up to this size get a valid scale at every bit width, because a block's sum of squares stays finite."""

# A scale is zero or lies between these two, so that decoding neither underflows nor overflows.
_MIN_SCALE = 2.0**-100
_MAX_SCALE = 2.0**100
# For Gaussian numbers and three levels, this multiple of the root mean square has the least error (Max, 1960).
_TERNARY_SCALE = 1.224
# With 1 bit, a smaller element counts as zero, so that no square is subnormal.
_MIN_SIGNED = 2.0**-60


@dataclass(frozen=True)
class QuantizedGradient:
    """A gradient of N elements. On a GPU, it can only be dequantized.

    Attributes:
        bits: 8, 4, 2 or 1. A local run can also have 32, which are never sent.
        codes: uint8, shape [N / 256, 32 * bits]. They are packed as they are sent: each is `code + max_code(bits)`, and
            the first is in the lowest bits. With 1 bit, 0 stands for -1. With 32 bits these are the fp32 elements
            themselves, shape [N / 256, 256].
        scales: fp32, shape [N / 256, 1]. With 32 bits there are none.
    """

    bits: int
    codes: Tensor
    scales: Tensor | None

    @property
    def size(self) -> int:
        """N, the number of elements."""
        return len(self.codes) * BLOCK_SIZE

    @cached_property
    def norm(self) -> float:
        """The L2 norm, with the same bits on every machine. Only with 32 bits can it overflow to Inf."""
        return math.sqrt(math.fsum(map_chunks(self._sum_squares, self.size)))

    def dequantize(self, part: slice | None = None) -> Tensor:
        """Return the gradient as a new tensor: fp32, shape [N]. `part` selects whole blocks of it."""
        rows = slice(None) if part is None else _to_blocks(part)
        if self.scales is None:
            return self.codes[rows].view(-1).clone()
        values = self._unpack(rows)
        values *= as_array(self.scales)[rows]
        return torch.as_tensor(values.ravel())

    def is_zero(self) -> bool:
        """Return whether all elements are zero. With 32 bits, an element whose square underflows counts as zero."""
        return self.norm == 0

    def to(self, device: str) -> QuantizedGradient:
        """Return the gradient on a device. It shares the tensors that are there already."""
        return self._map(lambda tensor: tensor.to(device))

    def empty_like(self, device: str) -> QuantizedGradient:
        """Return an uninitialized gradient with the same shapes on a device."""
        return self._map(partial(torch.empty_like, device=device))

    def _map(self, function: Callable[[Tensor], Tensor]) -> QuantizedGradient:
        codes = function(self.codes)
        scales = None if self.scales is None else function(self.scales)
        return QuantizedGradient(self.bits, codes, scales)

    def to_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that are sent. Below 32 bits, the codes have the shape [N * bits / 8]."""
        if self.scales is None:
            return {"codes": self.codes}
        return {"codes": self.codes.view(-1), "scales": self.scales}

    def _unpack(self, rows: slice) -> Array:
        """Return the codes of these blocks as a new array, shape [blocks, 256]."""
        packed = as_array(self.codes)[rows]
        if isinstance(packed, Tensor):
            unsigned = [(packed >> shift) & (2**self.bits - 1) for shift in range(0, 8, self.bits)]
            return _to_signed(torch.stack(unsigned, dim=2).flatten(1).float(), self.bits)
        if self.bits == 8:
            # This is faster than the table. The uint8 difference wraps around, which gives the signed code as int8.
            return (packed - max_code(self.bits)).view(np.int8).astype(np.float32)
        # Every byte is a valid index, and "clip" is the fastest mode.
        return _lookup_table(self.bits).take(packed, axis=0, mode="clip").reshape(-1, BLOCK_SIZE)

    def _sum_squares(self, part: slice) -> float:
        rows = _to_blocks(part)
        if self.scales is None:
            return math.fsum(squared_block_norms(self.codes[rows]).tolist())
        codes = self._unpack(rows)
        # These sums are integers below 2^24, so they are exact in any order.
        squares = np.vecdot(codes, codes)
        squared_scales = np.square(self.scales.numpy()[rows, 0], dtype=np.float64)
        return math.fsum((squares * squared_scales).tolist())

    @classmethod
    def from_tensors(cls, tensors: Mapping[str, Tensor], *, size: int, bits: int) -> QuantizedGradient:
        """Unpack an untrusted gradient of at most 8 bits. `size` is N; both it and `bits` come from the spec.

        Raises:
            MalformedError: A shape, a type, a code or a scale is not allowed.
        """
        num_blocks = size // BLOCK_SIZE
        if tensors.keys() != {"codes", "scales"}:
            raise MalformedError(f"the tensors are not those of a gradient of {bits} bits")
        packed = require_tensor(tensors["codes"], "the codes", (size * bits // 8,), dtype=torch.uint8)
        scales = require_tensor(tensors["scales"], "the scales", (num_blocks, 1), dtype=torch.float32)
        if ((scales != 0) & ((scales < _MIN_SCALE) | (scales > _MAX_SCALE))).any():
            raise MalformedError("a scale of the gradient is out of range")
        # The only invalid code is the one with all bits set. Both signs are valid.
        masks = [] if bits == 1 else [(2**bits - 1) << shift for shift in range(0, 8, bits)]
        for chunk in torch.split(packed, HOST_VECTOR_CHUNK):
            if any((chunk.numpy() & mask).max() == mask for mask in masks):
                raise MalformedError("a code of the gradient is out of range")
        return cls(bits, packed.view(num_blocks, -1), scales)


def _to_blocks(part: slice) -> slice:
    return slice(part.start // BLOCK_SIZE, part.stop // BLOCK_SIZE)


@cache
def _lookup_table(bits: int) -> NDArray[np.float32]:
    """Return the codes in each possible byte: shape [256, 8 / bits]."""
    unsigned: NDArray[np.int64] = (np.arange(256)[:, None] >> np.arange(0, 8, bits)) % 2**bits
    return np.asarray(_to_signed(unsigned, bits), dtype=np.float32)


def _to_signed(unsigned: Array, bits: int) -> Array:
    """Return the codes for which the packed numbers stand."""
    return 2 * unsigned - 1 if bits == 1 else unsigned - max_code(bits)


def max_code(bits: int) -> int:
    """Return the largest code of 2 or more bits. The smallest is its negative."""
    return (1 << (bits - 1)) - 1


def squared_block_norms(gradient: Tensor) -> Array:
    """Return the sum of the squares in each block of a gradient's chunk (fp32, n elements): shape [n / 256]."""
    blocks = as_array(gradient).reshape(-1, BLOCK_SIZE)
    return _sum_blocks(blocks * blocks)


def digest_block_sums(gradient: Tensor) -> bytes:
    """Return the BLAKE3 digest of the N / 256 block sums of a gradient (fp32, shape [N]), equal on every machine.

    These blocks are not the quantizer's. Each has 256 evenly spaced elements of a chunk, so that the additions run over
    long stretches of memory, which is nearly three times as fast.
    """
    values = as_array(gradient.cpu())

    def sum_chunk(part: slice) -> Array:
        blocks = values[part].reshape(BLOCK_SIZE, -1).T
        return _sum_blocks(blocks)

    sums = np.concatenate(map_chunks(sum_chunk, len(values)))
    # Quantization ignores the sign of a zero and subnormal numbers, so the digest must not depend on them either.
    sums[abs(sums) < _MIN_SCALE] = 0
    return blake3.blake3(sums.tobytes()).digest()


def _sum_blocks(terms: Array) -> Array:
    """Return the sum of each row of an array of shape [blocks, 256], with the same bits on every machine.

    The halves of a block are added until one number is left. A library's sum would order its terms by the width of the
    processor's vectors.
    """
    while terms.shape[1] > 1:
        half = terms.shape[1] // 2
        terms = terms[:, :half] + terms[:, half:]
    return terms[:, 0]


def quantize_gradient(gradient: Tensor, bits: int) -> QuantizedGradient:
    """Round a gradient to `bits` bits for each element, with one scale for each block of 256.

    Args:
        gradient: fp32, shape [N]. N is a multiple of 256.
        bits: 32, 8, 4, 2 or 1.

    Raises:
        NonFiniteError: The gradient contains NaN or Inf.
    """
    if not is_finite(gradient):
        raise NonFiniteError("the gradient contains NaN or Inf")
    blocks = gradient.view(-1, BLOCK_SIZE)
    if bits == 32:
        return QuantizedGradient(bits, blocks, None)
    codes = blocks.new_zeros(len(blocks), BLOCK_SIZE * bits // 8, dtype=torch.uint8)
    scales = blocks.new_empty(len(blocks), 1)
    codes_per_byte = 8 // bits
    library: Any = np if gradient.is_cpu else torch

    def quantize_chunk(part: slice) -> None:
        rows = _to_blocks(part)
        values = as_array(blocks)[rows]
        if bits == 1:
            levels, scale = _round_to_signs(values, library)
        else:
            levels, scale = _round_to_nearest(values, bits, library)
        as_array(scales)[rows, 0] = scale
        unsigned = library.asarray(levels, dtype=library.uint8)
        packed = as_array(codes)[rows]
        for index in range(codes_per_byte):
            packed += unsigned[:, index::codes_per_byte] * 2 ** (index * bits)

    map_chunks(quantize_chunk, len(gradient), on_host=gradient.is_cpu)
    return QuantizedGradient(bits, codes, scales)


def _round_to_nearest(values: Array, bits: int, library: Any) -> tuple[Array, Array]:
    """Return the unsigned codes of an array of shape [blocks, 256], and the scales: shape [blocks]."""
    largest = max_code(bits)
    if bits == 2:
        scale = sqrt(divide(_sum_blocks(values * values), BLOCK_SIZE)) * _TERNARY_SCALE
    else:
        scale = divide(library.amax(abs(values), axis=1), largest)
    is_zero = scale < _MIN_SCALE
    # A block with a tiny scale is divided by infinity, so all its codes are zero.
    levels = values / library.where(is_zero, math.inf, scale)[:, None]
    library.round(levels, out=levels)
    library.clip(levels, -largest, largest, out=levels)
    levels += largest
    return levels, library.where(is_zero, 0.0, scale)


def _round_to_signs(values: Array, library: Any) -> tuple[Array, Array]:
    """Like `_round_to_nearest`, for 1 bit.

    The scale is sum(x^2) / sum(|x|), as in DRIVE (Vargaftik et al., https://arxiv.org/abs/2105.08339). The error is
    then orthogonal to the block. The mean of |x| has a smaller error, but would shorten every step by a third.
    """
    sizes = abs(values)
    is_zero = sizes < _MIN_SIGNED
    sizes = library.where(is_zero, 0.0, sizes)
    scale = _sum_blocks(sizes * sizes) / _sum_blocks(sizes).clip(min=_MIN_SIGNED)

    # With a fixed sign for zero, the embedding of an unused token would drift the same way in every update. So zeros
    # alternate, and the parity of the block's positive elements decides which sign comes first.
    is_positive = values >= _MIN_SIGNED
    is_odd_block = (is_positive.sum(axis=1) & 1) == 1
    is_odd_column = (library.arange(BLOCK_SIZE, device=values.device) & 1) == 1
    zero_is_positive = is_odd_block[:, None] != is_odd_column
    return is_positive | (is_zero & zero_is_positive), scale


def quantize_chunks(read: Callable[[slice], Tensor], size: int, bits: int) -> QuantizedGradient:
    """Like `quantize_gradient` on the host, for a vector of which `read` returns one chunk at a time.

    Large codes are memory-mapped and read-only. Raises NonFiniteError or DiskError.
    """
    scales = torch.empty(size // BLOCK_SIZE, 1)

    def quantize_chunk(part: slice) -> Tensor:
        chunk = quantize_gradient(read(part), bits)
        if chunk.scales is not None:
            scales[_to_blocks(part)] = chunk.scales
        return chunk.codes

    codes = join_tensors(iter_chunks(quantize_chunk, size), torch.uint8).view(len(scales), -1)
    if bits == 32:
        return QuantizedGradient(bits, codes.view(torch.float32), None)
    return QuantizedGradient(bits, codes, scales)
