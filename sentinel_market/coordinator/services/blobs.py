"""Upload and download the blobs of a job.

A blob streams through the coordinator (`put`), or a large one goes directly to S3 (`start_signed_upload`, then
`finish_signed_upload`). It becomes readable only after its digest is verified and its size is charged to the uploader.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import shutil
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, BinaryIO, Final, TypeVar, TypeVarTuple

from blake3 import blake3
from fastapi import HTTPException

from sentinel_market.coordinator.database.blobs import Reservation
from sentinel_market.coordinator.database.database import Database
from sentinel_market.coordinator.services.jobs import JobAccess, JobService
from sentinel_market.coordinator.settings import CoordinatorSettings
from sentinel_market.coordinator.storage.blob_store import (
    MAX_SIGNED_BYTES,
    STORE_THREADS,
    BlobStore,
    StagedUpload,
)
from sentinel_market.coordinator.storage.files import FileBlobStore
from sentinel_market.network.transport.api import (
    MIN_BYTES_PER_SECOND,
    MIN_SEAL_BYTES_PER_SECOND,
    MIN_SIGNED_BYTES,
    SignedUpload,
)
from sentinel_market.protocol.costs.storage import MIN_BLOB_BYTES

if TYPE_CHECKING:  # boto3 is optional.
    from sentinel_market.coordinator.storage.s3 import S3BlobStore

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")

_WRITE_BYTES: Final = 1 << 20
_EXPIRY_BATCH_SIZE: Final = 100


class BlobService:
    """Transfers blobs between the parties and the blob store, within each party's quota."""

    def __init__(
        self, store: FileBlobStore | S3BlobStore, database: Database, jobs: JobService, *, settings: CoordinatorSettings
    ) -> None:
        self.store: BlobStore = store
        self._s3 = None if isinstance(store, FileBlobStore) else store
        self._database = database
        self._jobs = jobs
        self._settings = settings
        self._threads = ThreadPoolExecutor(STORE_THREADS, thread_name_prefix="blobs")

    async def run_in_thread(self, function: Callable[[*Arguments], T], *args: *Arguments) -> T:
        """Run a blocking call in the store's own thread pool, so that slow storage cannot delay messages."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, function, *args)

    async def get_size(self, job_id: str, digest: str) -> int | None:
        """Return the size of a blob, or None if it is absent."""
        if self.store.is_local(job_id, digest):
            return self.store.get_size(job_id, digest)  # A thread would cost more than this call.
        return await self.run_in_thread(self.store.get_size, job_id, digest)

    async def open(self, job_id: str, digest: str) -> BinaryIO | None:
        """Open a blob for reading, or return None if it is absent."""
        if self.store.is_local(job_id, digest):
            return self.store.open(job_id, digest)
        return await self.run_in_thread(self.store.open, job_id, digest)

    async def put(self, access: JobAccess, digest: str, chunks: AsyncIterator[bytes], *, size: int) -> None:
        """Store a blob of `size` bytes, and charge its sender unless the job has the blob already."""
        self._require_allowed_size(size)
        party = access.party
        charged_size = max(size, MIN_BLOB_BYTES)
        limits = self._jobs.get_limits(access, party)
        access.state.uploading_bytes[party] += charged_size
        # Read the total now, so that uploads that begin later do not count. Otherwise all could refuse each other.
        uploading_bytes = access.state.uploading_bytes[party]
        try:
            known_size = None
            if uploading_bytes > _WRITE_BYTES:  # Less than that waits in memory, and is checked when it is charged.
                known_size = await asyncio.to_thread(
                    self._database.blobs.check_upload, access.job.id, digest, party, size=uploading_bytes, limits=limits
                )
            # A copy of a known blob is not charged, but it needs space while it arrives.
            if uploading_bytes > max(charged_size, limits.party.size):
                raise HTTPException(429, "too many large uploads are in progress")
            if known_size not in (None, charged_size):
                raise HTTPException(422, f"the blob {digest[:16]} has another size")
            self.require_room(size)
            await self._receive(access, digest, chunks, charged_size=charged_size)
        finally:
            access.state.uploading_bytes[party] -= charged_size

    def require_room(self, size: int) -> None:
        """Raise HTTPException if a blob of `size` bytes would leave too little free space."""
        if shutil.disk_usage(self._settings.directory).free - size < self._settings.min_free_bytes:
            raise HTTPException(507, "the coordinator's disk is full")

    async def _receive(
        self, access: JobAccess, digest: str, chunks: AsyncIterator[bytes], *, charged_size: int
    ) -> None:
        """Stream an upload into the blob store, and commit it only if its bytes have the expected digest."""
        job = access.job
        limits = self._jobs.get_limits(access, access.party)
        hasher = blake3()
        buffer = bytearray()

        def write(data: bytes) -> None:
            hasher.update(data)
            writer.write(data)

        def write_and_commit(data: bytes) -> None:
            write(data)
            if hasher.hexdigest() != digest:
                raise HTTPException(422, f"the bytes do not have the digest {digest[:16]}")
            # The database row is added before the commit, so that a crash leaves no blob without a row.
            self._database.blobs.add(job.id, digest, access.party, size=charged_size, stored_at=job.time, limits=limits)
            writer.commit()

        with contextlib.closing(self.store.open_writer(job.id, digest)) as writer:
            async for chunk in chunks:
                buffer += chunk
                if len(buffer) >= _WRITE_BYTES:
                    await self.run_in_thread(write, bytes(buffer))
                    buffer.clear()
            await self.run_in_thread(write_and_commit, bytes(buffer))

    async def sign_download(self, access: JobAccess, digest: str, *, size: int) -> str | None:
        """Return a presigned download URL, or None if the blob must go through the coordinator."""
        if self._s3 is None or size < MIN_SIGNED_BYTES:
            return None
        return await self.run_in_thread(self._s3.sign_download, access.job.id, digest)

    async def start_signed_upload(self, access: JobAccess, digest: str, *, size: int) -> SignedUpload | None:
        """Reserve quota and return a presigned upload URL, or None if the blob must go through the coordinator."""
        self._require_allowed_size(size)
        store = self._s3
        if store is None or not MIN_SIGNED_BYTES <= size <= MAX_SIGNED_BYTES:
            return None
        limits = self._jobs.get_limits(access, access.party)
        expires_at = int(time.time() + 2 * self._settings.idle_seconds + size / MIN_BYTES_PER_SECOND)

        def stage_and_sign() -> SignedUpload:
            staged = store.stage_upload(secrets.token_hex(32))
            reservation = Reservation(staged=staged, digest=digest, size=size)
            try:
                self._database.blobs.add_reservation(
                    access.job.id, access.party, reservation, limits=limits, expires_at=expires_at
                )
            except BaseException:
                store.discard_upload(staged)
                raise
            return SignedUpload(name=staged.name, url=store.sign_upload(staged, size))

        return await self.run_in_thread(stage_and_sign)

    async def finish_signed_upload(self, access: JobAccess, name: str) -> None:
        """Verify the digest of a presigned upload, and publish it as a blob. The staged copy is always deleted."""
        store = self._s3
        job = access.job
        limits = self._jobs.get_limits(access, access.party)
        # Move the reservation's expiry, so that the upload is not deleted while its bytes are hashed.
        expires_at = int(time.time() + MAX_SIGNED_BYTES / MIN_SEAL_BYTES_PER_SECOND)

        def seal_and_publish() -> None:
            reservation = self._database.blobs.claim_reservation(job.id, access.party, name, expires_at=expires_at)
            if reservation is None or store is None:
                raise HTTPException(404, f"the sender has no upload {name[:16]} in progress")
            staged = reservation.staged
            digest = reservation.digest
            size = reservation.size
            try:
                if store.seal_upload(staged, size) != digest:
                    raise HTTPException(422, f"the upload does not hold {size:,} bytes with the digest {digest[:16]}")
                self._database.blobs.add(
                    job.id, digest, access.party, size=size, stored_at=job.time, limits=limits, staged=staged
                )
                store.publish_upload(staged, job.id, digest)
            finally:
                self._discard_upload(store, staged)

        await self.run_in_thread(seal_and_publish)

    async def delete_expired_uploads(self) -> None:
        """Delete one batch of expired presigned uploads."""
        if self._s3 is not None:
            await self.run_in_thread(self._discard_expired_uploads, self._s3)

    def _discard_expired_uploads(self, store: S3BlobStore) -> None:
        for staged in self._database.blobs.list_expired_uploads(now=int(time.time()), limit=_EXPIRY_BATCH_SIZE):
            self._discard_upload(store, staged)

    def _discard_upload(self, store: S3BlobStore, staged: StagedUpload) -> None:
        """Delete a staged upload, and only then release its quota."""
        store.discard_upload(staged)
        self._database.blobs.delete_reservation(staged)

    def _require_allowed_size(self, size: int) -> None:
        if size > self._settings.max_blob_bytes:
            raise HTTPException(413, f"the blob has {size:,} bytes, and the limit is {self._settings.max_blob_bytes:,}")
