"""PostgreSQL support. `engine.py` imports it lazily, because psycopg is optional.

Several coordinators may share such a database. With LISTEN and NOTIFY, they tell each other of each new message and
status, so that all of them can answer their readers from memory.
"""

import contextlib
from collections.abc import AsyncIterator
from typing import Final

import psycopg
from sqlalchemy import URL, Connection, Engine, create_engine, make_url, text
from sqlalchemy.exc import ArgumentError

from sentinel_market.coordinator.database.notifications import Notification, decode_notification, encode_notification
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import first_line

_CHANNEL: Final = "sentinel_writes"
_NOTIFY: Final = text(f"SELECT pg_notify('{_CHANNEL}', :payload)")
_SCHEMA_LOCK: Final = 0x53454E54  # An arbitrary id for the advisory lock.
_DEFAULT_PARAMETERS: Final = {
    "connect_timeout": "10",
    # A machine that vanishes closes no connection. These settings let each side notice that within half a minute.
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "keepalives_count": "3",
    "tcp_user_timeout": "25000",
    "options": "-c idle_in_transaction_session_timeout=20s",
}


def create_postgres_engine(address: str) -> Engine:
    """Return an engine that has not connected yet. Raises ConfigError, which never shows the password."""
    url = _parse_url(address)
    if url is None:
        raise ConfigError(
            "the value of --database is not a PostgreSQL URL; write it like postgresql://USER:PASSWORD@HOST:5432/NAME, "
            "with %40 for an @ in the password"
        )
    url = url.set(drivername="postgresql+psycopg", query={**_DEFAULT_PARAMETERS, **url.query})
    # The pool needs no limit, because the number of threads bounds the connections.
    # With READ COMMITTED, a statement that follows a lock sees all earlier commits.
    return create_engine(url, pool_size=16, max_overflow=-1, isolation_level="READ COMMITTED", hide_parameters=True)


def _parse_url(address: str) -> URL | None:
    try:
        url = make_url(address)
    except ArgumentError, ValueError:
        return None
    # With a second @, a part of the password would count as the host, and errors would show it.
    return url if url.drivername in ("postgresql", "postgres") and address.count("@") <= 1 else None


def describe_failure(engine: Engine, error: BaseException | None) -> str:
    """Format a connection error as one sentence, without the password."""
    reason = first_line(error).rpartition("failed: ")[2].removeprefix("FATAL:").strip()
    name = engine.url.set(drivername="postgresql", query={}).render_as_string(hide_password=True)
    return f"the coordinator cannot use the database {name}: {reason}; check that its server runs, and check --database"


def lock_schema(connection: Connection) -> None:
    """Take the advisory lock that serializes migrations. It is released with the transaction."""
    connection.execute(text(f"SELECT pg_advisory_xact_lock({_SCHEMA_LOCK})"))


def notify(connection: Connection, notification: Notification) -> None:
    """Send a NOTIFY, which all coordinators receive when the transaction commits."""
    connection.execute(_NOTIFY, {"payload": encode_notification(notification)})


@contextlib.asynccontextmanager
async def listen(engine: Engine) -> AsyncIterator[AsyncIterator[Notification]]:
    """Yield an iterator over the writes of all coordinators. It raises when the connection ends."""
    _, parameters = engine.dialect.create_connect_args(engine.url)
    async with await psycopg.AsyncConnection.connect(**parameters, autocommit=True) as connection:
        await connection.execute(f"LISTEN {_CHANNEL}")
        yield (decode_notification(notification.payload) async for notification in connection.notifies())
