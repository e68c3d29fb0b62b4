"""Pass tensors between the stages of a pipeline. `storage/relay.py` holds them in memory.

The plan of the newest record decides who may use a key. Only the sender's lease may put the key, and only the
receiver's lease and the job's verifier may get it. A run's id fixes its record and its members. So only an unknown run
needs a fresh read of the chain before a refusal.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
import weakref
from collections.abc import AsyncIterator, Collection

from blake3 import blake3
from fastapi import HTTPException

from sentinel_market.coordinator.services.authorization import MEMBERS, Authorizer
from sentinel_market.coordinator.services.chain_cache import FRESH, ChainCache
from sentinel_market.coordinator.services.jobs import JobAccess, JobService
from sentinel_market.coordinator.storage.limits import Role
from sentinel_market.coordinator.storage.relay import RelayFullError, RelayStore, TensorConflictError
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, LeaseId
from sentinel_market.protocol.messages import LocalStepMessage, StopMessage, VerifierStopMessage
from sentinel_market.protocol.relay import RelayDigests, TensorKey, find_key_problem, max_tensor_bytes
from sentinel_market.protocol.rounds import ReplicaPlan, plan_round
from sentinel_market.utils.errors import ChainUnavailableError, MalformedError


class RelayService:
    """Authorizes the requests of the relay, answers its long polls, and deletes the runs that have ended."""

    def __init__(self, chain: ChainCache, authorizer: Authorizer, jobs: JobService, *, max_bytes: int) -> None:
        self.store = RelayStore(time.monotonic, max_bytes=max_bytes)
        self._chain = chain
        self._authorizer = authorizer
        self._jobs = jobs
        self._rounds: dict[tuple[str, str], int] = {}  # For each job and run in the store, `Job.rounds` of its round.
        self._arrivals: weakref.WeakValueDictionary[tuple[str, TensorKey], asyncio.Event]
        self._arrivals = weakref.WeakValueDictionary()
        self._is_stopping = False

    async def put(self, access: JobAccess, key: TensorKey, chunks: AsyncIterator[bytes], *, size: int) -> None:
        """Store a tensor of `size` bytes, and wake its readers."""
        spec = _require_valid_key(access, key)
        job, replica = await self._require_step(access, key.run, key.cursor)
        sender = replica.members[key.stage]
        await self._require_lease(access, job, [sender], "the sender of this tensor")
        if size > max_tensor_bytes(spec):
            raise HTTPException(413, f"the tensor has {size:,} bytes, and the limit is {max_tensor_bytes(spec):,}")
        try:
            await self._receive(job, spec, key, chunks, sender=str(sender), size=size)
        except TensorConflictError as error:
            raise HTTPException(409, str(error)) from None
        except RelayFullError as error:
            await _digest_stream(chunks)  # An unread body would reset the connection, and the client could miss this.
            raise HTTPException(429, str(error)) from None
        arrival = self._arrivals.pop((job.id, key), None)
        if arrival is not None:
            arrival.set()

    async def wait_for_tensor(self, access: JobAccess, key: TensorKey, *, wait: float) -> int | None:
        """Return a tensor's size, or None if it has expired or is not put within `wait` seconds."""
        _require_valid_key(access, key)
        job, replica = await self._require_step(access, key.run, key.cursor)
        if access.party.role is not Role.VERIFIER:
            await self._require_lease(access, job, [replica.members[key.receiver]], "the receiver of this tensor")
        if wait and not self._is_stopping and not self.store.has_key(job.id, key):
            arrival = self._arrivals.setdefault((job.id, key), asyncio.Event())
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(arrival.wait(), wait)
            await self._jobs.authorize(job.id, access.token, MEMBERS)  # A verifier may be removed by now.
        data = self.store.get(job.id, key)
        return None if data is None else len(data)

    async def get_digests(self, access: JobAccess, run: str, cursor: int) -> RelayDigests:
        """Return the digests of a step to a member of its replica, or to the verifier."""
        _require_valid_key(access, TensorKey(run, cursor, 0, "forward", 0))  # Every pipeline sends this tensor.
        job, replica = await self._require_step(access, run, cursor)
        if access.party.role is not Role.VERIFIER:
            await self._require_lease(access, job, replica.members, "a member of this replica")
        return self.store.get_digests(job.id, run, cursor)

    async def note_message(
        self, access: JobAccess, message: LocalStepMessage | StopMessage | VerifierStopMessage
    ) -> None:
        """Start the expiry of the tensors whose step an authorized message completes or stops.

        A message that `protocol.steps` does not count is ignored, or a cheat could take tensors from its neighbours.
        """
        job, replica = await self._find_replica(access, message.run)
        if replica is None or message.replica != replica.replica:
            return
        if not isinstance(message, VerifierStopMessage) and message.worker not in replica.members:
            return
        if isinstance(message, LocalStepMessage):
            if _has_cursor(replica, message.cursor):
                num_stages = len(replica.members)
                self.store.note_step(job.id, message.run, message.cursor, message.worker, num_stages=num_stages)
        elif message.cursor == replica.cursor:
            self.store.note_stop(job.id, message.run)
        self._rounds[job.id, message.run] = job.rounds

    async def run_cleanup(self) -> None:
        """Free the expired tensors, and delete the runs that have ended, until the task is cancelled."""
        while True:
            self.store.expire()
            for job_id in {job_id for job_id, _ in self._rounds}:
                with contextlib.suppress(ChainUnavailableError):  # The cache logs the failure.
                    await self._delete_ended_runs(job_id)
            await asyncio.sleep(self._chain.block_seconds)

    def end_long_polls(self) -> None:
        """Answer all long polls now, so that the server can stop."""
        self._is_stopping = True
        for arrival in list(self._arrivals.values()):
            arrival.set()

    async def _receive(
        self, job: Job, spec: JobSpec, key: TensorKey, chunks: AsyncIterator[bytes], *, sender: str, size: int
    ) -> None:
        if self.store.has_key(job.id, key):
            self.store.confirm(job.id, key, await _digest_stream(chunks))
            return
        with self.store.reserve(job.id, spec, sender, size):
            data = bytearray()
            digest = await _digest_stream(chunks, into=data)
            self.store.put(job.id, key, bytes(data), digest=digest, sender=sender)
        self._rounds[job.id, key.run] = job.rounds  # Only now, because the run may have been deleted during the upload.

    async def _delete_ended_runs(self, job_id: str) -> None:
        runs = {run: rounds for (other_id, run), rounds in self._rounds.items() if other_id == job_id}
        job = await self._chain.get_job(job_id)
        if job is not None and not _has_round_ended(job, min(runs.values())):
            return
        confirmed = await self._chain.get_confirmed_job(job_id)
        for run, rounds in runs.items():
            # A reorganization can remove a whole job.
            if job is None or (confirmed is not None and _has_round_ended(confirmed, rounds)):
                self.store.delete_run(job_id, run)
                del self._rounds[job_id, run]

    async def _require_lease(self, access: JobAccess, job: Job, leases: Collection[LeaseId], role: str) -> None:
        if not await self._authorizer.signs_for_any(job, access.token.signer, leases):
            raise HTTPException(403, f"the key {access.token.signer} is not {role}")

    async def _require_step(self, access: JobAccess, run: str, cursor: int) -> tuple[Job, ReplicaPlan]:
        job, replica = await self._find_replica(access, run)
        if replica is None or not _has_cursor(replica, cursor):
            raise HTTPException(422, f"the current round of job {job.number} has no step {cursor} in the run {run[:8]}")
        return job, replica

    async def _find_replica(self, access: JobAccess, run: str) -> tuple[Job, ReplicaPlan | None]:
        """Return the job, which may have been refreshed, and the plan of a run in the job's current round."""
        job = access.job
        if run not in await self._plan_runs(access, job):
            job = await self._chain.get_job(job.id, FRESH) or job
        return job, (await self._plan_runs(access, job)).get(run)

    async def _plan_runs(self, access: JobAccess, job: Job) -> dict[str, ReplicaPlan]:
        """Return the plans of the current round by run. They are cached until the next record."""
        state = access.state
        if job.has_ended or state.spec is None:
            return {}
        if state.planned_record != job.newest_record:
            record = await self._chain.get_newest_record(job)
            try:
                replicas = plan_round(job.id, state.spec, record, job.newest_record).replicas
            except MalformedError:
                replicas = ()
            state.runs = {replica.run: replica for replica in replicas}
            state.planned_record = job.newest_record
        return state.runs


def _require_valid_key(access: JobAccess, key: TensorKey) -> JobSpec:
    """Check a key against the job's file, and return that file."""
    spec = access.state.spec
    if spec is None and access.state.has_file:
        raise HTTPException(422, f"the file of job {access.job.number} is not valid")
    if spec is None:
        raise HTTPException(503, f"the file of job {access.job.number} is not uploaded; send this again later")
    problem = find_key_problem(spec, key)
    if problem:
        raise HTTPException(422, problem)
    return spec


def _has_cursor(replica: ReplicaPlan, cursor: int) -> bool:
    return replica.cursor <= cursor < replica.cursor + replica.steps


def _has_round_ended(job: Job, rounds: int) -> bool:
    """Return whether the round that began with the job's record number `rounds` is over."""
    return job.has_ended or job.rounds > rounds


async def _digest_stream(chunks: AsyncIterator[bytes], into: bytearray | None = None) -> str:
    """Read a body to its end, and return its `digest_blob`. Without `into`, the bytes are dropped."""
    hasher = blake3()
    async for chunk in chunks:
        hasher.update(chunk)
        if into is not None:
            into.extend(chunk)
    return hasher.hexdigest()
