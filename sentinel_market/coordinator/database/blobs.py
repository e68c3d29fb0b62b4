"""SQL queries for the quota accounting of blobs, whose bytes are in the blob store.

The party that first uploads a blob is *charged*: its size counts against that party's quota. An upload to S3 with a
presigned URL is charged in advance, by a reservation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from sqlalchemy import Connection, bindparam, delete, insert, select, update

from sentinel_market.coordinator.database.engine import DatabaseEngine
from sentinel_market.coordinator.database.tables import BLOBS, UPLOADS
from sentinel_market.coordinator.database.usage import charge_party, lock_submitter, require_space
from sentinel_market.coordinator.storage.blob_store import StagedUpload
from sentinel_market.coordinator.storage.limits import Party, Role, StorageLimits
from sentinel_market.protocol.costs.storage import Usage

_DELETE_BATCH_SIZE: Final = 1000
_SELECT_BLOB: Final = select(BLOBS).where(BLOBS.c.job == bindparam("job"), BLOBS.c.digest == bindparam("digest"))


@dataclass(frozen=True, kw_only=True)
class Reservation:
    """The quota that a party holds for a blob while it uploads to a presigned URL."""

    staged: StagedUpload
    digest: str
    size: int


class BlobRepository:
    """Records which party is charged for each blob. Each method is one transaction."""

    def __init__(self, engine: DatabaseEngine) -> None:
        self._engine = engine

    def check_upload(self, job_id: str, digest: str, party: Party, *, size: int, limits: StorageLimits) -> int | None:
        """Return the charged size of a known blob. For a new blob, check that `size` bytes fit and return None.

        Raises:
            StorageLimitError: The new blob would exceed a storage limit.
        """
        with self._engine.begin() as connection:
            row = connection.execute(_SELECT_BLOB, {"job": job_id, "digest": digest}).first()
            if row is not None:
                return int(row.size)
            submitter_bytes = lock_submitter(connection, job_id)
            usage = Usage(size, messages=0)
            require_space(connection, job_id, party, usage=usage, limits=limits, submitter_bytes=submitter_bytes)
            return None

    def add(
        self,
        job_id: str,
        digest: str,
        party: Party,
        *,
        size: int,
        stored_at: int,
        limits: StorageLimits,
        staged: StagedUpload | None = None,
    ) -> None:
        """Charge a party for a blob, unless the job has it already. This replaces the reservation of `staged`.

        Raises:
            StorageLimitError: The party's quota is exhausted.
        """
        key = {"job": job_id, "digest": digest}
        usage = Usage(size, messages=0)
        with self._engine.begin() as connection:
            if staged is not None:
                _release_reserved_space(connection, staged)
            submitter_bytes = lock_submitter(connection, job_id)
            if connection.execute(_SELECT_BLOB, key).first() is not None:
                return
            require_space(connection, job_id, party, usage=usage, limits=limits, submitter_bytes=submitter_bytes)
            row = {**key, "role": party.role.value, "party": party.address, "size": size, "stored_at": stored_at}
            connection.execute(insert(BLOBS), row)
            charge_party(connection, job_id, party, usage=usage)

    def delete(self, job_id: str, digests: Sequence[str]) -> None:
        """Delete the rows of blobs, and release their uploaders' quota."""
        with self._engine.begin() as connection:
            lock_submitter(connection, job_id)
            freed: Counter[Party] = Counter()
            for start in range(0, len(digests), _DELETE_BATCH_SIZE):
                is_listed = BLOBS.c.digest.in_(digests[start : start + _DELETE_BATCH_SIZE])
                for row in connection.execute(delete(BLOBS).where(BLOBS.c.job == job_id, is_listed).returning(BLOBS)):
                    freed[Party(Role(row.role), row.party)] += row.size
            for uploader, size in freed.items():
                charge_party(connection, job_id, uploader, usage=Usage(-size, messages=0))

    def transfer(self, job_id: str, parties: Mapping[str, Party]) -> None:
        """Charge each blob to another party in place of its uploader, even beyond that party's quota."""
        with self._engine.begin() as connection:
            lock_submitter(connection, job_id)
            for digest, party in parties.items():
                if row := connection.execute(_SELECT_BLOB, {"job": job_id, "digest": digest}).first():
                    charge_party(connection, job_id, Party(Role(row.role), row.party), usage=Usage(-row.size, 0))
                    charge_party(connection, job_id, party, usage=Usage(row.size, 0))
                    statement = update(BLOBS).where(BLOBS.c.job == job_id, BLOBS.c.digest == digest)
                    connection.execute(statement.values(role=party.role.value, party=party.address))

    def get_uploader(self, job_id: str, digest: str) -> str | None:
        """Return the address of the party that is charged for a blob, or None if the job lacks it."""
        with self._engine.begin() as connection:
            row = connection.execute(_SELECT_BLOB, {"job": job_id, "digest": digest}).first()
        return None if row is None else str(row.party)

    def list_digests(self, job_id: str, *, stored_before: int | None = None) -> list[str]:
        """Return the digests of a job's blobs, or of those that were uploaded before a time of the chain."""
        query = select(BLOBS.c.digest).where(BLOBS.c.job == job_id)
        if stored_before is not None:
            query = query.where(BLOBS.c.stored_at < stored_before)
        return self._engine.fetch_column(query)

    def list_worker_blobs(self, job_id: str) -> dict[str, dict[str, int]]:
        """Return the size of each blob that a worker is charged for, by the worker's key and the blob's digest."""
        query = select(BLOBS).where(BLOBS.c.job == job_id, BLOBS.c.role == Role.WORKER.value)
        sizes: dict[str, dict[str, int]] = {}
        with self._engine.begin() as connection:
            for row in connection.execute(query):
                sizes.setdefault(row.party, {})[row.digest] = row.size
        return sizes

    def add_reservation(
        self, job_id: str, party: Party, reservation: Reservation, *, limits: StorageLimits, expires_at: int
    ) -> None:
        """Reserve a party's quota for a presigned upload.

        Raises:
            StorageLimitError: The party's quota is exhausted.
        """
        usage = Usage(reservation.size, messages=0)
        new_row = insert(UPLOADS).values(
            name=reservation.staged.name,
            upload_id=reservation.staged.upload_id,
            job=job_id,
            digest=reservation.digest,
            role=party.role.value,
            party=party.address,
            size=reservation.size,
            is_claimed=False,
            expires_at=expires_at,
        )
        with self._engine.begin() as connection:
            submitter_bytes = lock_submitter(connection, job_id)
            require_space(connection, job_id, party, usage=usage, limits=limits, submitter_bytes=submitter_bytes)
            connection.execute(new_row)
            charge_party(connection, job_id, party, usage=usage)

    def claim_reservation(self, job_id: str, party: Party, name: str, *, expires_at: int) -> Reservation | None:
        """Mark a party's reservation as being finished, move its expiry, and return it.

        Return None if it is absent or already claimed. So two requests never finish the same upload.
        """
        is_own = (UPLOADS.c.name == name, UPLOADS.c.job == job_id, UPLOADS.c.party == party.address)
        statement = update(UPLOADS).where(*is_own, ~UPLOADS.c.is_claimed).values(is_claimed=True, expires_at=expires_at)
        with self._engine.begin() as connection:
            if connection.execute(statement).rowcount == 0:
                return None
            row = connection.execute(select(UPLOADS).where(*is_own)).one()
            return Reservation(staged=StagedUpload(name, row.upload_id), digest=row.digest, size=row.size)

    def delete_reservation(self, staged: StagedUpload) -> None:
        """Delete the row of an upload whose bytes are gone, and release its quota."""
        with self._engine.begin() as connection:
            _release_reserved_space(connection, staged)
            connection.execute(delete(UPLOADS).where(UPLOADS.c.name == staged.name))

    def list_expired_uploads(self, *, now: int, limit: int) -> list[StagedUpload]:
        """Return the presigned uploads that were not finished in time."""
        query = select(UPLOADS.c.name, UPLOADS.c.upload_id).where(UPLOADS.c.expires_at < now).limit(limit)
        return [StagedUpload(name, upload_id) for name, upload_id in self._engine.fetch(query)]


def _release_reserved_space(connection: Connection, staged: StagedUpload) -> None:
    """Give the reserved bytes back to the uploader. The row stays with size 0, so a second call does nothing."""
    query = select(UPLOADS).where(UPLOADS.c.name == staged.name)
    row = connection.execute(query).first()
    if row is None:
        return
    lock_submitter(connection, row.job)
    row = connection.execute(query).first()  # Another coordinator may have released it before we got the lock.
    if row is not None and row.size:
        connection.execute(update(UPLOADS).where(UPLOADS.c.name == staged.name).values(size=0))
        uploader = Party(Role(row.role), row.party)
        charge_party(connection, row.job, uploader, usage=Usage(-row.size, messages=0))
