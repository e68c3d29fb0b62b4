"""Copy a job's starting checkpoint from the job that it continues, so that nobody has to upload it again.

Digests are public, so naming a checkpoint is never enough: the sender must be allowed to download it in the earlier
job. The checkpoint must also be paid for, or be an input of that job. Otherwise a verifier, which may download
everything, could pass unpaid work to a job of its own.
"""

from __future__ import annotations

from fastapi import HTTPException

from sentinel_market.coordinator.services.authorization import ALL_ROLES
from sentinel_market.coordinator.services.blob_kinds import list_initial_inputs, list_merged_updates
from sentinel_market.coordinator.services.coordinator import Coordinator
from sentinel_market.coordinator.services.delivery import require_paid_or_input
from sentinel_market.coordinator.services.jobs import JobAccess
from sentinel_market.protocol.costs.storage import MIN_BLOB_BYTES
from sentinel_market.protocol.job import JobSpec


async def copy_start(coordinator: Coordinator, access: JobAccess, spec: JobSpec, earlier_id: str) -> None:
    """Copy the checkpoint that `spec` starts from, and charge it to the sender. A retry resumes a partial copy.

    Raises:
        HTTPException: The checkpoint is unpaid or the sender may not download it (403), or it is not stored (410).
        StorageLimitError: The checkpoint does not fit the sender's quota.
    """
    blobs = coordinator.blobs
    job = access.job
    manifest = spec.start.checkpoint
    earlier = await coordinator.jobs.authorize(earlier_id, access.token, ALL_ROLES)
    inputs = await blobs.run_in_thread(list_initial_inputs, coordinator, earlier.job, spec)
    sizes = {}
    stages = inputs - {spec.data.digest, manifest}
    # A swarm's workers have kept the state before the last merged update, so they need only that update.
    for digest in await blobs.run_in_thread(list_merged_updates, coordinator, earlier_id, manifest):
        if await blobs.get_size(earlier_id, digest) is not None:
            stages.add(digest)
    # The manifest is copied last, so whoever finds it also finds all its stages.
    for digest in (*stages, manifest):
        size = await blobs.get_size(earlier_id, digest)
        if size is None:
            raise HTTPException(410, f"job {earlier.job.number} lacks this checkpoint; continue from its newest")
        await require_paid_or_input(coordinator, earlier, digest)
        sizes[digest] = max(size, MIN_BLOB_BYTES)
    limits = coordinator.jobs.get_limits(access, access.party, spec=spec, copied_bytes=sum(sizes.values()))

    def copy() -> None:
        for digest, size in sizes.items():
            # The database row is added first, so that a crash leaves no blob without a row.
            coordinator.database.blobs.add(job.id, digest, access.party, size=size, stored_at=job.time, limits=limits)
            if blobs.store.get_size(job.id, digest) is None:
                blobs.store.copy(earlier_id, job.id, digest)

    await blobs.run_in_thread(copy)
