"""Remembers the rows in each corpus's training set, so that no later stage of a run validates on them.

`data.prepare` saves one file for each corpus in the cache, named by the corpus's digest. The file is int64 of shape
[n, 2]. Each entry has the key of a group's fingerprint or row digest, and the group's `num_omitted`. Training reads a
text from its beginning, so the smallest such number tells how many of the text's last tokens are still untrained.
The file is compressed with zlib, whose checksum reveals damage.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from sentinel_market.train.data.report import DataReport
from sentinel_market.train.data.splitting import find_common_prefixes
from sentinel_market.train.data.tokenization.documents import DocumentGroup
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import cache_folder, write_atomically


def encode_trained(groups: Iterable[DocumentGroup]) -> bytes:
    """Return the file's entries for these training groups."""
    entries = [(key, group.num_omitted) for group in groups for key in _list_keys(group)]
    return np.array(entries, np.int64).tobytes()


def save_trained(corpus_digest: str, blocks: Iterable[bytes]) -> None:
    """Write a corpus's file, given the result of `encode_trained` for each block of its training set."""
    with suppress(FileNotFoundError):  # Another run on the same data has just written the file.
        write_atomically(_path(corpus_digest), zlib.compress(b"".join(blocks)))


def separate_trained(
    groups: Sequence[DocumentGroup], corpus_digests: Iterable[str], report: DataReport
) -> tuple[list[DocumentGroup], list[DocumentGroup]]:
    """Return the groups that are in the training set of any of these corpora, and the other groups.

    A text whose end is untrained is divided between the two. A chat counts as trained if one of its answers is trained,
    unless that answer belongs to a common opening, such as a greeting. The report counts the trained groups.

    Raises:
        ConfigError: The file of a corpus is missing or damaged.
    """
    keys = [key for group in groups for key in _list_keys(group)]
    untrained_tokens: dict[int, int] = {}
    for digest in corpus_digests:
        try:
            entries = np.frombuffer(zlib.decompress(_path(digest).read_bytes()), np.int64).reshape(-1, 2)
        except (OSError, zlib.error):
            raise ConfigError(
                f"{_path(digest)} is missing or damaged, so the rows on which an earlier stage has trained are "
                "unknown; repeat that stage's command with --dry-run and a new --out, or start a new stage "
                "with --validation 0"
            ) from None
        for key, count in entries[np.isin(entries[:, 0], keys)].tolist():
            untrained_tokens[key] = min(count, untrained_tokens.get(key, count))

    common = find_common_prefixes(groups)
    trained, untrained = [], []
    for group in groups:
        own = ({*group.fingerprints} - common) | {group.fingerprints[-1], group.row_digest}
        count = min(untrained_tokens.get(_key(fingerprint), group.num_tokens) for fingerprint in own)
        if count == group.num_tokens:
            untrained.append(group)
        elif count and group.is_text:
            beginning, end = group.split_end(count)
            trained.append(beginning)
            untrained.append(end)
        else:
            trained.append(group)
    if trained:
        report.notes["an earlier stage has trained on the text, so it cannot serve for validation"] += len(trained)
    return trained, untrained


def _list_keys(group: DocumentGroup) -> Iterable[int]:
    return map(_key, (*group.fingerprints, group.row_digest))


def _key(fingerprint: bytes) -> int:
    return int.from_bytes(fingerprint[:7])


def _path(corpus_digest: str) -> Path:
    return cache_folder() / "trained-rows" / corpus_digest
