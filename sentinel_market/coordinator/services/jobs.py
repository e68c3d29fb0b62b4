"""Look up the job of a request, authorize its sender, and keep the job's state in memory.

The routes in `api/jobs.py` call `JobService.authorize`, and pass the resulting `JobAccess` to the other services.

Its job comes from a cache, and clients give up after some refusals. So the routes pass each error to
`JobService.confirm_refusal`, and no refusal rests on a state of the job that the chain has left behind.
"""

import asyncio
import contextlib
import math
import time
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Final

from fastapi import HTTPException

from sentinel_market.coordinator.database.database import Database
from sentinel_market.coordinator.database.notifications import StoredStatus
from sentinel_market.coordinator.services.authorization import Authorizer, count_slots
from sentinel_market.coordinator.services.chain_cache import FRESH, ChainCache
from sentinel_market.coordinator.settings import CoordinatorSettings
from sentinel_market.coordinator.storage.limits import (
    Party,
    Role,
    StorageLimitError,
    StorageLimits,
    compute_storage_limits,
)
from sentinel_market.network.transport.api import AccessToken
from sentinel_market.network.transport.client import parse_job_file
from sentinel_market.protocol.costs.fees import storage_fee
from sentinel_market.protocol.costs.storage import (
    KEEP_RESULT_SECONDS,
    KEEP_STEPS_SECONDS,
    find_storage_excess,
    plan_storage,
)
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, RoundRecord, Terms
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import SpecError

_LOOKUP_INTERVAL_SECONDS: Final = 0.2
_MAX_WAITING_LOOKUPS: Final = 10
_FINAL_STATUSES: Final = (402, 403, 410, 413, 422)
"""The refusals after which a client may not send its request again."""


@dataclass(kw_only=True)
class PaidBlobs:
    """The cache of `services/delivery.py` for one job.

    Attributes:
        digests: The job's inputs, and the updates and checkpoints that are known to be paid.
        shards: The digests that the job's data lists as its shards. The submitter may have listed anything.
        missing: The recorded checkpoints whose manifests were not stored so far.
        untrained: The checkpoints of the records before the first step.
        recent: The last few records that were read, newest first.
        newest_record: The digest of the newest record that was read.
        listed_at: The monotonic time at which the last refresh began.
    """

    digests: set[str] = field(default_factory=set)
    shards: set[str] = field(default_factory=set)
    missing: set[str] = field(default_factory=set)
    untrained: set[str] = field(default_factory=set)
    recent: list[RoundRecord] = field(default_factory=list)
    newest_record: str = ""
    listed_at: float = -math.inf
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


@dataclass(kw_only=True)
class JobState:
    """The state of a job in this process.

    Attributes:
        has_file: Whether this process has seen the job's file.
        spec: The content of that file, or None if it is absent or not valid.
        active_requests: The transfers and long polls that each party has in progress.
        uploading_bytes: The size of the blob uploads that each party has in progress.
        is_marked_accepted: Whether this process has noted the job's acceptance in the database.
        statuses: The statuses by key. Unless `has_statuses` is set, they must be read from the database again.
        saved_checkpoints: The checkpoints that `save_steps` keeps, up to the record with the digest `saved_until`.
        runs: The plans of the round after the record with the digest `planned_record`, by run. The relay caches them.
    """

    has_file: bool = False
    spec: JobSpec | None = None
    active_requests: Counter[Party] = field(default_factory=Counter)
    uploading_bytes: Counter[Party] = field(default_factory=Counter)
    is_marked_accepted: bool = False
    statuses: dict[str, StoredStatus] = field(default_factory=dict)
    has_statuses: bool = False
    statuses_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    paid: PaidBlobs = field(default_factory=PaidBlobs)
    saved_checkpoints: set[str] = field(default_factory=set)
    saved_until: str = ""
    runs: dict[str, ReplicaPlan] = field(default_factory=dict)
    planned_record: str = ""

    def set_file(self, file: bytes, terms: Terms) -> None:
        """Remember the job's file."""
        self.has_file = True
        self.spec = parse_stored_job_file(file, terms)


@dataclass(frozen=True, kw_only=True)
class JobAccess:
    """The result of authorizing a request: its sender is this party of this job."""

    job: Job
    token: AccessToken
    party: Party
    state: JobState


class JobService:
    """Authorizes requests for jobs, and stores job files.

    Attributes:
        states: The state of each job that a party has used, by the job's id.
    """

    def __init__(
        self, chain: ChainCache, database: Database, authorizer: Authorizer, settings: CoordinatorSettings
    ) -> None:
        self.states: dict[str, JobState] = {}
        self._chain = chain
        self._database = database
        self._authorizer = authorizer
        self._settings = settings
        self._next_lookup_at = 0.0

    async def authorize(self, job_id: str, token: AccessToken, roles: Collection[Role]) -> JobAccess:
        """Check that an access token has one of these roles in a job, and load the job's state.

        Raises:
            HTTPException: The sender is not a party (403), the job is unknown (404) or no longer kept (410), or too
                many requests name unknown jobs (429).
        """
        job, party = await self._authorizer.require_party(await self.find_job(job_id), token, roles)
        return JobAccess(job=job, token=token, party=party, state=await self.load_state(job))

    async def confirm_refusal(self, job: Job, error: HTTPException | StorageLimitError) -> None:
        """Check that a final refusal of a request was decided on the current state of its job.

        Raises:
            HTTPException: Roles or quotas may have changed, so the client must repeat the request (503).
            ChainUnavailableError: The current state is not known.
        """
        if isinstance(error, HTTPException) and error.status_code not in _FINAL_STATUSES:
            return
        current = await self._chain.get_job(job.id, FRESH)
        if current is None or not _has_same_rights(job, current):
            raise HTTPException(503, f"job {job.number} has just changed on the chain; send this again")

    def kept_until(self, job: Job) -> int:
        """Return the block time at which a job's retention ends. Its feed and evidence stay while any pay is held."""
        if not job.is_accepted:
            return job.ends_at + KEEP_STEPS_SECONDS  # Until then its submitter can read why it was refused.
        return job.retained_from + max(KEEP_RESULT_SECONDS, self._chain.slashable_period)

    async def has_expired(self, job: Job) -> bool:
        """Return whether even a job's file and feed can go. A pool's receipt needs those of all its jobs."""
        if not await self._is_past_retention(job, max_age=None):
            return False
        # The answer is final, and the owner's decision on frozen pay may just have extended the retention.
        return await self._is_past_retention(await self._chain.get_job(job.id, FRESH) or job, max_age=FRESH)

    async def _is_past_retention(self, job: Job, *, max_age: float | None) -> bool:
        if job.time < self.kept_until(job) or not job.is_settled:
            return False
        pool = await self._chain.get_pool(job, max_age) if job.is_accepted else None
        last = pool.last_accepted if pool else None
        return last is None or job.time >= self.kept_until(last)

    async def load_state(self, job: Job) -> JobState:
        """Return the state of a job, and store the job if it is new. Raises HTTPException (410) if it is too old."""
        job_id = job.id
        if await self.has_expired(job):
            raise HTTPException(410, f"job {job.number} ended too long ago, and nothing of it is kept")
        state = self.states.get(job_id)
        # With a shared database, another coordinator may have received the file.
        if state is None or (self._database.engine.is_shared and not state.has_file):
            file = await asyncio.to_thread(self._database.jobs.get_or_create, job_id, job.submitter)
            state = self.states.setdefault(job_id, JobState())
            if file is not None:
                state.set_file(file, job.terms)
        if job.is_accepted and not state.is_marked_accepted:
            await asyncio.to_thread(self._database.jobs.mark_accepted, job_id)
            state.is_marked_accepted = True
        return state

    @contextlib.contextmanager
    def count_request(self, access: JobAccess) -> Iterator[None]:
        """Limit a party's concurrent requests, so that it cannot exhaust the server's files and memory."""
        active_requests = access.state.active_requests
        if active_requests[access.party] >= self._settings.max_requests:
            raise HTTPException(429, f"a party may have at most {self._settings.max_requests} requests in progress")
        active_requests[access.party] += 1
        try:
            yield
        finally:
            active_requests[access.party] -= 1

    def get_limits(self, access: JobAccess, party: Party) -> StorageLimits:
        """Return a party's quotas in the job of `access`. Raises HTTPException (410) if the job was refused."""
        if access.job.has_ended and not access.job.is_accepted:
            raise HTTPException(410, f"job {access.job.number} has ended without being accepted, and stores nothing")
        num_slots = count_slots(access.job, party.address) if party.role is Role.WORKER else 1
        return compute_storage_limits(
            party.role,
            access.job.terms,
            access.state.spec,
            settings=self._settings,
            is_accepted=access.job.is_accepted,
            num_slots=max(1, num_slots),
            num_takeovers=_count_takeovers(access.job),
        )

    async def check_file(self, job: Job, data: bytes) -> JobSpec | None:
        """Return the content of the file that a job's terms name, or None if it is not valid.

        Raises:
            HTTPException: The terms name another file (422), or their storage fee does not pay for its plan (402).
            StorageLimitError: That plan exceeds the operator's caps.
        """
        if digest_blob(data) != job.terms.job_file:
            raise HTTPException(422, f"this is not the file that the terms of job {job.number} name")
        spec = parse_stored_job_file(data, job.terms)
        if spec is not None:
            pool = await self._chain.get_pool(job)
            # A successor cannot raise its pool's fee, and its verifier accepts only the run that this fee was for.
            if pool is None or pool.terms.job_file == job.terms.job_file:
                self._require_storage_fee(job, spec)
            if not job.is_accepted:
                excess = find_storage_excess(spec, self._settings.caps, uploads_start=False)
                if excess:
                    raise StorageLimitError("; ".join(excess))
        return spec

    async def put_file(self, access: JobAccess, data: bytes, spec: JobSpec | None) -> None:
        """Store a job's file after `check_file`. An invalid file is stored too, so that all parties can reject it.

        Raises:
            StorageLimitError: The blobs that have arrived before the file exceed the storage that the job pays for.
        """
        job = access.job
        max_bytes = None if spec is None or job.is_accepted else plan_storage(spec).submitter.size
        await asyncio.to_thread(self._database.jobs.put_file, job.id, data, max_submitter_bytes=max_bytes)
        access.state.set_file(data, job.terms)

    def _require_storage_fee(self, job: Job, spec: JobSpec) -> None:
        terms = job.terms
        price = self._chain.client.network.storage_price
        fee = storage_fee(spec, terms.deadline - job.posted_at, price)
        if terms.storage_fee < fee:
            raise HTTPException(
                402,
                f"job {job.number} offers a storage fee of {show_amount(terms.storage_fee)}, and its plan costs "
                f"{show_amount(fee)} until its deadline; close it, and post it with that fee or an earlier deadline",
            )

    async def delete(self, job_id: str) -> None:
        """Delete a job from the database. The caller must first delete its files from the blob store."""
        await asyncio.to_thread(self._database.jobs.delete, job_id)
        self.states.pop(job_id, None)

    async def list_stored(self) -> list[str]:
        """Return the ids of the stored jobs, and forget the jobs that another coordinator has deleted."""
        known_ids = set(self.states)
        stored_ids = await asyncio.to_thread(self._database.jobs.list_ids)
        for job_id in known_ids.difference(stored_ids):
            self.states.pop(job_id, None)
        return stored_ids

    async def find_job(self, job_id: str) -> Job:
        """Return a job from the chain or its cache. Lookups of ids that may be invented are throttled."""
        if self._chain.peek_job(job_id) is not None:
            job = await self._chain.get_job(job_id)
        else:
            is_stored = await asyncio.to_thread(self._database.jobs.exists, job_id)
            if not is_stored and job_id not in await self._chain.list_unrefunded_jobs(FRESH):
                await self._throttle_lookup()
            job = await self._chain.get_job(job_id, FRESH)
        if job is None:
            raise HTTPException(404, f"the chain knows no job {job_id}")
        return job

    async def _throttle_lookup(self) -> None:
        """Space out the chain reads for ids that anybody can invent. Running jobs and stored jobs never wait here."""
        delay = max(0, self._next_lookup_at - time.monotonic())
        if delay > _MAX_WAITING_LOOKUPS * _LOOKUP_INTERVAL_SECONDS:
            raise HTTPException(429, "too many requests name unknown jobs; try again later")
        self._next_lookup_at = time.monotonic() + delay + _LOOKUP_INTERVAL_SECONDS
        await asyncio.sleep(delay)


def _has_same_rights(job: Job, other: Job) -> bool:
    """Return whether two states of a job give each party the same role and the same quotas."""
    if (job.is_accepted, job.has_ended) != (other.is_accepted, other.has_ended):
        return False
    return job.holders.keys() == other.holders.keys() and _count_takeovers(job) == _count_takeovers(other)


def _count_takeovers(job: Job) -> int:
    return sum(slot.newest.id.lease - 1 for slot in job.slots if slot.newest is not None)


def parse_stored_job_file(file: bytes | None, terms: Terms) -> JobSpec | None:
    """Return the content of a job file, or None if it is absent or not valid."""
    if file is None:
        return None
    try:
        return parse_job_file(file, terms)
    except SpecError:
        return None
