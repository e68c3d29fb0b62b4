"""Reads the whole training state of a result, of which the product needs only the weights."""

from collections.abc import Sequence
from pathlib import Path

from sentinel_market.engine.config.spec import ModelSection, TrainSpec
from sentinel_market.engine.models.layout import flat_size
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.train.output.blobs import read_checkpoint_blobs
from sentinel_market.utils.mapped import Blob


def read_checkpoints(folder: Path, spec: TrainSpec, manifest: str) -> list[Checkpoint]:
    """Return the state of each stage in the checkpoint whose manifest has this digest."""
    return decode_checkpoints(spec.model, read_checkpoint_blobs(folder, spec, manifest)[:-1])


def decode_checkpoints(model: ModelSection, blobs: Sequence[Blob]) -> list[Checkpoint]:
    """Return the state in the blob of each stage. Raises MalformedError."""
    sizes = (flat_size(model, stage, len(blobs)) for stage in range(len(blobs)))
    return [Checkpoint.from_bytes(blob, size=size) for blob, size in zip(blobs, sizes, strict=True)]
