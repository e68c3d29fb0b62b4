"""Reads the whole training state of a result, of which the product needs only the weights."""

from __future__ import annotations

from pathlib import Path

from sentinel_market.engine.config.spec import TrainSpec
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.train.output.blobs import decode_checkpoints, read_checkpoint_blobs


def read_checkpoints(folder: Path, spec: TrainSpec, manifest: str) -> list[Checkpoint]:
    """Return the state of each stage in the checkpoint whose manifest has this digest."""
    return decode_checkpoints(spec.model, read_checkpoint_blobs(folder, spec, manifest)[:-1])
