"""The manifest, whose digest names a checkpoint of all pipeline stages."""

import json
import operator
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Final, Self

from pydantic import Field

from sentinel_market.engine.config.spec import Digest
from sentinel_market.utils.blobs import JsonModel, digest_blob
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.mapped import Blob

MAX_HEADER_BYTES: Final = 1024
"""The header of a stage's blob is within this many of its first bytes."""


def with_manifest(stage_blobs: Sequence[Blob], updates: Sequence[str] = ()) -> list[Blob]:
    """Return all blobs of a checkpoint: one for each stage, and then the manifest."""
    weights = [digest_blob(memoryview(blob)[find_weights_offset(blob) :]) for blob in stage_blobs]
    stages = [digest_blob(blob) for blob in stage_blobs]
    manifest = CheckpointManifest(stages=tuple(stages), updates=tuple(updates), weights=tuple(weights))
    return [*stage_blobs, manifest.to_bytes()]


def find_weights_offset(prefix: Blob) -> int:
    """Return where the weights begin in a stage's blob, from its untrusted first bytes. They fill the rest of the blob.

    Raises:
        MalformedError: The bytes have no such header.
    """
    # A safetensors file begins with the size of its JSON header, in 8 bytes.
    header_end = min(8 + int.from_bytes(prefix[:8], "little"), MAX_HEADER_BYTES)
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        offset = json.loads(bytes(prefix[8:header_end]))["weights"]["data_offsets"][0]
        if isinstance(offset, int) and offset >= 0:
            return header_end + offset
    raise MalformedError("the bytes do not begin like a checkpoint")


class CheckpointManifest(JsonModel):
    """The index of a checkpoint.

    Attributes:
        stages: The digest of each stage's `steps.checkpoint.Checkpoint`.
        updates: The digest of each stage's merged update. Applying these updates to the previous checkpoint gives
            this checkpoint.
        weights: The digest of the fp32 weights at the end of each stage's blob, so that they can be downloaded and
            verified without the optimizer state. Manifests before protocol 31 have none.
    """

    stages: Annotated[tuple[Digest, ...], Field(min_length=1, max_length=128)]
    updates: Annotated[tuple[Digest, ...], Field(max_length=128, exclude_if=operator.not_)] = ()
    weights: Annotated[tuple[Digest, ...], Field(max_length=128, exclude_if=operator.not_)] = ()

    @classmethod
    def for_stages(cls, data: Blob, num_stages: int) -> Self:
        """Parse an untrusted manifest for a run with `num_stages` stages. Raises MalformedError."""
        manifest = cls.from_bytes(data)
        if len(manifest.stages) != num_stages:
            raise MalformedError(f"the checkpoint has {len(manifest.stages)} stages, and the run has {num_stages}")
        if len(manifest.updates) not in (0, num_stages):
            raise MalformedError(f"the checkpoint names {len(manifest.updates)} updates for {num_stages} stages")
        if len(manifest.weights) not in (0, num_stages):
            raise MalformedError(f"the checkpoint names the weights of {len(manifest.weights)} of {num_stages} stages")
        return manifest
