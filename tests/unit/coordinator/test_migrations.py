"""The revisions lead to the schema of `tables.py`, and keep the data. `tests/integration/services` adds PostgreSQL."""

import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from alembic.autogenerate import compare_metadata
from alembic.runtime.migration import MigrationContext
from alembic.script import ScriptDirectory
from sqlalchemy import Connection, NullPool, create_engine, inspect
from sqlalchemy.exc import DatabaseError

from sentinel_market.coordinator.database.database import Database
from sentinel_market.coordinator.database.migrations import upgrade
from sentinel_market.coordinator.database.migrations.upgrade import upgrade_schema
from sentinel_market.coordinator.database.tables import METADATA
from sentinel_market.utils.errors import ConfigError
from tests.support.first_schema import apply_all_revisions

NEXT_REVISION = """
from alembic import op

revision = "next"
down_revision = "{}"


def upgrade():
    op.execute("CREATE TABLE one (value INTEGER)")
    op.execute("CREATE TABLE two (value INTEGER)")
"""


@pytest.fixture
def location(tmp_path: Path) -> Path | str:
    return tmp_path / "database"


@contextmanager
def connect(location: Path | str) -> Iterator[Connection]:
    is_file = isinstance(location, Path)
    url = f"sqlite:///{location}" if is_file else str(location).replace("postgresql:", "postgresql+psycopg:")
    with create_engine(url, poolclass=NullPool).begin() as connection:
        if is_file:
            connection.exec_driver_sql("PRAGMA journal_mode=WAL")
        yield connection


@pytest.fixture
def outdated(location: Path | str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create a database with one job, and then give the program a further revision, which adds two tables."""
    with closing(Database(location)) as database:
        database.jobs.get_or_create("a", "b")
    scripts = shutil.copytree(upgrade._DIRECTORY, tmp_path / "migrations")
    (scripts / "versions" / "next.py").write_text(NEXT_REVISION.format(ScriptDirectory(scripts).get_current_head()))
    monkeypatch.setattr(upgrade, "_DIRECTORY", scripts)


def test_the_revisions_lead_to_the_tables(location: Path | str) -> None:
    with connect(location) as connection:
        apply_all_revisions(connection)
        context = MigrationContext.configure(connection, opts={"compare_server_default": True})
        assert compare_metadata(context, METADATA) == [], "run `python -m scripts.migration`"
        for table in METADATA.tables.values():  # Alembic does not compare primary keys.
            key = inspect(connection).get_pk_constraint(table.name)["constrained_columns"]
            assert key == table.primary_key.columns.keys()


def test_coordinators_that_start_at_once_migrate_once_and_keep_the_data(location: Path | str, outdated: None) -> None:

    def start(_: int) -> list[str]:
        with closing(Database(location)) as database:
            return database.jobs.list_ids()

    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(start, range(4))) == [["a"]] * 4
    with connect(location) as connection:
        assert inspect(connection).has_table("two")


def test_a_migration_that_fails_changes_nothing(location: Path | str, outdated: None) -> None:
    with connect(location) as connection:
        connection.exec_driver_sql("CREATE TABLE two (obstacle INTEGER)")
        tables = inspect(connection).get_table_names()
    with pytest.raises((DatabaseError, ConfigError), match="two"):
        Database(location)
    with connect(location) as connection:
        assert inspect(connection).get_table_names() == tables


def test_a_read_only_database_is_noticed_at_the_start(location: Path | str) -> None:
    Database(location).close()
    with connect(location) as connection:
        is_file = isinstance(location, Path)
        connection.exec_driver_sql("PRAGMA query_only=ON" if is_file else "SET TRANSACTION READ ONLY")
        with pytest.raises(DatabaseError, match=r"read-?only"):
            upgrade_schema(connection)


@pytest.mark.parametrize("revision", ["0007", "9999"])
def test_a_database_with_an_unknown_schema_is_refused(location: Path | str, revision: str) -> None:
    Database(location).close()
    with connect(location) as connection:
        connection.exec_driver_sql(f"UPDATE alembic_version SET version_num = '{revision}'")
    with pytest.raises(ConfigError, match=revision):
        Database(location)
