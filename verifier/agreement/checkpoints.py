"""Checkpoints: at the end of an epoch each primary stores the new weights and moments of its stages. The digest of a
manifest that names the weights goes into the record."""

from __future__ import annotations

import json
from collections.abc import Iterable

import blake3

from sentinel_market.ports import BlobStore

VERSION = 2


def manifest(job_id: int, step: int, epoch: int, new_weights: Iterable[bytes]) -> bytes:
    """Canonical JSON. ``new_weights``: their hash for each stage, which is the digest of the blob."""
    stages = [{"weights": digest.hex()} for digest in new_weights]
    content = {"version": VERSION, "job": job_id, "step": step, "epoch": epoch, "stages": stages}
    return json.dumps(content, sort_keys=True, separators=(",", ":")).encode()


def manifest_hash(data: bytes) -> bytes:
    """32 bytes: ``StepBody.checkpoint`` and the blob's digest."""
    return blake3.blake3(data).digest()


def read_back(store: BlobStore, checkpoint: bytes, new_weights: Iterable[bytes]) -> None:
    """Fetch the manifest and the weights of every stage. Raises PeerGone where one is not served."""
    for digest in (checkpoint, *new_weights):
        store.get(digest.hex())
