"""Upload and download the blobs of a job.

A blob becomes readable only after its digest is verified and its size is charged to the uploader.
"""

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import BinaryIO, Final

from blake3 import blake3
from fastapi import HTTPException

from sentinel_market.coordinator.database.database import Database
from sentinel_market.coordinator.services.jobs import JobAccess, JobService
from sentinel_market.coordinator.settings import CoordinatorSettings
from sentinel_market.coordinator.storage.blob_store import STORE_THREADS, BlobStore
from sentinel_market.protocol.costs.storage import MIN_BLOB_BYTES

_WRITE_BYTES: Final = 1 << 20
"""An upload is buffered in memory, and written to the store whenever the buffer reaches this size."""


class WrongDigestError(HTTPException):
    """The uploaded bytes do not have the digest that their sender has named."""

    def __init__(self, digest: str) -> None:
        super().__init__(422, f"the bytes do not have the digest {digest[:16]}")


class BlobService:
    """Transfers blobs between the parties and the blob store, within each party's quota."""

    def __init__(
        self, store: BlobStore, database: Database, jobs: JobService, *, settings: CoordinatorSettings
    ) -> None:
        self.store = store
        self._database = database
        self._jobs = jobs
        self._settings = settings
        self._threads = ThreadPoolExecutor(STORE_THREADS, thread_name_prefix="blobs")

    async def run_in_thread[T, *Arguments](self, function: Callable[[*Arguments], T], *args: *Arguments) -> T:
        """Run a blocking call in the store's own thread pool, so that slow storage cannot delay messages."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, function, *args)

    async def get_size(self, job_id: str, digest: str) -> int | None:
        """Return the size of a blob, or None if it is absent."""
        if self.store.is_local(job_id, digest):
            return self.store.get_size(job_id, digest)  # A thread would cost more than this call.
        return await self.run_in_thread(self.store.get_size, job_id, digest)

    async def open(self, job_id: str, digest: str, start: int = 0) -> BinaryIO | None:
        """Open a blob for reading from the offset `start`, or return None if it is absent."""
        if self.store.is_local(job_id, digest):
            return self.store.open(job_id, digest, start)
        return await self.run_in_thread(self.store.open, job_id, digest, start)

    def find_redirect(self, job_id: str, digest: str, size: int) -> str | None:
        """Return a presigned URL of a blob, or None if the coordinator sends it itself. This blocks.

        A redirect costs a round trip, which is not worthwhile for a tiny manifest.
        """
        if size <= MIN_BLOB_BYTES:
            return None
        return self.store.presign(job_id, digest)

    async def put(self, access: JobAccess, digest: str, chunks: AsyncIterator[bytes], *, size: int) -> None:
        """Store a blob of `size` bytes, and charge its sender unless the job has the blob already."""
        self.require_allowed_size(size)
        party = access.party
        charged_size = max(size, MIN_BLOB_BYTES)
        limits = self._jobs.get_limits(access, party)
        access.state.uploading_bytes[party] += charged_size
        # Read the total before any await. If later uploads counted too, concurrent uploads could all refuse each other.
        uploading_bytes = access.state.uploading_bytes[party]
        try:
            known_size = None
            if uploading_bytes > _WRITE_BYTES:  # Small uploads fit in memory, so their quota is checked later.
                known_size = await asyncio.to_thread(
                    self._database.blobs.check_upload, access.job.id, digest, party, size=uploading_bytes, limits=limits
                )
            # A copy of a known blob is not charged, but it needs space while it arrives.
            if uploading_bytes > max(charged_size, limits.party.size):
                raise HTTPException(429, "too many large uploads are in progress")
            if known_size not in (None, charged_size):
                raise HTTPException(422, f"the blob {digest[:16]} has another size")
            self.require_room(size)
            job = access.job
            record = partial(
                self._database.blobs.add, job.id, digest, party, size=charged_size, stored_at=job.time, limits=limits
            )
            await self.receive(job.id, digest, chunks, digest=digest, record=record)
        finally:
            access.state.uploading_bytes[party] -= charged_size

    def require_allowed_size(self, size: int) -> None:
        """Raise HTTPException if `size` bytes exceed the operator's limit for one blob."""
        if size > self._settings.max_blob_bytes:
            raise HTTPException(413, f"the blob has {size:,} bytes, and the limit is {self._settings.max_blob_bytes:,}")

    def require_room(self, size: int) -> None:
        """Raise HTTPException if a blob of `size` bytes would leave too little free space."""
        if shutil.disk_usage(self._settings.directory).free - size < self._settings.min_free_bytes:
            raise HTTPException(507, "the coordinator's disk is full")

    async def receive(
        self,
        job_id: str,
        name: str,
        chunks: AsyncIterator[bytes],
        *,
        digest: str,
        record: Callable[[], None] | None = None,
    ) -> None:
        """Stream bytes into the blob store. Commit them if they have the digest, or else raise WrongDigestError.

        Args:
            record: Adds the database row. It runs before the commit, so that a crash leaves no blob without a row.
        """
        hasher = blake3()
        buffer = bytearray()

        def write(data: bytes) -> None:
            hasher.update(data)
            writer.write(data)

        def write_and_commit(data: bytes) -> None:
            write(data)
            if hasher.hexdigest() != digest:
                raise WrongDigestError(digest)
            if record is not None:
                record()
            writer.commit()

        with contextlib.closing(self.store.open_writer(job_id, name)) as writer:
            async for chunk in chunks:
                buffer += chunk
                if len(buffer) >= _WRITE_BYTES:
                    await self.run_in_thread(write, bytes(buffer))
                    buffer.clear()
            await self.run_in_thread(write_and_commit, bytes(buffer))
