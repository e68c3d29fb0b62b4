"""Migrate a database to the schema of `tables.py` when a coordinator starts. There are no downgrades."""

import logging
import threading
from pathlib import Path
from typing import Final

from alembic import command
from alembic.config import Config
from alembic.runtime.migration import MigrationContext
from alembic.script import ScriptDirectory
from sqlalchemy import Connection, delete, false, select

from sentinel_market.coordinator.database.tables import JOBS, METADATA
from sentinel_market.utils.errors import ConfigError

log = logging.getLogger(__name__)

_DIRECTORY: Final = Path(__file__).parent
_ALEMBIC_LOCK: Final = threading.Lock()
"""This lock serializes migrations, because Alembic keeps the running migration in global variables."""

logging.getLogger("alembic").setLevel(logging.WARNING)


def make_config(connection: Connection) -> Config:
    """Return the Alembic configuration for this connection."""
    config = Config(attributes={"connection": connection})
    config.set_main_option("script_location", str(_DIRECTORY).replace("%", "%%"))
    return config


def upgrade_schema(connection: Connection) -> None:
    """Create or migrate the tables. The caller's transaction must exclude other coordinators.

    Raises:
        ConfigError: The schema is newer than this program, or older than its first revision.
    """
    scripts = ScriptDirectory(_DIRECTORY)
    context = MigrationContext.configure(connection)
    revision = context.get_current_revision()
    head = scripts.get_current_head()
    if revision is not None and revision not in {script.revision for script in scripts.walk_revisions()}:
        raise ConfigError(
            f"the coordinator's database has schema {revision}, which this program cannot migrate to {head}; "
            "run the version that wrote it, or let its jobs end and start with an empty database"
        )
    if revision is None:
        METADATA.create_all(connection)
        context.stamp(scripts, "head")
    elif revision != head:
        log.info("Migrating the database from schema %s to %s.", revision, head)
        with _ALEMBIC_LOCK:
            command.upgrade(make_config(connection), "head")
    for table in METADATA.tables.values():
        connection.execute(select(table).limit(0))  # A table with other columns fails here, and not in a request.
    require_writable(connection)


def require_writable(connection: Connection) -> None:
    """Raise DatabaseError if the database is read-only, as a standby is. This changes nothing."""
    connection.execute(delete(JOBS).where(false()))
