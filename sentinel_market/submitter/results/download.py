"""Downloads a job's checkpoints, with or without their optimizer state.

A record on the chain names a manifest, which names each stage's blob and the weights at its end. So either can be
verified. The coordinator's client resumes a single blob, and `CheckpointDownload` keeps the finished ones.
"""

import shutil
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Self

from torch import Tensor

from sentinel_market.engine.config.manifest import (
    MAX_HEADER_BYTES,
    CheckpointManifest,
    find_weights_offset,
    with_manifest,
)
from sentinel_market.engine.models.architecture import require_valid_architecture
from sentinel_market.engine.models.base_model import require_base_model
from sentinel_market.engine.models.layout import get_parameter_specs
from sentinel_market.engine.steps.checkpoint import checkpoint_file_bytes
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.network.retry import retry_outages
from sentinel_market.network.transport.progress import show_transfer
from sentinel_market.node.job.catch_up import BlobMissingError, CheckpointSource
from sentinel_market.node.job.outbox import read_blob, store_blob
from sentinel_market.protocol.job import JobSpec
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.train.output.blobs import WEIGHT_BYTES
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.files import cache_folder
from sentinel_market.utils.mapped import Blob, join_blob

_KEEP_SECONDS: Final = 7 * 86_400
"""A download deletes the cached blobs of other jobs that have been idle this long."""


class CheckpointDownload:
    """Downloads checkpoints of one job. Use it as a context manager.

    Finished blobs stay in the cache folder until the block ends without an error, so a restart repeats none of them.

    Args:
        optimizer: Whether the optimizer state is needed too.
    """

    def __init__(self, history: JobHistory, *, optimizer: bool) -> None:
        require_valid_architecture(history.spec.model)
        self._history = history
        self._optimizer = optimizer
        self._folder = cache_folder() / "pulls" / history.job.id
        self._source = _KeepingSource(history.coordinator, history.job.id, history.spec, self._folder)

    def __enter__(self) -> Self:
        for other in self._folder.parent.glob("*"):
            with suppress(OSError):  # Another process may have deleted it.
                if other != self._folder and other.stat().st_mtime < time.time() - _KEEP_SECONDS:
                    shutil.rmtree(other)
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            shutil.rmtree(self._folder, ignore_errors=True)

    def fetch(self, record: int, known_weights: Sequence[Blob] = ()) -> list[Blob]:
        """Return the blob of each stage or only its weights, and last the manifest. A short outage is waited out.

        A checkpoint that was not uploaded is rebuilt from an earlier one and the updates since. That needs the
        optimizer state, so such a checkpoint is always whole.

        Args:
            record: The record's number. With 0, it is the checkpoint from which the job starts.
            known_weights: The verified weights of each stage, if this machine has them. Then only the rest is fetched.

        Raises:
            CoordinatorUnavailableError: The coordinator stays away, or lacks a blob (BlobMissingError).
            MalformedError: The records do not fit the job.
        """
        blobs = retry_outages(partial(self._try_fetch, record, known_weights))
        if blobs is None:
            raise _missing(self._history, f"the checkpoint of record {record}")
        return blobs

    def _try_fetch(self, record: int, known_weights: Sequence[Blob]) -> list[Blob] | None:
        """Like `fetch`, but return None for a missing blob, so that `retry_outages` does not wait for it."""
        history = self._history
        spec = history.spec
        checkpoint = history.records[record - 1].checkpoint if record else spec.start.checkpoint
        layouts = [_Layout(spec, stage) for stage in range(spec.parallelism.stages)]
        is_initial = not spec.start.checkpoint and not any(earlier.total_steps for earlier in history.records[:record])
        with suppress(BlobMissingError):
            # The initial state follows from the seed, so it is available even after its manifest was deleted.
            if is_initial and not history.coordinator.has_blob(history.job.id, checkpoint):
                return with_manifest([self._rebuild(layout, record) for layout in layouts])
            manifest = self._source.read_manifest(checkpoint)
            blobs = []
            for layout in layouts:
                blob = None
                if known_weights:
                    blob = self._add_optimizer(layout, manifest, known_weights[layout.stage])
                elif manifest.weights and not self._optimizer:
                    blob = self._fetch_weights(layout, manifest)
                blobs.append(blob or self._rebuild(layout, record))
            return [*blobs, manifest.to_bytes()]
        return None

    def _fetch_weights(self, layout: StageLayout, manifest: CheckpointManifest) -> Blob | None:
        """Return the weights of a stage, or None if its blob is not stored."""
        digest = manifest.stages[layout.stage]
        weights_digest = manifest.weights[layout.stage]
        kept = read_blob(self._folder, weights_digest)
        if kept:
            return kept
        start = self._find_weights(layout, digest)
        if start is None:
            return None
        size = WEIGHT_BYTES * layout.size
        coordinator = self._history.coordinator
        with show_transfer(coordinator, f"Downloading the weights of stage {layout.stage}", size):
            blob = coordinator.get_range(
                self._history.job.id, digest, start=start, size=size, range_digest=weights_digest
            )
        return _keep(self._folder, blob)

    def _add_optimizer(self, layout: StageLayout, manifest: CheckpointManifest, weights: Blob) -> Blob | None:
        """Return the whole blob of a stage, or None if it is not stored or has arrived damaged."""
        digest = manifest.stages[layout.stage]
        kept = read_blob(self._folder, digest)
        if kept:
            return kept
        size = self._find_weights(layout, digest)
        if size is None:
            return None
        coordinator = self._history.coordinator
        with show_transfer(coordinator, f"Downloading the optimizer state of stage {layout.stage}", size):
            rest = coordinator.get_range(self._history.job.id, digest, start=0, size=size, range_digest=None)
        if rest is None or digest_blob(rest, weights) != digest:
            return None
        return _keep(self._folder, join_blob([rest, weights]))

    def _find_weights(self, layout: StageLayout, digest: str) -> int | None:
        """Return the offset of the weights in a stored blob, or None. A false offset fails a later digest."""
        job_id = self._history.job.id
        header = self._history.coordinator.get_range(job_id, digest, start=0, size=MAX_HEADER_BYTES, range_digest=None)
        with suppress(MalformedError):
            return min(find_weights_offset(header or b""), checkpoint_file_bytes(layout.size))
        return None

    def _rebuild(self, layout: StageLayout, record: int) -> Blob:
        with show_transfer(self._history.coordinator, f"Downloading the checkpoint of stage {layout.stage}"):
            state = self._source.rebuild(layout, reversed(self._history.records[:record]))
        return join_blob(state.to_parts())  # A large blob goes to the disk, so only one stage is in memory at a time.


class _KeepingSource(CheckpointSource):
    """A source that stores its downloads in its directory."""

    def _download(self, digest: str, max_bytes: int) -> Blob | None:
        assert self.directory is not None
        return _keep(self.directory, super()._download(digest, max_bytes))


def _keep(folder: Path, blob: Blob | None) -> Blob | None:
    if blob is not None:
        with suppress(FileNotFoundError):  # Another download of the same job has just ended, and deleted the folder.
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            store_blob(folder, blob)
    return blob


def download_checkpoint(history: JobHistory, record: int, *, optimizer: bool = True) -> list[Blob]:
    """Return the blobs of one checkpoint. See `CheckpointDownload.fetch`."""
    with CheckpointDownload(history, optimizer=optimizer) as download:
        return download.fetch(record)


class _Layout(StageLayout):
    """A stage without its model. Its initial state needs the base model only if some of its weights train."""

    def __init__(self, spec: JobSpec, stage: int) -> None:
        num_stages = spec.parallelism.stages
        super().__init__(spec.model, stage, num_stages, get_parameter_specs(spec.model, stage, num_stages))

    def initial_weights(self, seed: int) -> Tensor:
        if self.section.method == "full" or self.section.trainable_tokens:
            require_base_model(self.section, self.stage, self.num_stages)
        return super().initial_weights(seed)


def _missing(history: JobHistory, name: str) -> BlobMissingError:
    way_out = "try again while the job's verifier runs, because it uploads what it still has"
    if not history.spec.rounds.keep_history:
        way_out += ", but earlier checkpoints and updates are kept only in a job with --keep-history"
    return BlobMissingError(f"the coordinator does not have {name} of job {history.job.number}; {way_out}")
