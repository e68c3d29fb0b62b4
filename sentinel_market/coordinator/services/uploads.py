"""Multipart uploads: take the parts of a blob, and join them once all have arrived.

The parts are in the blob store and the database, so they outlive a restart, and each may reach another coordinator.
No route serves them, as their names aren't digests. S3's own multipart uploads are not used, because their parts cannot
be read, and a blob's digest must be checked before it appears.
"""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from functools import partial
from typing import Final

from blake3 import blake3
from fastapi import HTTPException
from sqlalchemy.exc import DatabaseError

from sentinel_market.coordinator.database.database import Database
from sentinel_market.coordinator.database.parts import Part, UploadId
from sentinel_market.coordinator.services.blobs import BlobService, WrongDigestError
from sentinel_market.coordinator.services.jobs import JobAccess, JobService
from sentinel_market.coordinator.settings import CoordinatorSettings
from sentinel_market.coordinator.storage.limits import StorageLimitError
from sentinel_market.network.transport.api import JOIN_WAIT_SECONDS, UploadState

log = logging.getLogger(__name__)

_STORED: Final = UploadState(start=0, stop=0, is_stored=True)
_READ_BYTES: Final = 1 << 20
_LOCK_SECONDS: Final = 15
"""If a coordinator dies while it joins parts, another may begin again after this time."""


class UploadService:
    """Receives blobs in parts, within each party's quota."""

    def __init__(
        self, blobs: BlobService, database: Database, jobs: JobService, *, settings: CoordinatorSettings
    ) -> None:
        self._blobs = blobs
        self._database = database
        self._jobs = jobs
        self._settings = settings
        self._joins: set[asyncio.Task[None]] = set()

    async def put_part(
        self, access: JobAccess, upload: UploadId, chunks: AsyncIterator[bytes], *, start: int, size: int, digest: str
    ) -> UploadState:
        """Store a part, and return the upload's first gap. A part that does not begin that gap is dropped."""
        part = Part(start=start, size=size, digest=digest, name=f"part-{secrets.token_hex(16)}")
        limits = self._jobs.get_limits(access, access.party)
        gap = await self._check_upload(access, upload)
        # A repeated part needs the same room as at first. A verifier's probe is one, and must fail if a worker would.
        self._require_room(upload, missing_bytes=max(size, gap.stop - start))

        def record() -> UploadState:
            is_added = False
            try:
                is_added, state = self._database.parts.add(upload, part, limits)
            finally:
                if not is_added:
                    self._blobs.store.delete(upload.job, part.name)
            return state

        access.state.uploading_bytes[access.party] += size
        try:
            if access.state.uploading_bytes[access.party] > limits.party.size:
                raise HTTPException(429, "too many large uploads are in progress")
            await self._blobs.receive(upload.job, part.name, chunks, digest=digest)
        finally:
            access.state.uploading_bytes[access.party] -= size
        return await self._blobs.run_in_thread(record)

    async def complete(self, access: JobAccess, upload: UploadId) -> UploadState:
        """Return an upload's state. If all parts have arrived, first join them, and wait a while for that."""
        state = await self._read_state(access, upload)
        if state.is_stored or state.lacks_bytes:
            return state
        if not await asyncio.to_thread(self._database.parts.lock, upload, _LOCK_SECONDS):
            return state
        # Joining a large blob can exceed a proxy's idle timeout, so the task outlives this request.
        task = asyncio.create_task(self._join_with_lock(access, upload))
        self._joins.add(task)
        task.add_done_callback(self._joins.discard)
        await asyncio.wait([task], timeout=JOIN_WAIT_SECONDS)
        if not task.done():
            task.add_done_callback(_log_failure)
            return state
        task.result()
        return await self._read_state(access, upload)

    def delete(self, *uploads: UploadId) -> None:
        """Delete all parts of these uploads, and release their quota. This blocks."""
        for upload in uploads:
            self._delete_parts(upload, self._database.parts.list_parts(upload))

    def _delete_parts(self, upload: UploadId, parts: Sequence[Part]) -> None:
        names = [part.name for part in parts]
        self._blobs.store.delete(upload.job, *names)
        self._database.parts.delete(upload, names)

    async def _read_state(self, access: JobAccess, upload: UploadId) -> UploadState:
        # A join stores the blob before it deletes the parts. So the blob is looked for last, or both could be missed.
        try:
            state = await self._check_upload(access, upload)
            if state.lacks_bytes:
                self._require_room(upload, missing_bytes=state.stop - state.start)
        except StorageLimitError, HTTPException:
            if not await self._is_stored(upload):
                raise
            return _STORED
        return _STORED if await self._is_stored(upload) else state

    async def _is_stored(self, upload: UploadId) -> bool:
        """Return whether this party has sent the blob. A copy from another party does not count."""
        has_uploaded = await asyncio.to_thread(self._database.blobs.has_uploaded, upload.job, upload.blob, upload.party)
        return has_uploaded and await self._blobs.get_size(upload.job, upload.blob) == upload.blob_size

    async def _check_upload(self, access: JobAccess, upload: UploadId) -> UploadState:
        """Return an upload's first gap, or refuse it as soon as the whole blob exceeds a limit."""
        self._blobs.require_allowed_size(upload.blob_size)
        limits = self._jobs.get_limits(access, access.party)
        return await asyncio.to_thread(self._database.parts.check_upload, upload, limits)

    def _require_room(self, upload: UploadId, *, missing_bytes: int) -> None:
        # The blob is joined on this disk. Without S3, its parts are there too.
        part_bytes = missing_bytes if self._settings.blobs is None else 0
        self._blobs.require_room(upload.blob_size + part_bytes)

    async def _join_with_lock(self, access: JobAccess, upload: UploadId) -> None:
        hold_lock = partial(self._database.parts.lock, upload, is_holder=True)
        joining = asyncio.create_task(self._join(access, upload))
        while not joining.done():
            await asyncio.wait([joining], timeout=_LOCK_SECONDS / 3)
            with contextlib.suppress(DatabaseError):  # If the lock expires, the parts are at worst joined twice.
                await asyncio.to_thread(hold_lock, 0 if joining.done() else _LOCK_SECONDS)
        joining.result()

    async def _join(self, access: JobAccess, upload: UploadId) -> None:
        """Store the blob, and delete its parts. If some are damaged, delete only those, so that they are sent again."""
        self._blobs.require_room(upload.blob_size)
        parts = await asyncio.to_thread(self._database.parts.list_parts, upload)
        if sum(part.size for part in parts) != upload.blob_size:
            return  # Another join has just deleted some.
        limits = self._jobs.get_limits(access, access.party)
        record = partial(self._database.parts.add_blob, upload, stored_at=access.job.time, limits=limits)
        damaged: list[Part] = []
        try:
            async with contextlib.aclosing(self._read_parts(upload.job, parts, damaged)) as chunks:
                await self._blobs.receive(upload.job, upload.blob, chunks, digest=upload.blob, record=record)
        except WrongDigestError:
            await self._blobs.run_in_thread(self._delete_parts, upload, damaged or parts)
            if not damaged:
                raise
            log.warning("The store has damaged or lost parts of an upload to job %d.", access.job.number)
        else:
            await self._blobs.run_in_thread(self._delete_parts, upload, parts)

    async def _read_parts(self, job_id: str, parts: Sequence[Part], damaged: list[Part]) -> AsyncGenerator[bytes]:
        """Yield the bytes of the parts, and append each part that has changed in the store to `damaged`."""
        for part in parts:
            hasher = blake3()
            file = await self._blobs.open(job_id, part.name)
            if file is not None:
                with contextlib.closing(file):
                    while chunk := await self._blobs.run_in_thread(file.read, _READ_BYTES):
                        hasher.update(chunk)
                        yield chunk
            if hasher.hexdigest() != part.digest:
                damaged.append(part)


def _log_failure(task: asyncio.Task[None]) -> None:
    error = None if task.cancelled() else task.exception()
    if error is not None:
        log.warning("The parts of an upload cannot be joined: %s", getattr(error, "orig", error))
