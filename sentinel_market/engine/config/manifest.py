"""The manifest, whose digest names a checkpoint of all pipeline stages."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import Annotated, Self

from pydantic import Field

from sentinel_market.engine.config.spec import Digest
from sentinel_market.utils.blobs import JsonModel, digest_blob
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.mapped import Blob


def with_manifest(stage_blobs: Sequence[Blob], updates: Sequence[str] = ()) -> list[Blob]:
    """Return all blobs of a checkpoint: one for each stage, and then the manifest."""
    manifest = CheckpointManifest(stages=tuple(map(digest_blob, stage_blobs)), updates=tuple(updates))
    return [*stage_blobs, manifest.to_bytes()]


class CheckpointManifest(JsonModel):
    """The index of a checkpoint.

    Attributes:
        stages: The digest of each stage's `steps.checkpoint.Checkpoint`.
        updates: In a swarm, the digest of each stage's merged update. Applying these updates to the previous
            checkpoint gives this checkpoint.
    """

    stages: Annotated[tuple[Digest, ...], Field(min_length=1, max_length=128)]
    updates: Annotated[tuple[Digest, ...], Field(max_length=128, exclude_if=operator.not_)] = ()

    @classmethod
    def for_stages(cls, data: Blob, num_stages: int) -> Self:
        """Parse an untrusted manifest for a run with `num_stages` stages. Raises MalformedError."""
        manifest = cls.from_bytes(data)
        if len(manifest.stages) != num_stages:
            raise MalformedError(f"the checkpoint has {len(manifest.stages)} stages, and the run has {num_stages}")
        if len(manifest.updates) not in (0, num_stages):
            raise MalformedError(f"the checkpoint names {len(manifest.updates)} updates for {num_stages} stages")
        return manifest
