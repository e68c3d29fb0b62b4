"""The coordinator's database: job files, feeds, and who has stored what. Each method is one transaction."""

from __future__ import annotations

import secrets
import statistics
import threading
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from sqlalchemy import (
    URL,
    BigInteger,
    Boolean,
    Column,
    Connection,
    Index,
    LargeBinary,
    MetaData,
    String,
    Table,
    Text,
    bindparam,
    create_engine,
    delete,
    func,
    insert,
    select,
    true,
    update,
)

from sentinel_market.coordinator.limits import Allowance, Party, Role, Usage
from sentinel_market.protocol.messages import (
    FindingMessage,
    HeldOutLossMessage,
    Message,
    Signed,
    StepMessage,
    TensorMessage,
    UpdateMessage,
)
from sentinel_market.transport.api import MAX_PAGE_BYTES, MAX_PAGE_MESSAGES

_SCHEMA: Final = MetaData()
_JOBS: Final = Table(
    "jobs",
    _SCHEMA,
    Column("job", String, primary_key=True),
    Column("feed_id", String, nullable=False),
    Column("file", LargeBinary),
)
_MESSAGES: Final = Table(
    "messages",
    _SCHEMA,
    Column("job", String, primary_key=True),
    Column("position", BigInteger, primary_key=True),
    Column("digest", String, nullable=False),
    Column("signer", String, nullable=False),
    Column("party", String, nullable=False),
    Column("kind", String, nullable=False),
    Column("replica", BigInteger),
    Column("cursor", BigInteger),
    Column("loss", BigInteger),
    Column("blob", String),  # The blob that the message keeps alive.
    Column("expires", Boolean, nullable=False),  # A record that passes the cursor frees that blob.
    Column("signature", String, nullable=False),
    Column("text", Text, nullable=False),
    Index("messages_by_digest", "job", "digest", "signer", unique=True),
    Index("messages_by_kind", "job", "kind", "cursor", "replica", "position", "loss"),
    Index("messages_by_blob", "job", "blob"),
    Index("messages_that_expire", "expires", "job"),
)
_BLOBS: Final = Table(
    "blobs",
    _SCHEMA,
    Column("job", String, primary_key=True),
    Column("digest", String, primary_key=True),
    Column("role", String, nullable=False),
    Column("party", String, nullable=False),
    Column("size", BigInteger, nullable=False),
    Column("stored_at", BigInteger, nullable=False),
)
_USAGE: Final = Table(
    "usage",
    _SCHEMA,
    Column("job", String, primary_key=True),
    Column("role", String, primary_key=True),
    Column("party", String, primary_key=True),
    Column("size", BigInteger, nullable=False),
    Column("messages", BigInteger, nullable=False),
)
_EXPIRES: Final = _MESSAGES.c.expires == true()

# These statements run for every step. Building one costs more than running it.
_OF_JOB: Final = _MESSAGES.c.job == bindparam("job")
_FEED_END: Final = select(func.max(_MESSAGES.c.position)).where(_OF_JOB)
_FIND_MESSAGE: Final = select(_MESSAGES.c.position).where(
    _OF_JOB, _MESSAGES.c.digest == bindparam("digest"), _MESSAGES.c.signer == bindparam("signer")
)
_READ_FEED: Final = (
    select(_MESSAGES.c.text, _MESSAGES.c.signature)
    .where(_OF_JOB, _MESSAGES.c.position > bindparam("after"))
    .order_by(_MESSAGES.c.position)
    .limit(MAX_PAGE_MESSAGES)
)
_FIND_BLOB: Final = select(_BLOBS).where(_BLOBS.c.job == bindparam("job"), _BLOBS.c.digest == bindparam("digest"))
_USAGE_OF_ROLE: Final = select(_USAGE.c.party, _USAGE.c.size, _USAGE.c.messages).where(
    _USAGE.c.job == bindparam("job"), _USAGE.c.role == bindparam("role")
)
_CHARGE: Final = (
    update(_USAGE)
    .where(_USAGE.c.job == bindparam("of_job"), _USAGE.c.role == bindparam("of_role"))
    .where(_USAGE.c.party == bindparam("of_party"))
    .values(size=_USAGE.c.size + bindparam("more_size"), messages=_USAGE.c.messages + bindparam("more_messages"))
)


class AllowanceExceededError(Exception):
    """A party may not store this much. The message says what it has used."""


@dataclass(frozen=True, kw_only=True)
class StoredJob:
    """A job of which the coordinator keeps something. Messages count from 1, and `feed_end` is the newest."""

    feed_id: str
    feed_end: int
    file: bytes | None


@dataclass(frozen=True, kw_only=True)
class HeldOutLoss:
    """The median of what the verifiers have measured for a checkpoint, in millionths of a nat."""

    steps: int
    checkpoint: str
    loss: float


class Database:
    """One SQLite file. Threads may share it. A transaction is on the disk when its method returns."""

    def __init__(self, path: Path) -> None:
        self._engine = create_engine(URL.create("sqlite", database=str(path)))
        self._lock = threading.Lock()
        self._connection = self._engine.connect()
        with self._transaction() as connection:
            connection.exec_driver_sql("PRAGMA journal_mode=WAL")
            connection.exec_driver_sql("PRAGMA synchronous=FULL")  # Readers must never see a position used twice.
            _SCHEMA.create_all(connection)

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            self._connection.close()
            self._engine.dispose()

    @contextmanager
    def _transaction(self) -> Iterator[Connection]:
        with self._lock, self._connection.begin():
            yield self._connection

    def open_job(self, job_id: str) -> StoredJob:
        """Return what is kept of a job. A job that is not there gets an empty feed with a random id."""
        with self._transaction() as connection:
            row = connection.execute(select(_JOBS).where(_JOBS.c.job == job_id)).first()
            if row is not None:
                feed_end = connection.scalar(_FEED_END, {"job": job_id}) or 0
                return StoredJob(feed_id=row.feed_id, feed_end=feed_end, file=row.file)
            feed_id = secrets.token_hex(16)
            connection.execute(insert(_JOBS).values(job=job_id, feed_id=feed_id))
            return StoredJob(feed_id=feed_id, feed_end=0, file=None)

    def list_jobs(self) -> list[str]:
        """Return the ids of the jobs that are kept."""
        with self._transaction() as connection:
            return list(connection.scalars(select(_JOBS.c.job)))

    def delete_job(self, job_id: str) -> None:
        """Forget all about a job."""
        with self._transaction() as connection:
            for table in _SCHEMA.tables.values():
                connection.execute(delete(table).where(table.c.job == job_id))

    def get_job_file(self, job_id: str) -> bytes | None:
        """Return a job's file, or None if nobody has uploaded it."""
        with self._transaction() as connection:
            file: bytes | None = connection.scalar(select(_JOBS.c.file).where(_JOBS.c.job == job_id))
            return file

    def put_job_file(self, job_id: str, data: bytes) -> None:
        """Store the file of a job that was opened."""
        with self._transaction() as connection:
            connection.execute(update(_JOBS).where(_JOBS.c.job == job_id).values(file=data))

    def has_message(self, signed: Signed[Message]) -> bool:
        """Return whether this signer's message is in its job's feed."""
        with self._transaction() as connection:
            return _find_message(connection, signed) is not None

    def append_message(self, signed: Signed[Message], party: Party, allowance: Allowance) -> int:
        """Append a message to its job's feed unless it is there, and return its position.

        Raises:
            AllowanceExceededError: Its signer may store no more.
        """
        job_id, usage = signed.message.job, Usage(len(signed.envelope.text), 1)
        with self._transaction() as connection:
            if (known := _find_message(connection, signed)) is not None:
                return known
            _require_room(connection, job_id, party, usage=usage, allowance=allowance)
            position: int = (connection.scalar(_FEED_END, {"job": job_id}) or 0) + 1
            connection.execute(insert(_MESSAGES), _message_row(signed) | {"position": position, "party": party.address})
            _charge(connection, job_id, party, usage=usage)
            return position

    def read_feed(self, job_id: str, after: int) -> list[tuple[str, str]]:
        """Return the text and the signature of as many messages after a position as fit in a page."""
        envelopes: list[tuple[str, str]] = []
        size = 0
        with self._transaction() as connection, connection.execute(_READ_FEED, {"job": job_id, "after": after}) as rows:
            for text, signature in rows:
                size += 2 * len(text) + 256
                if envelopes and size > MAX_PAGE_BYTES - 256:
                    break
                envelopes.append((text, signature))
        return envelopes

    def require_room_for_blob(
        self, job_id: str, digest: str, party: Party, *, size: int, allowance: Allowance
    ) -> int | None:
        """Return the size with which a blob is counted already. Otherwise check that a party may store `size` more.

        Raises:
            AllowanceExceededError: It may not.
        """
        with self._transaction() as connection:
            row = connection.execute(_FIND_BLOB, {"job": job_id, "digest": digest}).first()
            if row is not None:
                return int(row.size)
            _require_room(connection, job_id, party, usage=Usage(size, 0), allowance=allowance)
            return None

    def add_blob(self, job_id: str, digest: str, party: Party, *, size: int, stored_at: int) -> None:
        """Count a blob for the party that uploaded it first."""
        key = {"job": job_id, "digest": digest}
        with self._transaction() as connection:
            if connection.execute(_FIND_BLOB, key).first() is None:
                row = {"role": party.role.value, "party": party.address, "size": size, "stored_at": stored_at}
                connection.execute(insert(_BLOBS), key | row)
                _charge(connection, job_id, party, usage=Usage(size, 0))

    def remove_blobs(self, job_id: str, digests: Sequence[str]) -> None:
        """Give the room of deleted blobs back to those who uploaded them."""
        with self._transaction() as connection:
            for digest in digests:
                row = connection.execute(_FIND_BLOB, {"job": job_id, "digest": digest}).first()
                if row is not None:
                    connection.execute(delete(_BLOBS).where(_BLOBS.c.job == job_id, _BLOBS.c.digest == digest))
                    _charge(connection, job_id, Party(Role(row.role), row.party), usage=Usage(-row.size, 0))

    def list_blobs(self, job_id: str, *, stored_before: int) -> list[str]:
        """Return the digests of a job's blobs that were uploaded before a time."""
        query = select(_BLOBS.c.digest).where(_BLOBS.c.job == job_id, _BLOBS.c.stored_at < stored_before)
        with self._transaction() as connection:
            return list(connection.scalars(query))

    def list_jobs_with_tensors(self) -> list[str]:
        """Return the jobs that have tensor messages which no record has passed."""
        with self._transaction() as connection:
            return list(connection.scalars(select(_MESSAGES.c.job).where(_EXPIRES).distinct()))

    def release_tensors(self, job_id: str, cursors: Sequence[int]) -> list[str]:
        """Let go of the blobs of the tensor messages before these cursors. Return those that no other message needs."""
        columns = _MESSAGES.c
        released: set[str] = set()
        with self._transaction() as connection:
            for replica, cursor in enumerate(cursors):
                passed = (_EXPIRES, columns.job == job_id, columns.replica == replica)
                released.update(connection.scalars(select(columns.blob).where(*passed, columns.cursor < cursor)))
                connection.execute(
                    update(_MESSAGES).where(*passed, columns.cursor < cursor).values(blob=None, expires=False)
                )
            naming = select(columns.position).where(_OF_JOB, columns.blob == bindparam("blob")).limit(1)
            return [blob for blob in released if connection.scalar(naming, {"job": job_id, "blob": blob}) is None]

    def training_losses(self, job_id: str, max_points: int) -> list[tuple[int, float]]:
        """Return evenly spaced points of the loss curve: the steps of all replicas so far, and their mean loss.

        If a step was done twice, the later loss counts.
        """
        columns = _MESSAGES.c
        has_loss = (columns.job == job_id, columns.kind == "update", columns.loss.is_not(None))
        by_cursor: defaultdict[int, dict[int, int]] = defaultdict(dict)
        with self._transaction() as connection:
            newest = connection.scalar(select(func.max(columns.cursor)).where(*has_loss)) or 0
            sample = [*range(0, newest, newest // max_points + 1), newest]
            query = select(columns.cursor, columns.replica, columns.loss).where(*has_loss, columns.cursor.in_(sample))
            ordered = query.order_by(columns.cursor, columns.replica, columns.position).limit(64 * max_points)
            for cursor, replica, loss in connection.execute(ordered):
                by_cursor[cursor][replica] = loss
        points = []
        steps, previous = 0, -1
        for cursor, losses in by_cursor.items():
            steps, previous = steps + (cursor - previous) * len(losses), cursor
            points.append((steps, statistics.fmean(losses.values())))
        return points

    def held_out_losses(self, job_id: str, limit: int | None = None) -> list[HeldOutLoss]:
        """Return the held-out loss of each checkpoint in the order of their steps, from at most `limit` messages."""
        by_checkpoint: defaultdict[tuple[int, str], dict[str, int]] = defaultdict(dict)
        for party, text in self._read_kind(job_id, "held_out_loss", limit):
            message = HeldOutLossMessage.model_validate_json(text)
            by_checkpoint[message.steps, message.checkpoint].setdefault(party, message.loss)
        return [
            HeldOutLoss(steps=steps, checkpoint=checkpoint, loss=statistics.median(losses.values()))
            for (steps, checkpoint), losses in sorted(by_checkpoint.items())
        ]

    def findings(self, job_id: str, limit: int) -> list[tuple[str, FindingMessage]]:
        """Return the first findings of a job, each with the account of its verifier."""
        rows = self._read_kind(job_id, "finding", limit)
        return [(party, FindingMessage.model_validate_json(text)) for party, text in rows]

    def _read_kind(self, job_id: str, kind: str, limit: int | None) -> list[tuple[str, str]]:
        columns = _MESSAGES.c
        query = select(columns.party, columns.text).where(columns.job == job_id, columns.kind == kind)
        in_feed_order = columns.position + 0  # With the bare column, SQLite would walk through the whole feed.
        with self._transaction() as connection:
            rows = connection.execute(query.order_by(in_feed_order).limit(limit))
            return [(party, text) for party, text in rows]


def _find_message(connection: Connection, signed: Signed[Message]) -> int | None:
    key = {"job": signed.message.job, "digest": signed.digest, "signer": signed.signer}
    position: int | None = connection.scalar(_FIND_MESSAGE, key)
    return position


def _message_row(signed: Signed[Message]) -> dict[str, Any]:
    message = signed.message
    return {
        "job": message.job,
        "digest": signed.digest,
        "signer": signed.signer,
        "kind": message.kind,
        "replica": message.replica if isinstance(message, StepMessage) else None,
        "cursor": message.cursor if isinstance(message, StepMessage) else None,
        "loss": message.loss if isinstance(message, UpdateMessage) else None,
        "blob": next(iter(message.blobs), None),
        "expires": isinstance(message, TensorMessage),
        "signature": signed.envelope.signature,
        "text": signed.envelope.text,
    }


def _require_room(connection: Connection, job_id: str, party: Party, *, usage: Usage, allowance: Allowance) -> None:
    rows = connection.execute(_USAGE_OF_ROLE, {"job": job_id, "role": party.role.value})
    used = {address: Usage(size, messages) for address, size, messages in rows}
    own = used.get(party.address, Usage(0, 0))
    if not (own + usage).fits(allowance.own):
        raise AllowanceExceededError(
            f"the {party.role} {party.address} may store {allowance.own.size:,} bytes and {allowance.own.messages:,} "
            f"messages in this job; it has {own.size:,} and {own.messages:,}, and sends {usage.size:,} bytes more"
        )
    if not sum(used.values(), usage).fits(allowance.role):
        raise AllowanceExceededError(f"the {party.role}s of this job have stored all that the operator allows")


def _charge(connection: Connection, job_id: str, party: Party, *, usage: Usage) -> None:
    key = {"of_job": job_id, "of_role": party.role.value, "of_party": party.address}
    if connection.execute(_CHARGE, key | {"more_size": usage.size, "more_messages": usage.messages}).rowcount == 0:
        row = {"job": job_id, "role": party.role.value, "party": party.address}
        connection.execute(insert(_USAGE), row | {"size": usage.size, "messages": usage.messages})
