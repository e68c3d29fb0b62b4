"""The revisions lead to the schema of `tables.py`, and keep the data. `tests/integration/services` adds PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from alembic import command
from alembic.autogenerate import compare_metadata
from alembic.runtime.migration import MigrationContext
from sqlalchemy import Connection, NullPool, create_engine, inspect
from sqlalchemy.exc import DatabaseError

from sentinel_market.coordinator.database.database import Database
from sentinel_market.coordinator.database.migrations.upgrade import make_config, upgrade_schema
from sentinel_market.coordinator.database.tables import METADATA
from sentinel_market.utils.errors import ConfigError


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


def create_unversioned_database(location: Path | str) -> None:
    with connect(location) as connection:
        command.upgrade(make_config(connection), "0001")
        connection.exec_driver_sql("DROP TABLE alembic_version")
        connection.exec_driver_sql(
            "INSERT INTO jobs (job, submitter, feed_id, is_accepted) VALUES ('a', 'b', 'c', true)"
        )


def test_the_revisions_lead_to_the_tables(location: Path | str) -> None:
    with connect(location) as connection:
        command.upgrade(make_config(connection), "head")
        context = MigrationContext.configure(connection, opts={"compare_server_default": True})
        assert compare_metadata(context, METADATA) == [], "run scripts/migration.py"
        for table in METADATA.tables.values():  # Alembic does not compare primary keys.
            key = inspect(connection).get_pk_constraint(table.name)["constrained_columns"]
            assert key == table.primary_key.columns.keys()


def test_coordinators_that_start_at_once_adopt_an_unversioned_database_with_its_data(location: Path | str) -> None:
    create_unversioned_database(location)

    def start(_: int) -> list[str]:
        with closing(Database(location)) as database:
            return database.jobs.list_ids()

    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(start, range(4))) == [["a"]] * 4


def test_a_migration_that_fails_changes_nothing(location: Path | str) -> None:
    create_unversioned_database(location)
    with connect(location) as connection:
        connection.exec_driver_sql("CREATE TABLE index_totals (obstacle INTEGER)")
        tables = inspect(connection).get_table_names()
    with pytest.raises((DatabaseError, ConfigError), match="index_totals"):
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


def test_a_database_of_a_newer_program_is_refused(location: Path | str) -> None:
    Database(location).close()
    with connect(location) as connection:
        connection.exec_driver_sql("UPDATE alembic_version SET version_num = '9999'")
    with pytest.raises(ConfigError, match="9999"):
        Database(location)
