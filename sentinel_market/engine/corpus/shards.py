"""The shards of a large corpus: writing them as a stream, keeping them on this machine, and reading them.

A shard has `config.spec.shard_rows` rows, which `shard_codec` compresses. The machine that has prepared a corpus keeps
all its shards in one file, which begins with the offset and the size of each.

The spec limits a shard's size, or else a job could make a step's download slow enough to get its worker dropped.
"""

import os
import struct
import tempfile
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO, Final

import numpy as np
import torch

from sentinel_market.engine.config.spec import MAX_SHARDS, shard_rows
from sentinel_market.engine.corpus.sequences import Corpus, Sequences
from sentinel_market.engine.corpus.shard_codec import decode_shard, encode_shard
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError, MalformedError
from sentinel_market.utils.files import cache_folder, disk_errors, is_file
from sentinel_market.utils.mapped import Blob

Fetch = Callable[[str], Blob | None]
"""Returns the blob with a digest, or None if it is absent. It may raise MalformedError if the blob is too large."""

PARALLEL_DOWNLOADS: Final = 16
"""This many shards are downloaded at a time, because an update of local steps can read hundreds."""
_RAW_POSITION_BYTES: Final = 8
"""While the rows are shuffled, each position has an int32 token and an int32 target."""
_INDEX_ENTRY: Final = struct.Struct("<QI")
_CACHED_SHARDS: Final = 16
_MAX_KEPT_SHARDS: Final = 32
"""About this many shards' worth of rows, at most, stay in the `Corpus` itself. The loss check samples from them.

With only a few rows there, a cheat could harm the model on all other data and still pass that check.
"""


class ShardError(ConfigError):
    """A shard of the run's data cannot be used."""

    def __init__(self, digest: str, problem: str) -> None:
        super().__init__(f"the shard {digest[:16]} of the data {problem}")
        self.digest = digest


class MissingShardError(ShardError):
    """A shard is absent. On a network, its upload may still come."""

    def __init__(self, digest: str) -> None:
        super().__init__(digest, "is missing")


@dataclass(frozen=True)
class TrainingRows:
    """The training rows of a corpus. See `Corpus.train`, `Corpus.shards` and `Corpus.shard_bytes`."""

    unsharded: Sequences
    shards: tuple[str, ...] = ()
    shard_bytes: int = 0


@disk_errors()
def write_shards(blocks: Iterable[Sequences], seq_len: int, *, seed: int) -> TrainingRows:
    """Shuffle the rows of all blocks on disk, and cut them into shards.

    Returns:
        The shards, and the remaining rows. Those are a sample of the data that every machine has: about
        a sixteenth of the rows, at least one shard's worth, and at most about 2 million tokens.

    Raises:
        ConfigError: The data needs more than `MAX_SHARDS` shards.
        DiskError: The disk is full. Nothing stays on it.
    """
    size = shard_rows(seq_len)
    row_bytes = _RAW_POSITION_BYTES * seq_len
    _folder().mkdir(parents=True, exist_ok=True, mode=0o700)
    with tempfile.TemporaryFile(dir=_folder()) as spill, tempfile.TemporaryDirectory(dir=_folder()) as staging:
        for block in blocks:
            spill.write(_to_raw_rows(block))
            if spill.tell() > MAX_SHARDS * size * row_bytes:
                raise ConfigError(
                    f"the data has more than {MAX_SHARDS * size * seq_len:,} tokens; pass a smaller --tokens"
                )
        spill.flush()
        # Unlike NumPy's newer generators, this one gives the same numbers in every version.
        order = np.random.RandomState(seed % 2**32).permutation(spill.tell() // row_bytes)
        num_full = len(order) // size
        num_kept = 1 + min(num_full // 16, _MAX_KEPT_SHARDS)
        num_sharded = max(0, num_full - num_kept) * size

        digests = []
        largest = 0
        index = bytearray()
        path = Path(staging) / "shards"
        with path.open("wb") as file:
            file.seek(num_sharded // size * _INDEX_ENTRY.size)
            for start in range(0, num_sharded, size):
                shard = encode_shard(_read_raw_rows(spill, order[start : start + size], seq_len))
                index += _INDEX_ENTRY.pack(file.tell(), len(shard))
                file.write(shard)
                digests.append(digest_blob(shard))
                largest = max(largest, len(shard))
            file.seek(0)
            file.write(index)
        path.replace(_shard_file(digests))
        return TrainingRows(_read_raw_rows(spill, order[num_sharded:], seq_len), tuple(digests), largest)


def open_local_shards(corpus: Corpus) -> Fetch:
    """Return a reader of the shards that `write_shards` has kept on this machine. A damaged shard counts as absent."""
    path = _shard_file(corpus.shards)
    entries = {digest: index * _INDEX_ENTRY.size for index, digest in enumerate(corpus.shards)}

    def fetch(digest: str) -> bytes | None:
        file_size = path.stat().st_size if is_file(path) else 0
        if file_size < len(corpus.shards) * _INDEX_ENTRY.size:
            return None
        with path.open("rb") as file:
            offset, size = _INDEX_ENTRY.unpack(os.pread(file.fileno(), _INDEX_ENTRY.size, entries[digest]))
            # The index can be damaged too.
            data = os.pread(file.fileno(), min(size, corpus.shard_bytes), min(offset, file_size))
        return data if digest_blob(data) == digest else None

    return fetch


def has_local_shards(corpus: Corpus) -> bool:
    """Return whether the corpus has no shards, or this machine has their file."""
    return not corpus.shards or is_file(_shard_file(corpus.shards))


def make_shard_reader(fetch: Fetch, *, seq_len: int, vocab_size: int, max_bytes: int) -> Callable[[str], Sequences]:
    """Return a function that fetches and checks an untrusted shard, or raises ShardError. It caches the last few."""

    @lru_cache(maxsize=_CACHED_SHARDS)
    def read(digest: str) -> Sequences:
        too_large = f"has more than {max_bytes:,} bytes"
        try:
            data = fetch(digest)
        except MalformedError:
            raise ShardError(digest, too_large) from None
        if data is None:
            raise MissingShardError(digest)
        if len(data) > max_bytes:
            raise ShardError(digest, too_large)
        try:
            shard = decode_shard(data, seq_len)
        except MalformedError as error:
            raise ShardError(digest, str(error)) from None
        problem = shard.find_problem(seq_len, vocab_size)
        if problem:
            raise ShardError(digest, problem)
        return shard

    return read


def _folder() -> Path:
    return cache_folder() / "shards"


def _shard_file(digests: Sequence[str]) -> Path:
    return _folder() / digest_blob("".join(digests).encode())


def _to_raw_rows(block: Sequences) -> memoryview:
    rows = np.stack([block.tokens, block.targets], axis=1)
    return rows.astype("<i4", copy=False).data


def _read_raw_rows(file: BinaryIO, indices: Iterable[int], seq_len: int) -> Sequences:
    row_bytes = _RAW_POSITION_BYTES * seq_len
    data = b"".join(os.pread(file.fileno(), row_bytes, int(index) * row_bytes) for index in indices)
    values = np.frombuffer(data, "<i4").astype(np.int32)
    rows = torch.from_numpy(values).view(-1, 2, seq_len)
    return Sequences(rows[:, 0], rows[:, 1])
