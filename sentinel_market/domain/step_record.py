"""The lists behind a step record and their digests. SHA-256 over a canonical byte form; integers and bytes only.

A list is hashed as: a tag, the number of rows (u32), then each row as length-prefixed fields. No two different
lists share a byte form.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

Field = int | bytes | str

GENESIS = hashlib.sha256(b"sentinel genesis").digest()
"""``previous`` of the record of step 0."""
NONE = bytes(32)


def digest_rows(tag: str, rows: Iterable[Sequence[Field]]) -> bytes:
    """32 bytes that bind a tag and a list of rows."""
    listed = [tuple(row) for row in rows]
    out = hashlib.sha256()
    _feed(out, tag)
    out.update(len(listed).to_bytes(4, "big"))
    for row in listed:
        out.update(len(row).to_bytes(4, "big"))
        for field in row:
            _feed(out, field)
    return out.digest()


def _feed(out: hashlib._Hash, field: Field) -> None:
    if isinstance(field, int):
        kind, data = b"i", field.to_bytes(16, "big", signed=True)
    elif isinstance(field, bytes):
        kind, data = b"b", field
    else:
        kind, data = b"s", field.encode()
    out.update(kind + len(data).to_bytes(8, "big") + data)


def accepted_set_digest(commitments: Iterable[bytes]) -> bytes:
    """``StageGradient.acceptedSet``: the ordered union over drivers, in seat order."""
    return digest_rows("accepted", [(c,) for c in commitments])


@dataclass(frozen=True, slots=True)
class StageSum:
    """One replica's sum as the primary accepted it."""

    slot: int
    session: int
    count: int
    accepted_set: bytes
    gradient_hash: bytes
    microbatches: tuple[int, ...]


def gradient_set_digest(sums: Iterable[StageSum]) -> bytes:
    """``AggregateCommitment.gradientSet``."""
    return digest_rows("sums", [(s.slot, s.session, s.count, s.accepted_set, s.gradient_hash) for s in sums])


@dataclass(frozen=True, slots=True)
class WorkDone:
    """The microbatches in one sum of a step, with repeats, and the account that held the slot."""

    account: str
    slot: int
    microbatches: tuple[int, ...]


@dataclass(frozen=True, kw_only=True, slots=True)
class StepBody:
    """What a record says beside pay. ``previous``: the digest of the record before. ``new_weights``, ``new_states``:
    a hash for each stage. ``checkpoint``: the hash of its manifest, at the end of an epoch or of the training.
    ``block``: the hash of the block that the seats decided."""

    previous: bytes = GENESIS
    block: bytes = NONE
    work: tuple[WorkDone, ...] = ()
    new_weights: tuple[bytes, ...] = ()
    new_states: tuple[bytes, ...] = ()
    checkpoint: bytes = NONE

    def digest(self) -> bytes:
        """``StepRecord.rest``."""
        head = (self.previous, self.block, self.checkpoint)
        work: list[Sequence[Field]] = [(one.account, one.slot, *one.microbatches) for one in self.work]
        return digest_rows("body", [head, self.new_weights, self.new_states, *work])
