"""Fetch the shards of each awaited step, so that no worker is blamed for a shard that is missing or malformed.

The submitter uploads the shards during training. A malformed shard ends the job, and a missing shard has these effects:

1. The job is *starved*. The round and the workers' clocks stand still for `SHARD_WAIT_SECONDS`.
2. The round goes on without the replicas that lack data, until a record has paid the finished steps.
3. The job is *suspended*. The workers leave without blame, and the loop ends, which unloads the model.
4. `verifier.jobs.table` resumes the job when the shard arrives. The contract closes a job that has no worker for a day.
"""

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from sentinel_market.engine.corpus.shards import PARALLEL_DOWNLOADS, MissingShardError, ShardError
from sentinel_market.engine.steps.inputs import list_shards
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.messages import Reason
from sentinel_market.protocol.waits import is_staffed
from verifier.audits.spool import fetch_spooled
from verifier.context import JobContext

SHARD_WAIT_SECONDS: Final = 600
"""A job keeps its workers for this long while a shard is missing."""


class ShardCheck:
    """The shards that the verifier has read in a round, or waits for.

    Attributes:
        missing: The digest of the awaited shard, or None.
        is_suspended: Whether the workers may leave. A late shard does not reset this, as workers may be leaving.
    """

    def __init__(self, context: JobContext) -> None:
        self.missing: str | None = None
        self.is_suspended = False
        self._context = context
        self._clock = context.session.participant.clock
        self._checked: set[str] = set()
        self._complete: set[range] = set()  # All shards of these batches are checked.
        self._lost: set[str] = set()
        self._deadline = 0.0

    def can_train(self, job: Job) -> bool:
        """Return whether the job has enough workers, and is not suspended."""
        return is_staffed(job, self._context.session.spec.min_replicas) and not self.is_suspended

    def begin_round(self) -> None:
        """Forget which shards were read, because their copies on the disk are deleted."""
        self._checked.clear()
        self._complete.clear()
        if self._clock.now() < self._deadline:  # The new round may not need the shard.
            self.missing = None

    def check_missing(self, job: Job) -> None:
        """Look for the awaited shard. Raises MissingShardError while the job is starved."""
        if self.missing is None:
            return
        if job.is_closed or (not self.is_suspended and self._is_stored(self.missing)):
            self.missing = None
            self.is_suspended = False
        elif self._clock.now() < self._deadline:
            raise MissingShardError(self.missing)

    def find_failure(self, batches: range, job: Job) -> Reason | None:
        """Read the shards of these batches. Return the reason why that fails, or None.

        Raises:
            MissingShardError: The wait for a shard begins. A closed job does not wait, or the pay would be too late.
            CoordinatorUnavailableError: The coordinator does not answer.
        """
        if batches in self._complete:
            return None
        try:
            with ThreadPoolExecutor(PARALLEL_DOWNLOADS, "shards") as pool:
                list(pool.map(self._read, self._list_shards(batches)))
        except MissingShardError as error:
            if self.missing is None and not job.is_closed:
                self.missing = error.digest
                self._deadline = self._clock.now() + SHARD_WAIT_SECONDS
                raise
            return Reason.from_error(error)
        except ShardError as error:
            return Reason.from_error(error)
        self._complete.add(batches)
        return None

    def find_lost(self, awaited: Iterable[range]) -> bool:
        """Return whether the coordinator lacks a shard of these batches, although the verifier may have a copy."""
        lost = set()
        for batches in awaited:
            for digest in self._list_shards(batches):
                if not self._is_stored(digest):
                    lost.add(digest)
        self._lost |= lost
        self._checked -= lost
        if lost:
            self._complete.clear()
        return bool(lost)

    def _list_shards(self, batches: range) -> list[str]:
        return list_shards(self._context.session.spec, self._context.corpus, batches)

    def _is_stored(self, digest: str) -> bool:
        session = self._context.session
        return session.participant.coordinator.has_blob(session.job_id, digest)

    def _read(self, digest: str) -> None:
        if digest in self._checked:
            return
        if digest in self._lost and not self._is_stored(digest):
            raise MissingShardError(digest)
        assert self._context.corpus.read_shard is not None
        self._context.corpus.read_shard(digest)
        session = self._context.session
        # The corpus may have had the shard in memory, but a later replay needs it on the disk.
        if fetch_spooled(session, digest, max_bytes=session.spec.data.shard_bytes) is None:
            raise MissingShardError(digest)
        self._checked.add(digest)
        self._lost.discard(digest)
