"""Reads and writes `blobs/` in a result directory: the checkpoint with its optimizer state, and any updates.

They are needed to resume training or to verify the result, but not by `transformers`.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.protocol.messages import MAX_INDEX_BYTES
from sentinel_market.submitter.receipt import BEST_FOLDER, ResultReceipt, read_receipt
from sentinel_market.train.config.manifest import CheckpointManifest
from sentinel_market.train.config.spec import ModelSection, StartSection
from sentinel_market.train.engine.checkpoint import Checkpoint, max_checkpoint_bytes
from sentinel_market.train.models.architecture import require_valid_architecture
from sentinel_market.train.models.layout import flat_size
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError, MalformedError

BLOBS_FOLDER: Final = "blobs"


def read_start(folder: Path, *, best: bool = False) -> tuple[StartSection, list[bytes]]:
    """Return the `start` section of a job that continues a result, and its blobs with the manifest last.

    Args:
        best: Start from the checkpoint with the lowest held-out loss, and not from the last.

    Raises:
        ConfigError: The folder is not a result, or its checkpoint is missing or damaged.
    """
    if best and read_receipt(folder).has_best:
        folder = folder / BEST_FOLDER
    receipt = read_receipt(folder)
    blobs = _read_stage_blobs(folder, receipt.spec, receipt.checkpoint)
    blobs.append(read_blob(folder, receipt.checkpoint, max_bytes=MAX_INDEX_BYTES))
    return start_after(receipt.spec, receipt), blobs


def start_after(spec: JobSpec, record: RoundRecord | ResultReceipt) -> StartSection:
    """Return the `start` section of a job that continues `spec` from the checkpoint of a record or of a result."""
    # The new job starts after the last batch that any replica has read, so that no batch comes twice in an epoch.
    batches = max(record.cursors, default=0) * spec.parallelism.replicas
    return StartSection(
        checkpoint=record.checkpoint,
        steps=spec.start.steps + sum(record.cursors),
        sequences=spec.start.sequences + batches * spec.training.batch_size,
    )


def read_checkpoints(folder: Path, spec: JobSpec, manifest: str) -> list[Checkpoint]:
    """Return the state of each stage. `manifest` is the manifest's digest. Raises ConfigError, MalformedError."""
    return decode_checkpoints(spec.model, _read_stage_blobs(folder, spec, manifest))


def decode_checkpoints(model: ModelSection, blobs: Sequence[bytes]) -> list[Checkpoint]:
    """Return the state in the blob of each stage. Raises MalformedError."""
    sizes = (flat_size(model, stage, len(blobs)) for stage in range(len(blobs)))
    return [Checkpoint.from_bytes(blob, size=size) for blob, size in zip(blobs, sizes, strict=True)]


def _stage_blob_limits(spec: JobSpec, manifest: bytes) -> list[tuple[str, int]]:
    """Return the digest and the size limit of each stage's blob. Raises ConfigError, MalformedError."""
    require_valid_architecture(spec.model)
    digests = CheckpointManifest.from_bytes(manifest).stages
    if len(digests) != spec.parallelism.stages:
        raise MalformedError(f"a checkpoint has {len(digests)} stages, and its job has {spec.parallelism.stages}")
    sizes = (flat_size(spec.model, stage, len(digests)) for stage in range(len(digests)))
    return [(digest, max_checkpoint_bytes(size)) for digest, size in zip(digests, sizes, strict=True)]


def read_blob(folder: Path, digest: str, *, max_bytes: int) -> bytes:
    """Return a blob of a result. Raises ConfigError if it is missing or has another digest."""
    path = folder / BLOBS_FOLDER / digest
    if not path.is_file():
        raise ConfigError(f"{path} is missing; get the folder again")
    if path.stat().st_size > max_bytes or digest_blob(data := path.read_bytes()) != digest:
        raise ConfigError(f"{path} is damaged; get the folder again")
    return data


def write_blob(folder: Path, data: bytes) -> None:
    """Add a blob to a result that is being written."""
    (folder / BLOBS_FOLDER).mkdir(parents=True, exist_ok=True)
    (folder / BLOBS_FOLDER / digest_blob(data)).write_bytes(data)


def _read_stage_blobs(folder: Path, spec: JobSpec, manifest: str) -> list[bytes]:
    limits = _stage_blob_limits(spec, read_blob(folder, manifest, max_bytes=MAX_INDEX_BYTES))
    return [read_blob(folder, digest, max_bytes=limit) for digest, limit in limits]
