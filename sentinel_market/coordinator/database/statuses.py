"""SQL queries on the statuses of a job's workers and its verifier. `services/statuses.py` calls them."""

from collections.abc import Collection
from typing import Final

from sqlalchemy import Connection, bindparam, delete, select, update

from sentinel_market.coordinator.database.engine import Repository
from sentinel_market.coordinator.database.notifications import NewStatus, StoredStatus
from sentinel_market.coordinator.database.tables import STATUSES
from sentinel_market.coordinator.database.usage import JobDeletedError, lock_submitter
from sentinel_market.protocol.status import MAX_SKIPPING_WORKERS, Status

_IS_IN_JOB: Final = STATUSES.c.job == bindparam("job_id")
_SELECT_STATUSES: Final = select(STATUSES).where(_IS_IN_JOB).order_by(STATUSES.c.seen_at.desc())
_RENEW: Final = update(STATUSES).where(_IS_IN_JOB, STATUSES.c.key == bindparam("sender"))


class StatusRepository(Repository):
    """Stores one status for each key in a job. Each method is one transaction."""

    def renew(self, job_id: str, stored: StoredStatus) -> bool:
        """Replace the status of a key. Return False if it has none."""
        parameters = {"job_id": job_id, "sender": stored.key, **_to_columns(stored)}
        with self._engine.begin() as connection:
            if connection.execute(_RENEW, parameters).rowcount == 0:
                return False
            self._engine.notify(connection, NewStatus(job=job_id, content=stored))
            return True

    def add(self, job_id: str, stored: StoredStatus, *, worker_keys: Collection[str]) -> None:
        """Store a key's first status, and delete superseded statuses, except for the keys in `worker_keys`."""
        columns = _to_columns(stored)
        statement = (
            self._engine.build_insert(STATUSES)
            .values(job=job_id, key=stored.key, **columns)
            .on_conflict_do_update(index_elements=["job", "key"], set_=columns)
        )
        with self._engine.begin() as connection:
            if lock_submitter(connection, job_id) is None:
                raise JobDeletedError(job_id)
            connection.execute(statement)
            superseded = _list_superseded(_read_statuses(connection, job_id), worker_keys)
            if superseded:
                connection.execute(delete(STATUSES).where(STATUSES.c.job == job_id, STATUSES.c.key.in_(superseded)))
            self._engine.notify(connection, NewStatus(job=job_id, content=None))

    def list_statuses(self, job_id: str) -> list[StoredStatus]:
        """Return the statuses of a job, newest first."""
        with self._engine.begin() as connection:
            return _read_statuses(connection, job_id)


def _to_columns(stored: StoredStatus) -> dict[str, object]:
    return {"seen_at": stored.seen_at, "text": stored.status.model_dump_json()}


def _read_statuses(connection: Connection, job_id: str) -> list[StoredStatus]:
    return [
        StoredStatus(key=row.key, status=Status.model_validate_json(row.text), seen_at=row.seen_at)
        for row in connection.execute(_SELECT_STATUSES, {"job_id": job_id})
    ]


def _list_superseded(newest_first: list[StoredStatus], worker_keys: Collection[str]) -> list[str]:
    """Return the keys whose statuses can be deleted. A worker's key in `worker_keys` always stays.

    Of the other keys, each account keeps only its newest, and only the newest `MAX_SKIPPING_WORKERS` workers stay.
    """
    superseded = []
    accounts: dict[str, set[str]] = {"worker": set(), "verifier": set()}
    for stored in newest_first:
        role = stored.status.role
        account = stored.status.account
        if role == "worker" and stored.key in worker_keys:
            continue
        has_too_many_workers = role == "worker" and len(accounts[role]) >= MAX_SKIPPING_WORKERS
        if account in accounts[role] or has_too_many_workers:
            superseded.append(stored.key)
        else:
            accounts[role].add(account)
    return superseded
