"""Store and serve the statuses of a job's workers and its verifier. `api/jobs.py` uses it.

Every participant renews its status and reads the others several times in `contact_seconds`. So a renewal is one
UPDATE, and reads come from memory, which notifications keep current.
"""

import asyncio
import time

from sentinel_market.coordinator.database.database import Database
from sentinel_market.coordinator.database.notifications import NewStatus, StoredStatus
from sentinel_market.coordinator.services.authorization import Authorizer
from sentinel_market.coordinator.services.chain_cache import ChainCache
from sentinel_market.coordinator.services.jobs import JobState
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.status import JobStatuses, Status
from sentinel_market.protocol.waits import select_for_worker


class StatusService:
    """Keeps the newest status of each key. The caller must authorize the request."""

    def __init__(self, chain: ChainCache, database: Database, authorizer: Authorizer) -> None:
        self._chain = chain
        self._database = database
        self._authorizer = authorizer

    async def put(self, job: Job, state: JobState, key: str, status: Status) -> JobStatuses:
        """Replace the status of a key, and return the statuses that its role needs."""
        stored = StoredStatus(key=key, status=status, seen_at=time.time())
        is_renewed = await asyncio.to_thread(self._database.statuses.renew, job.id, stored)
        if not is_renewed:
            worker_keys = await self._authorizer.list_worker_keys(job)
            await asyncio.to_thread(self._database.statuses.add, job.id, stored, worker_keys=worker_keys)
        note_status(state, NewStatus(job=job.id, content=stored if is_renewed else None))
        everyone = await self.read(job, state)
        if status.role == "verifier":
            return everyone
        return JobStatuses(statuses=tuple(select_for_worker(job, everyone.statuses, key)))

    async def read(self, job: Job, state: JobState) -> JobStatuses:
        """Return the statuses of a job, without that of a removed verifier."""
        admitted = await self._chain.list_verifiers()
        async with state.statuses_lock:
            if not (state.has_statuses and self._database.engine.sees_all_writes):
                state.has_statuses = True  # A write during the query resets this.
                try:
                    rows = await asyncio.to_thread(self._database.statuses.list_statuses, job.id)
                except BaseException:
                    state.has_statuses = False
                    raise
                state.statuses = {stored.key: stored for stored in rows}
        now = time.time()
        statuses = [
            stored.seen(now)
            for stored in state.statuses.values()
            if stored.status.role == "worker" or stored.status.account in admitted
        ]
        return JobStatuses(statuses=tuple(statuses))


def note_status(state: JobState, change: NewStatus) -> None:
    """Apply a committed write to the cached statuses, or invalidate them."""
    stored = change.content
    if stored is None or stored.key not in state.statuses or state.statuses_lock.locked():
        state.has_statuses = False
    elif stored.seen_at >= state.statuses[stored.key].seen_at:
        state.statuses[stored.key] = stored
    else:  # The notification is late, or the clock was set back.
        state.has_statuses = False
