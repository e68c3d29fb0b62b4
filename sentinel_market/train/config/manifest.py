"""The manifest, whose digest names a checkpoint of all pipeline stages."""

from __future__ import annotations

from typing import Annotated, Self

from pydantic import Field

from sentinel_market.train.config.spec import Digest
from sentinel_market.utils.blobs import JsonModel, digest_blob
from sentinel_market.utils.errors import MalformedError


def with_manifest(stage_blobs: list[bytes]) -> list[bytes]:
    """Return all blobs of a checkpoint: those of its stages, and then their manifest."""
    return [*stage_blobs, CheckpointManifest(stages=tuple(map(digest_blob, stage_blobs))).to_bytes()]


class CheckpointManifest(JsonModel):
    """The index of a checkpoint: the digest of each stage's `engine.checkpoint.Checkpoint`."""

    stages: Annotated[tuple[Digest, ...], Field(min_length=1, max_length=128)]

    @classmethod
    def for_stages(cls, data: bytes, num_stages: int) -> Self:
        """Parse an untrusted manifest for a run with `num_stages` stages. Raises MalformedError."""
        manifest = cls.from_bytes(data)
        if len(manifest.stages) != num_stages:
            raise MalformedError(f"the checkpoint has {len(manifest.stages)} stages, and the run has {num_stages}")
        return manifest
