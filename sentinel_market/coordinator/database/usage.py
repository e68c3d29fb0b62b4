"""Count the stored bytes and messages, and enforce the quotas of `storage/limits.py`.

Usage is counted for each party of a job, and for each submitter over all its jobs. To *charge* means to add to these
counts. The other modules of this package call these functions inside their transactions.

Every transaction that changes a job's messages or usage first locks the row of the job's submitter. So messages are
committed in order and without gaps, and no two requests get the same free space, even on different coordinators.
"""

from typing import Final

from sqlalchemy import Connection, bindparam, func, insert, select, update

from sentinel_market.coordinator.database.tables import JOBS, PARTY_USAGE, SUBMITTER_USAGE
from sentinel_market.coordinator.storage.limits import (
    Party,
    Role,
    RoleLimitError,
    StorageLimitError,
    StorageLimits,
    UnacceptedLimits,
)
from sentinel_market.protocol.costs.storage import Usage

_SMALL_JOB_BYTES: Final = 64 * 10**6
"""A job this small is exempt from the shared quota of unaccepted jobs, so filling that quota cannot block it."""

# These statements run for every upload. They are built once, because building costs more than running them.
_SUBMITTER: Final = select(JOBS.c.submitter).filter_by(job=bindparam("job_id")).scalar_subquery()
_LOCK_SUBMITTER: Final = select(SUBMITTER_USAGE.c.size).filter_by(submitter=_SUBMITTER).with_for_update()
_CHARGE_SUBMITTER: Final = (
    update(SUBMITTER_USAGE)
    .filter_by(submitter=_SUBMITTER)
    .values(size=SUBMITTER_USAGE.c.size + bindparam("added_size"))
)
_IS_IN_ROLE: Final = (PARTY_USAGE.c.job == bindparam("job_id")) & (PARTY_USAGE.c.role == bindparam("party_role"))
_IS_PARTY: Final = PARTY_USAGE.c.party == bindparam("party_address")
_SELECT_ROLE_AND_PARTY_USAGE: Final = select(
    func.sum(PARTY_USAGE.c.size),
    func.sum(PARTY_USAGE.c.messages),
    func.sum(PARTY_USAGE.c.size).filter(_IS_PARTY),
    func.sum(PARTY_USAGE.c.messages).filter(_IS_PARTY),
).where(_IS_IN_ROLE)
_CHARGE_PARTY: Final = (
    update(PARTY_USAGE)
    .where(_IS_IN_ROLE, _IS_PARTY)
    .values(
        size=PARTY_USAGE.c.size + bindparam("added_size"),
        messages=PARTY_USAGE.c.messages + bindparam("added_messages"),
    )
)
_HAS_JOB_FILE: Final = select(JOBS.c.file.is_not(None)).where(JOBS.c.job == bindparam("job_id"))


class JobDeletedError(OSError):
    """A job was deleted while a request for it was in progress."""

    def __init__(self, job_id: str) -> None:
        super().__init__(f"the job {job_id} is not in the database")


def lock_submitter(connection: Connection, job_id: str) -> int | None:
    """Lock the row of a job's submitter. Return the bytes stored for all its jobs, or None if the job is absent."""
    size: int | None = connection.scalar(_LOCK_SUBMITTER, {"job_id": job_id})
    return size


def require_space(
    connection: Connection,
    job_id: str,
    party: Party,
    *,
    usage: Usage,
    limits: StorageLimits,
    submitter_bytes: int | None,
) -> None:
    """Check that `usage` fits into a party's quotas. `submitter_bytes` is the result of `lock_submitter`.

    Raises:
        StorageLimitError: A limit would be exceeded.
        JobDeletedError: The job is absent.
    """
    if submitter_bytes is None:
        raise JobDeletedError(job_id)
    # Only the submitter's uploads are checked. Otherwise it could fill its quota to block the other parties.
    if party.role is Role.SUBMITTER and submitter_bytes + usage.size > limits.submitter_bytes:
        raise StorageLimitError(
            f"the jobs of one submitter may store {limits.submitter_bytes:,} bytes together, and those of this one "
            f"have {submitter_bytes:,}; space is freed a day after a job's end, or ask the operator for more"
        )
    parameters = {"job_id": job_id, "party_role": party.role.value, "party_address": party.address}
    row = connection.execute(_SELECT_ROLE_AND_PARTY_USAGE, parameters).one()
    sums = [int(value or 0) for value in row]  # The sum of no rows is NULL.
    role_used = Usage(*sums[:2])
    used = Usage(*sums[2:])
    if not (used + usage).fits(limits.party):
        if limits.unaccepted is not None:
            raise StorageLimitError(
                f"this job may store {limits.party.size:,} bytes before its acceptance; it has {used.size:,}, and "
                f"sends {usage.size:,} more; use less data, or ask the operator for more"
            )
        raise StorageLimitError(
            f"the {party.role} {party.address} may store {limits.party.size:,} bytes and {limits.party.messages:,} "
            f"messages in this job; it has {used.size:,} and {used.messages:,}, and sends {usage.size:,} bytes more"
        )
    if not (role_used + usage).fits(limits.role):
        raise RoleLimitError(f"the {party.role}s of this job have stored all that its plan and the operator allow")
    if limits.unaccepted is not None:
        if not limits.unaccepted.has_plan and connection.scalar(_HAS_JOB_FILE, {"job_id": job_id}):
            raise StorageLimitError("this upload began before the job's file arrived, or that file is not valid")
        is_small = used.size + usage.size <= _SMALL_JOB_BYTES
        _require_unaccepted_space(connection, party.address, usage.size, limits.unaccepted, is_small=is_small)


def _require_unaccepted_space(
    connection: Connection, submitter: str, size: int, limits: UnacceptedLimits, *, is_small: bool
) -> None:
    query = (
        select(func.sum(PARTY_USAGE.c.size))
        .join_from(JOBS, PARTY_USAGE, JOBS.c.job == PARTY_USAGE.c.job)
        .where(~JOBS.c.is_accepted, PARTY_USAGE.c.role == Role.SUBMITTER.value)
    )
    own_bytes = int(connection.scalar(query.where(JOBS.c.submitter == submitter)) or 0)
    if own_bytes + size > limits.submitter_bytes:
        raise StorageLimitError(
            f"a submitter's jobs may store {limits.submitter_bytes:,} bytes before their acceptance, and those of "
            f"this one have {own_bytes:,}; wait until they are accepted, or close them"
        )
    if not is_small and int(connection.scalar(query) or 0) + size > limits.total_bytes:
        raise StorageLimitError("the storage for jobs that are not accepted yet is full; try again in a few minutes")


def charge_submitter(connection: Connection, job_id: str, size: int) -> None:
    """Add bytes to the total of a job's submitter. A negative size frees space."""
    connection.execute(_CHARGE_SUBMITTER, {"job_id": job_id, "added_size": size})


def charge_party(connection: Connection, job_id: str, party: Party, *, usage: Usage) -> None:
    """Add to a party's usage, and to the total of the job's submitter. A negative size frees space."""
    charge_submitter(connection, job_id, usage.size)
    parameters = {
        "job_id": job_id,
        "party_role": party.role.value,
        "party_address": party.address,
        "added_size": usage.size,
        "added_messages": usage.messages,
    }
    if connection.execute(_CHARGE_PARTY, parameters).rowcount == 0:
        first_row = insert(PARTY_USAGE).values(
            job=job_id, role=party.role.value, party=party.address, size=usage.size, messages=usage.messages
        )
        connection.execute(first_row)
