"""What the coordinator does for the parties of a job. All methods run on one event loop, and raise HTTPException."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from typing import Final

from blake3 import blake3
from fastapi import HTTPException

from sentinel_market.config.job import JobSpec
from sentinel_market.coordinator.access import count_slots, require_author, require_party
from sentinel_market.coordinator.blobs import FileBlobStore
from sentinel_market.coordinator.chain_cache import FRESH, ChainCache
from sentinel_market.coordinator.database import Database
from sentinel_market.coordinator.limits import MIN_BLOB_BYTES, Allowance, Party, Role, allowance_of, max_message_bytes
from sentinel_market.coordinator.settings import CoordinatorSettings
from sentinel_market.errors import JobSpecError, MalformedError
from sentinel_market.protocol.market import Job, Terms
from sentinel_market.protocol.messages import Envelope, digest_of, open_envelope
from sentinel_market.transport.api import Caller, FeedResponse
from sentinel_market.transport.client import parse_job_file

KEEP_RESULT_SECONDS: Final = 30 * 86_400
"""A job's feed, its file, and its last and best checkpoint stay this long after it has ended."""
_WRITE_BYTES: Final = 1 << 20
_LOOKUP_SECONDS: Final = 0.2
_MAX_WAITING_LOOKUPS: Final = 10


@dataclass(kw_only=True)
class JobState:
    """What is kept in memory for a job that its parties use.

    Attributes:
        appended: It is set, and replaced, when the feed grows.
        requests: The transfers and long polls that are under way.
        incoming: The bytes of the uploads that are under way.
    """

    feed_id: str
    feed_end: int
    spec: JobSpec | None
    appended: asyncio.Event = field(default_factory=asyncio.Event)
    requests: Counter[Party] = field(default_factory=Counter)
    incoming: Counter[Party] = field(default_factory=Counter)

    def advance(self, position: int) -> None:
        """Note that the feed has a message at this position, and wake the long polls."""
        if position > self.feed_end:
            self.feed_end = position
            self.appended.set()
            self.appended = asyncio.Event()


@dataclass(frozen=True, kw_only=True)
class Access:
    """A caller that has been found to be a party of a job."""

    job: Job
    caller: Caller
    party: Party
    state: JobState


class Coordinator:
    """The blobs, feeds and job files of one deployment."""

    def __init__(self, chain: ChainCache, settings: CoordinatorSettings) -> None:
        self.chain = chain
        self.settings = settings
        settings.directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        self.database = Database(settings.directory / "coordinator.sqlite3")
        self.blobs = FileBlobStore(settings.directory / "blobs")
        self._states: dict[str, JobState] = {}
        self._stored_jobs = set(self.database.list_jobs())
        self._next_lookup = 0.0
        self._stopping = False

    def end_long_polls(self) -> None:
        """Answer all long polls now, so that the server can stop."""
        self._stopping = True
        for state in self._states.values():
            state.appended.set()

    async def authorize(self, job_id: str, caller: Caller) -> Access:
        """Check that a caller is a party of a job that is still kept."""
        job, party = await require_party(self.chain, await self._find_job(job_id), caller)
        if job.time >= job.ends_at + KEEP_RESULT_SECONDS and not await self.chain.open_cases(job_id):
            raise HTTPException(410, f"job {job.number} ended more than 30 days ago, and nothing of it is kept")
        if job_id not in self._states:
            stored = await asyncio.to_thread(self.database.open_job, job_id)
            state = JobState(feed_id=stored.feed_id, feed_end=stored.feed_end, spec=read_spec(stored.file, job.terms))
            self._states.setdefault(job_id, state)
            self._stored_jobs.add(job_id)
        return Access(job=job, caller=caller, party=party, state=self._states[job_id])

    async def _find_job(self, job_id: str) -> Job:
        if self.chain.cached_job(job_id) is not None:
            job = await self.chain.job(job_id)
        else:
            if job_id not in self._stored_jobs and job_id not in await self.chain.unrefunded_jobs(FRESH):
                await self._wait_for_lookup()
            job = await self.chain.job(job_id, FRESH)
        if job is None:
            raise HTTPException(404, f"the chain knows no job {job_id}")
        return job

    async def _wait_for_lookup(self) -> None:
        """Space out the reads for ids that anybody can invent. Running jobs and stored jobs never wait here."""
        delay = max(0, self._next_lookup - time.monotonic())
        if delay > _MAX_WAITING_LOOKUPS * _LOOKUP_SECONDS:
            raise HTTPException(429, "too many unknown jobs are asked for; try again later")
        self._next_lookup = time.monotonic() + delay + _LOOKUP_SECONDS
        await asyncio.sleep(delay)

    @contextlib.contextmanager
    def count_request(self, access: Access) -> Iterator[None]:
        """Count a request that may take long, so that one party cannot use up the server's files and memory."""
        requests = access.state.requests
        if requests[access.party] >= self.settings.max_requests:
            raise HTTPException(429, f"a party may have at most {self.settings.max_requests} requests under way")
        requests[access.party] += 1
        try:
            yield
        finally:
            requests[access.party] -= 1

    async def put_job_file(self, access: Access, data: bytes) -> None:
        """Store the file that a job's terms name. One that is not valid is stored too, so that all can see that."""
        if digest_of(data) != access.job.terms.job_file:
            raise HTTPException(422, f"this is not the file that the terms of job {access.job.number} name")
        await asyncio.to_thread(self.database.put_job_file, access.job.id, data)
        access.state.spec = read_spec(data, access.job.terms)

    async def put_blob(self, access: Access, digest: str, chunks: AsyncIterator[bytes], *, size: int) -> None:
        """Store a blob of `size` bytes, and count it for its sender unless the job has it already."""
        job_id, party, incoming = access.job.id, access.party, access.state.incoming
        if size > self.settings.max_blob_bytes:
            raise HTTPException(413, f"the blob has {size:,} bytes, and the limit is {self.settings.max_blob_bytes:,}")
        charge = max(size, MIN_BLOB_BYTES)
        allowance = self._allowance(access, party)
        incoming[party] += charge
        try:
            counted = await asyncio.to_thread(
                self.database.require_room_for_blob, job_id, digest, party, size=incoming[party], allowance=allowance
            )
            if incoming[party] > max(charge, allowance.own.size):  # Copies of known blobs need room while they arrive.
                raise HTTPException(429, "too many large uploads are under way")
            if counted not in (None, charge):
                raise HTTPException(422, f"the blob {digest[:16]} has another size")
            if self.blobs.free_bytes() - size < self.settings.min_free_bytes:
                raise HTTPException(507, "the coordinator's disk is full")
            await self._write_blob(access, digest, chunks, charge=charge)
        finally:
            incoming[party] -= charge

    async def _write_blob(self, access: Access, digest: str, chunks: AsyncIterator[bytes], *, charge: int) -> None:
        job = access.job
        hasher = blake3()
        pending = bytearray()

        def write(data: bytes) -> None:
            hasher.update(data)
            upload.write(data)

        def finish(data: bytes) -> None:
            write(data)
            if hasher.hexdigest() != digest:
                raise HTTPException(422, f"the bytes do not have the digest {digest[:16]}")
            # It is counted first, so that a crash leaves no file of which nobody knows.
            self.database.add_blob(job.id, digest, access.party, size=charge, stored_at=job.time)
            upload.commit()

        with contextlib.closing(self.blobs.start_upload(job.id, digest)) as upload:
            async for chunk in chunks:
                pending += chunk
                if len(pending) >= _WRITE_BYTES:
                    await asyncio.to_thread(write, bytes(pending))
                    pending.clear()
            await asyncio.to_thread(finish, bytes(pending))

    async def post_message(self, access: Access, body: bytes) -> None:
        """Append a message to the feed, and count it for its author. A message that is there already is a success."""
        job, state = access.job, access.state
        try:
            signed = open_envelope(Envelope.from_bytes(body))
        except MalformedError as error:
            raise HTTPException(422, str(error)) from None
        message = signed.message
        if len(signed.envelope.text) > (limit := max_message_bytes(message.kind, job.terms)):
            raise HTTPException(413, f"a {message.kind} message of this job may have at most {limit:,} bytes")
        author = await require_author(self.chain, job, signed, sender=access.party)
        absent = [digest for digest in message.blobs if self.blobs.size(job.id, digest) is None]
        if absent and not await asyncio.to_thread(self.database.has_message, signed):
            raise HTTPException(409, f"the message names the blob {absent[0]}; upload that first")
        position = await asyncio.to_thread(
            self.database.append_message, signed, author, self._allowance(access, author)
        )
        state.advance(position)

    async def read_feed(self, access: Access, *, after: int, wait: float) -> FeedResponse:
        """Return the messages after a position, and wait for one if there are none."""
        state = access.state
        if after == state.feed_end and wait > 0 and not self._stopping:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait):
                    await state.appended.wait()
            if after < state.feed_end:
                await self.authorize(access.job.id, access.caller)  # A worker may have left in the meantime.
        if after >= state.feed_end:
            position = after if after == state.feed_end else 0
            return FeedResponse(feed_id=state.feed_id, envelopes=[], position=position, more=position < state.feed_end)
        envelopes = await asyncio.to_thread(self.database.read_feed, access.job.id, after)
        position = after + len(envelopes)
        state.advance(position)  # The request that stored the newest message may not have got here yet.
        more = position < state.feed_end
        return FeedResponse(feed_id=state.feed_id, envelopes=envelopes, position=position, more=more)

    async def delete_job(self, job_id: str) -> None:
        """Delete all that is kept of a job."""
        await asyncio.to_thread(self.blobs.delete_job, job_id)
        await asyncio.to_thread(self.database.delete_job, job_id)
        self._states.pop(job_id, None)
        self._stored_jobs.discard(job_id)

    def _allowance(self, access: Access, party: Party) -> Allowance:
        slots = max(1, count_slots(access.job, party.address)) if party.role is Role.WORKER else 1
        return allowance_of(
            party.role,
            access.job.terms,
            access.state.spec,
            settings=self.settings,
            arbitrators=len(self.chain.arbitrators),
            slots=slots,
        )


def read_spec(file: bytes | None, terms: Terms) -> JobSpec | None:
    """Return the content of a stored job file, or None if it is absent or not valid."""
    try:
        return None if file is None else parse_job_file(file, terms)
    except JobSpecError:
        return None
