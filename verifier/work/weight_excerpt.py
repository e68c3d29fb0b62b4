"""An excerpt of a payload, checked against the BLAKE3 hash of the whole payload.

BLAKE3 hashes chunks of 1 KiB by themselves and joins the results, its nodes, two by two up to the root, which is the
hash (the BLAKE3 paper, section 2). So a few nodes beside the way up show that some chunks belong to a payload of which
nothing but the hash is known. The library gives away no nodes; here they are made in 16 lanes, at a third of its speed
where numba works (``COMPILED``), and far too slowly for use elsewhere.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sentinel_market.check.compiled import COMPILED, compiled
from sentinel_market.errors import ProtocolError
from sentinel_market.wire.tensors import encoded_hash

Array = np.ndarray[Any, Any]

CHUNK_BYTES = 1024
NODE_BYTES = 32
_BLOCK_BYTES = 64
_LANES = 16
_CHUNK_START, _CHUNK_END, _PARENT, _ROOT = 1, 2, 4, 8

_u32 = np.uint32
_FIRST_STATE = np.array(
    [0x6A09E667, 0xBB67AE85, 0x3C6EF372, 0xA54FF53A, 0x510E527F, 0x9B05688C, 0x1F83D9AB, 0x5BE0CD19], dtype=_u32
)


def _word_order() -> Array:
    """[7, 16]: which word of the block comes when, a row a round; each permutes the one before."""
    permutation = np.array([2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8])
    rows = [np.arange(16)]
    for _ in range(6):
        rows.append(rows[-1][permutation])
    return np.stack(rows)


_ORDER = _word_order()
_QUARTERS = np.array(
    [
        [0, 4, 8, 12],
        [1, 5, 9, 13],
        [2, 6, 10, 14],
        [3, 7, 11, 15],
        [0, 5, 10, 15],
        [1, 6, 11, 12],
        [2, 7, 8, 13],
        [3, 4, 9, 14],
    ]
)
"""Words of the state that a quarter of a round mixes: columns, then diagonals."""


@compiled
def _compress(nodes: Array, block: Array, counter: int, size: int, flags: int, state: Array) -> None:
    """Work a block [16, lanes] into ``nodes`` [8, lanes]. ``counter``: of the first lane's chunk, the next ones follow;
    0 for all where parents are made. ``state`` [16, lanes] is overwritten."""
    for lane in range(_LANES):
        number = 0 if flags & _PARENT else counter + lane
        for word in range(8):
            state[word, lane] = nodes[word, lane]
        for word in range(4):
            state[8 + word, lane] = _FIRST_STATE[word]
        state[12, lane], state[13, lane] = _u32(number & 0xFFFFFFFF), _u32(number >> 32)
        state[14, lane], state[15, lane] = _u32(size), _u32(flags)
    for turn in range(7):
        for quarter in range(8):
            first, second = block[_ORDER[turn, 2 * quarter]], block[_ORDER[turn, 2 * quarter + 1]]
            a, b = state[_QUARTERS[quarter, 0]], state[_QUARTERS[quarter, 1]]
            c, d = state[_QUARTERS[quarter, 2]], state[_QUARTERS[quarter, 3]]
            for lane in range(_LANES):
                # numba makes 64 bits of a sum of two 32-bit numbers, hence the casts.
                at = _u32(_u32(a[lane] + b[lane]) + first[lane])
                dt = _u32(d[lane] ^ at)
                dt = _u32(dt >> _u32(16)) | _u32(dt << _u32(16))
                ct = _u32(c[lane] + dt)
                bt = _u32(b[lane] ^ ct)
                bt = _u32(bt >> _u32(12)) | _u32(bt << _u32(20))
                at = _u32(_u32(at + bt) + second[lane])
                dt = _u32(dt ^ at)
                dt = _u32(dt >> _u32(8)) | _u32(dt << _u32(24))
                ct = _u32(ct + dt)
                bt = _u32(bt ^ ct)
                bt = _u32(bt >> _u32(7)) | _u32(bt << _u32(25))
                a[lane], b[lane], c[lane], d[lane] = at, bt, ct, dt
    for word in range(8):
        for lane in range(_LANES):
            nodes[word, lane] = state[word, lane] ^ state[8 + word, lane]


@compiled
def _hash_rows(words: Array, counter: int, last: int, flags: int, found: Array) -> None:
    """Hash each row of ``words`` [n, 16 x blocks] to a node of ``found`` [n, 8]: chunks from number ``counter`` on, or
    with the flag for it parents of two nodes. ``last``: bytes in the last block."""
    blocks = words.shape[1] // 16
    nodes, block = np.empty((8, _LANES), dtype=_u32), np.zeros((16, _LANES), dtype=_u32)
    state = np.empty((16, _LANES), dtype=_u32)
    for start in range(0, words.shape[0], _LANES):
        count = min(_LANES, words.shape[0] - start)
        for word in range(8):
            nodes[word, :] = _FIRST_STATE[word]
        for number in range(blocks):
            for lane in range(count):
                for word in range(16):
                    block[word, lane] = words[start + lane, 16 * number + word]
            now, size = flags, _BLOCK_BYTES
            if not flags & _PARENT:
                now |= (_CHUNK_START if number == 0 else 0) | (_CHUNK_END if number == blocks - 1 else 0)
            if number == blocks - 1:
                size = last
            _compress(nodes, block, counter + start, size, now, state)
        for lane in range(count):
            for word in range(8):
                found[start + lane, word] = nodes[word, lane]


def _leaves(data: bytes, first: int) -> Array:
    """The nodes [n, 8] of these chunks, the first of which has number ``first``; only the last may be short."""
    whole, rest = divmod(len(data), CHUNK_BYTES)
    found = np.empty((whole + bool(rest), 8), dtype=_u32)
    words = np.frombuffer(data, dtype=_u32, count=whole * CHUNK_BYTES // 4).reshape(whole, CHUNK_BYTES // 4)
    _hash_rows(words, first, _BLOCK_BYTES, 0, found[:whole])
    if rest:
        blocks = -(-rest // _BLOCK_BYTES)
        padded = data[-rest:].ljust(blocks * _BLOCK_BYTES, b"\0")
        tail = np.frombuffer(padded, dtype=_u32).reshape(1, 16 * blocks)
        _hash_rows(tail, first + whole, rest - (blocks - 1) * _BLOCK_BYTES, 0, found[whole:])
    return found


def _up(nodes: Array, *, to_root: bool) -> Array:
    """The next level: two nodes make one, and a last one alone goes up as it is."""
    pairs = len(nodes) // 2
    both = nodes[: 2 * pairs].reshape(pairs, 16)
    both.setflags(write=False)  # as views of bytes are: one type, compiled once
    found = np.empty((pairs + len(nodes) % 2, 8), dtype=_u32)
    flags = _PARENT | (_ROOT if to_root else 0)
    _hash_rows(both, 0, _BLOCK_BYTES, flags, found[:pairs])
    found[pairs:] = nodes[2 * pairs :]
    return found


def chunks_of(start: int, end: int) -> tuple[int, int]:
    """First chunk and the one after the last that hold the bytes from ``start`` to before ``end``."""
    return start // CHUNK_BYTES, -(-end // CHUNK_BYTES)


def way_up(payload: bytes, first: int, end: int) -> bytes:
    """The nodes beside the way from chunks ``first`` to before ``end`` to the root, from below, left before right."""
    nodes, way = _leaves(payload, 0), []
    while len(nodes) > 1:
        way += [nodes[i].tobytes() for i in _beside(first, end, len(nodes))]
        nodes = _up(nodes, to_root=False)
        first, end = first // 2, -(-end // 2)
    return b"".join(way)


def _beside(first: int, end: int, count: int) -> list[int]:
    """Which of a level's ``count`` nodes are the missing partners of those from ``first`` to before ``end``."""
    return [first - 1] * (first % 2) + [end] * (end % 2 and end < count)


def hash_of_whole(excerpt: bytes, first: int, size: int, way: bytes) -> bytes:
    """The BLAKE3 hash of the payload of ``size`` bytes that has ``excerpt`` from chunk ``first`` on, if ``way`` is that
    of ``way_up``; of no payload that anybody knows, if it is not. Raises ProtocolError("excerpt") for lengths that can
    not be."""
    count, end = -(-size // CHUNK_BYTES), first + -(-len(excerpt) // CHUNK_BYTES)
    ends_whole = len(excerpt) % CHUNK_BYTES == 0 and end < count
    if not excerpt or not (ends_whole or first * CHUNK_BYTES + len(excerpt) == size):
        raise ProtocolError("excerpt", f"{len(excerpt)} bytes from chunk {first} on, of a payload of {size}")
    if count == 1:
        return encoded_hash(excerpt)
    nodes, taken = _leaves(excerpt, first), 0
    while count > 1:
        partners = []
        for _ in _beside(first, end, count):
            partners.append(np.frombuffer(way[taken : taken + NODE_BYTES].ljust(NODE_BYTES, b"\0"), dtype=_u32))
            taken += NODE_BYTES
        if first % 2:
            nodes = np.vstack([partners.pop(0), nodes])
        nodes = _up(np.vstack([nodes, *partners]), to_root=count == 2)
        first, end, count = first // 2, -(-end // 2), -(-count // 2)
    if taken != len(way):
        raise ProtocolError("excerpt", f"{len(way)} bytes of nodes, {taken} are due")
    found: bytes = nodes[0].tobytes()
    return found


def warm() -> None:
    """Compile, or read from where it was cached; nothing where numba does not work."""
    if COMPILED:
        way_up(bytes(2 * CHUNK_BYTES + 1), 0, 1)
