"""Reads and writes `blobs/` in a result folder: the checkpoint with its optimizer state.

The blobs are needed to continue training or to verify the result, but not by `transformers`.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from torch import Tensor

from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.engine.config.spec import ModelSection, TrainSpec
from sentinel_market.engine.models.architecture import require_valid_architecture
from sentinel_market.engine.models.layout import flat_size
from sentinel_market.engine.steps.checkpoint import Checkpoint, checkpoint_file_bytes
from sentinel_market.train.output.record import RunRecord
from sentinel_market.train.output.weights import trained_tensors
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.mapped import Blob, read_mapped

BLOBS_FOLDER: Final = "blobs"
_MAX_MANIFEST_BYTES: Final = 1 << 16


def read_checkpoint_blobs(folder: Path, spec: TrainSpec, manifest: str) -> list[Blob]:
    """Return the blob of each stage, and last the manifest with this digest. Raises ConfigError, MalformedError."""
    require_valid_architecture(spec.model)
    manifest_blob = read_blob(folder, manifest, max_bytes=_MAX_MANIFEST_BYTES)
    digests = CheckpointManifest.for_stages(manifest_blob, spec.parallelism.stages).stages
    blobs = []
    for stage, digest in enumerate(digests):
        num_weights = flat_size(spec.model, stage, len(digests))
        blobs.append(read_blob(folder, digest, max_bytes=checkpoint_file_bytes(num_weights)))
    return [*blobs, manifest_blob]


def list_checkpoint_blobs(folder: Path, manifest: str) -> list[str]:
    """Return the digests of a checkpoint's blobs, with that of its manifest. Raises ConfigError, MalformedError."""
    manifest_blob = read_blob(folder, manifest, max_bytes=_MAX_MANIFEST_BYTES)
    return [*CheckpointManifest.from_bytes(bytes(manifest_blob)).stages, manifest]


def read_trained(folder: Path, record: RunRecord) -> dict[str, Tensor]:
    """Return the trained tensors in the checkpoint of a result. Raises ConfigError, MalformedError."""
    return decode_trained(record.spec.model, read_checkpoint_blobs(folder, record.spec, record.checkpoint)[:-1])


def decode_trained(model: ModelSection, blobs: Sequence[Blob]) -> dict[str, Tensor]:
    """Return the trained tensors in the blobs of all stages, by their names in a file. Raises MalformedError."""
    return trained_tensors(model, [checkpoint.weights for checkpoint in decode_checkpoints(model, blobs)])


def decode_checkpoints(model: ModelSection, blobs: Sequence[Blob]) -> list[Checkpoint]:
    """Return the state in the blob of each stage. Raises MalformedError."""
    sizes = (flat_size(model, stage, len(blobs)) for stage in range(len(blobs)))
    return [Checkpoint.from_bytes(blob, size=size) for blob, size in zip(blobs, sizes, strict=True)]


def read_blob(folder: Path, digest: str, *, max_bytes: int) -> Blob:
    """Return a blob of a result. Raises ConfigError if it is missing or has another digest."""
    path = folder / BLOBS_FOLDER / digest
    if not path.is_file():
        raise ConfigError(f"{path} is missing; get the folder again")
    if path.stat().st_size <= max_bytes:
        data = read_mapped(path)
        if digest_blob(data) == digest:
            return data
    raise ConfigError(f"{path} is damaged; get the folder again")


def write_blob(folder: Path, data: Blob) -> None:
    """Add a blob to a result that is being written."""
    (folder / BLOBS_FOLDER).mkdir(parents=True, exist_ok=True)
    (folder / BLOBS_FOLDER / digest_blob(data)).write_bytes(data)
