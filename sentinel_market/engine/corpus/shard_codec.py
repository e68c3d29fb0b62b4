"""Compresses a shard to about one token id for each position.

The digests of shards are part of a run's identity, and lost shards are written again, possibly on another machine. So
equal rows must give equal bytes everywhere, which zlib and zstd do not promise. All numbers are little-endian:

1. The header has `SHARD_MAGIC`, the bits of an id in 1 byte, and the number of runs in 4 bytes.
2. A *run* is a stretch of positions with equal flags. It takes 2 bytes: 3 bits of flags, and above them its length - 1.
3. The ids follow without gaps: first of all tokens, and then of the targets that are neither masked nor the next token.
"""

import struct
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray

from sentinel_market.engine.config.spec import SHARD_MAGIC, shard_rows
from sentinel_market.engine.corpus.sequences import IGNORED, Sequences, token_ids
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.mapped import Blob

_HEADER: Final = struct.Struct("<8sBI")
_HAS_MARK: Final = 1
_IS_MASKED: Final = 2
_HAS_OWN_TARGET: Final = 4
_FLAG_BITS: Final = 3
_MAX_RUN: Final = 1 << (16 - _FLAG_BITS)
_MAX_ID_BITS: Final = 31


def encode_shard(rows: Sequences) -> bytes:
    """Return the shard of these rows. Each target must be a token id or `IGNORED`."""
    ids = token_ids(rows.tokens).numpy().ravel()
    targets = rows.targets.numpy().ravel()
    has_mark = rows.tokens.numpy().ravel() < 0
    is_masked = targets == IGNORED
    has_own_target = ~is_masked & (targets != np.roll(ids, -1))
    flags = _HAS_MARK * has_mark + _IS_MASKED * is_masked + _HAS_OWN_TARGET * has_own_target

    begins_run = flags != np.roll(flags, 1)
    begins_run[::_MAX_RUN] = True
    starts = np.flatnonzero(begins_run)
    lengths = np.diff(starts, append=len(flags))
    runs = ((lengths - 1) << _FLAG_BITS) | flags[starts]

    values = np.concatenate([ids, targets[has_own_target]])
    id_bits = max(1, int(values.max()).bit_length())
    header = _HEADER.pack(SHARD_MAGIC, id_bits, len(runs))
    return b"".join([header, runs.astype("<u2").tobytes(), _pack_bits(values, id_bits)])


def decode_shard(data: Blob, seq_len: int) -> Sequences:
    """Return the rows of an untrusted shard. The memory depends only on `seq_len` and on the size of `data`.

    Raises:
        MalformedError: The bytes do not hold exactly `shard_rows` rows. The message can follow the shard's name.
    """
    num_positions = shard_rows(seq_len) * seq_len
    if len(data) < _HEADER.size:
        raise MalformedError("has no header")
    magic, id_bits, num_runs = _HEADER.unpack_from(data)
    ids_start = _HEADER.size + 2 * num_runs
    if magic != SHARD_MAGIC or not 1 <= id_bits <= _MAX_ID_BITS or ids_start > len(data):
        raise MalformedError("has an invalid header")

    runs = np.frombuffer(data[_HEADER.size : ids_start], "<u2").astype(np.int64)
    lengths = (runs >> _FLAG_BITS) + 1
    if lengths.sum() != num_positions:  # This comes before the runs are expanded, which could fill the memory.
        raise MalformedError(f"has {lengths.sum():,} positions, and not {num_positions:,}")
    flags = np.repeat(runs, lengths)
    has_own_target = (flags & _HAS_OWN_TARGET) != 0

    num_values = num_positions + int(has_own_target.sum())
    size = ids_start + (num_values * id_bits + 7) // 8
    if len(data) != size:
        raise MalformedError(f"has {len(data):,} bytes, and not {size:,}")
    values = _unpack_bits(data[ids_start:], id_bits, num_values)

    ids = values[:num_positions]
    tokens = np.where(flags & _HAS_MARK, ~ids, ids)
    targets = np.roll(ids, -1)
    targets[has_own_target] = values[num_positions:]
    targets[(flags & _IS_MASKED) != 0] = IGNORED
    return Sequences(torch.from_numpy(tokens).view(-1, seq_len), torch.from_numpy(targets).view(-1, seq_len))


def _pack_bits(values: NDArray[np.int32], width: int) -> bytes:
    bits = np.unpackbits(values.astype("<i4").view(np.uint8), bitorder="little").reshape(-1, 32)
    return np.packbits(bits[:, :width], bitorder="little").tobytes()


def _unpack_bits(data: Blob, width: int, count: int) -> NDArray[np.int32]:
    stored = np.unpackbits(np.frombuffer(data, np.uint8), count=count * width, bitorder="little")
    bits = np.zeros((count, 32), np.uint8)
    bits[:, :width] = stored.reshape(count, width)
    return np.packbits(bits, bitorder="little").view("<i4").astype(np.int32)
