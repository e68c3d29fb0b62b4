"""Uploads a job's files to the coordinator, and downloads its checkpoint."""

import logging
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from tenacity import Retrying, retry_if_exception, stop_after_attempt, wait_fixed

from sentinel_market.engine.config.spec import StartSection
from sentinel_market.engine.corpus.shards import ShardError, has_local_shards, open_local_shards
from sentinel_market.engine.steps.inputs import list_remaining_shards, list_shards, read_corpus
from sentinel_market.network.chain.market import Market
from sentinel_market.network.transport.client import CoordinatorClient, RequestRefusedError
from sentinel_market.network.transport.progress import BlobCounter, show_transfer
from sentinel_market.node.job.catch_up import CheckpointSource
from sentinel_market.protocol.costs.storage import checkpoint_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.submitter.results.download import download_checkpoint
from sentinel_market.train.output.adapter import Adapter
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError, CoordinatorUnavailableError, MalformedError
from sentinel_market.utils.mapped import Blob
from sentinel_market.utils.version import PROTOCOL_VERSION

log = logging.getLogger(__name__)

_UPLOAD_ATTEMPTS: Final = 20
_RETRY_SECONDS: Final = 1.5
# No upload is retried after these statuses: Payment Required, Gone, Content Too Large and Unprocessable Content.
_FINAL_REFUSALS: Final = (402, 410, 413, 422)


def upload_files(
    coordinator: CoordinatorClient, job_id: str, blobs: Sequence[Blob], *, job_file: bytes, start_from: str = ""
) -> None:
    """Upload the missing blobs. The job file comes last, because the verifier begins when it sees it.

    Args:
        start_from: The id of a job from which the coordinator copies the starting checkpoint.
    """
    missing = [blob for blob in blobs if not coordinator.has_blob(job_id, digest_blob(blob))]
    with show_transfer(coordinator, "Uploading the job", sum(map(len, missing))):
        for blob in missing:
            coordinator.put_blob(job_id, blob)
    coordinator.put_job_file(job_id, job_file, start_from)


def upload_with_retries(
    coordinator: CoordinatorClient, job_id: str, blobs: Sequence[Blob], *, job_file: bytes, start_from: str
) -> None:
    """Try `upload_files` for half a minute. The coordinator learns of a job a moment after it was posted."""
    retrying = Retrying(
        retry=retry_if_exception(
            lambda error: isinstance(error, CoordinatorUnavailableError) and not is_final_refusal(error)
        ),
        stop=stop_after_attempt(_UPLOAD_ATTEMPTS),
        wait=wait_fixed(_RETRY_SECONDS),
        reraise=True,
    )
    retrying(upload_files, coordinator, job_id, blobs, job_file=job_file, start_from=start_from)


class ShardUpload:
    """Uploads the shards of an accepted job during training, in the order in which the job needs them.

    Args:
        data: The file of the job's corpus.

    Attributes:
        is_complete: Whether the last call of `advance` has left nothing to upload.
    """

    def __init__(self, spec: JobSpec, data: bytes) -> None:
        self.is_complete = False
        self._pending: deque[str] = deque()
        self._counter = BlobCounter("", 0)
        self._spec = spec
        self._corpus = read_corpus(spec, data)
        self._fetch = open_local_shards(self._corpus)
        self._last_uploaded: str | None = None

    def advance(self, coordinator: CoordinatorClient, market: Market, job: Job, *, seconds: float) -> None:
        """Upload at least one pending shard, and go on for `seconds`. Start over if the coordinator has lost shards.

        Raises:
            RecoverableError: An upload has failed, or the chain does not answer. The next call repeats it.
        """
        self.is_complete = job.has_ended or not has_local_shards(self._corpus)
        if self.is_complete or not job.is_accepted:
            return
        if self._last_uploaded is None or not coordinator.has_blob(job.id, self._last_uploaded):
            if self._last_uploaded is not None:
                log.warning("Job %d: the coordinator has lost shards of the data. Uploading them again.", job.number)
            record = market.newest_record(job)
            lowest_cursor = 0 if record is None else min(record.cursors, default=0)
            first = list_shards(self._spec, self._corpus, range(1))  # New workers are tested on batch 0.
            self._pending = deque(first + list_remaining_shards(self._spec, self._corpus, lowest_cursor))
            self._counter = BlobCounter("Uploading the shards", len(self._pending))
        deadline = time.monotonic() + seconds
        while self._pending:
            digest = self._pending[0]
            if not coordinator.has_blob(job.id, digest):
                shard = self._fetch(digest)
                if shard is None:
                    raise ShardError(digest, "is damaged on this machine; to rewrite it, repeat `tune` and answer no")
                coordinator.put_blob(job.id, shard)
            self._last_uploaded = self._pending.popleft()
            self._counter.advance()
            if time.monotonic() >= deadline:
                break
        self.is_complete = not self._pending


def fetch_start(history: JobHistory, *, download: bool = False) -> tuple[StartSection, tuple[Blob, ...]]:
    """Choose the checkpoint from which another job continues: the newest, or the best if the verdict demands that.

    The verifier stores only some checkpoints at the coordinator. If the newest one is not stored, it is rebuilt here
    from the updates. The newest stored checkpoint is used instead in two cases: the rebuilt checkpoint would be too
    large to upload, or the job is of an earlier protocol and has a stored checkpoint.

    Args:
        download: Also download a stored checkpoint, for a run on this machine.

    Returns:
        The `start` section of the new job file, and the blobs of a rebuilt checkpoint with the manifest last. After a
        job without a recorded step, the new job starts where that job did.
    """
    spec = history.spec
    job = history.job
    source = CheckpointSource(history.coordinator, job.id, spec)
    number = max(history.checkpoint_records, default=0)
    if history.verdict.distrusts_model:
        log.warning(history.report.describe_verdict())
        best = history.find_best_round()
        number = best.number if best else 0
    trained = [record for record in reversed(history.records[:number]) if record.total_steps]
    stored = next((record for record in trained if source.is_stored(record.checkpoint)), None)
    if trained and stored is not trained[0]:
        fits = spec.data.size + checkpoint_bytes(spec) <= history.coordinator.get_caps().max_unaccepted_job_bytes
        if (fits or download) and (spec.version == PROTOCOL_VERSION or stored is None):
            with suppress(MalformedError):  # With other numerics, the updates may not give the recorded checkpoint.
                blobs = tuple(download_checkpoint(history, number))
                return spec.checkpoint_after(trained[0].cursors, trained[0].checkpoint), blobs
        log.warning(
            "Job %d has %d steps, and its newest stored checkpoint has %d. The new job starts from that checkpoint. "
            "The verifier stores the last one when a job has ended.",
            job.number,
            job.recorded_steps,
            stored.total_steps if stored else 0,
        )
    if stored:
        blobs = tuple(download_checkpoint(history, history.records.index(stored) + 1)) if download else ()
        return spec.checkpoint_after(stored.cursors, stored.checkpoint), blobs
    if not spec.start.checkpoint:
        return spec.start, ()
    # The coordinator can copy only from an accepted job, because closing any other job deletes its blobs.
    coordinator_can_copy = job.is_accepted and source.is_stored(spec.start.checkpoint)
    if coordinator_can_copy and not download:
        return spec.start, ()
    return spec.start, tuple(download_checkpoint(history, 0))


def fetch_adapter(history: JobHistory) -> Adapter:
    """Download the adapter of a job's newest checkpoint. Raises ConfigError if it has none."""
    job = history.job
    model = history.spec.model
    if not model.is_lora:
        raise ConfigError(f"job {job.number} trains all weights, and has no adapter; pass its result as the model")
    if not job.recorded_steps or not history.checkpoint_records:
        raise ConfigError(history.describe_missing_checkpoint())
    *blobs, _ = download_checkpoint(history, history.checkpoint_records[-1], optimizer=False)
    warnings = history.report.describe_doubts()
    if history.verdict.distrusts_model or history.verdict.state in ("settling", "untrained"):
        warnings.append(history.report.describe_verdict())
    if job.recorded_steps < job.terms.steps:
        warnings.append(f"Job {job.number} has completed only {job.recorded_steps} of its {job.terms.steps} steps.")
    adapter = Adapter.from_blobs(f"job {job.number}", history.spec.train_spec, blobs)
    false_updates = history.report_until(history.checkpoint_records[-1]).false_updates
    return replace(adapter, warnings=tuple(warnings), false_updates=false_updates)


def is_final_refusal(error: CoordinatorUnavailableError) -> bool:
    """Return whether the coordinator would refuse the same upload again."""
    return isinstance(error, RequestRefusedError) and error.status in _FINAL_REFUSALS
