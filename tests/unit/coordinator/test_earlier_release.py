"""A coordinator that starts on the database of release 0.29, whose messages have fields that this release lacks."""

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from sentinel_market.coordinator.database.database import Database

ARCHIVE = Path(__file__).parents[2] / "vectors" / "release-0.29.0.zip"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """The archive's database. Its job has a report without a finding, and tensor messages."""
    shutil.unpack_archive(ARCHIVE, tmp_path)
    file = tmp_path / "coordinator.sqlite3"
    with closing(sqlite3.connect(file, isolation_level=None)) as connection:
        connection.execute("UPDATE messages SET kind = 'report' WHERE kind = 'vote'")
        connection.execute("UPDATE jobs SET reported_at = 1")
        connection.execute("UPDATE messages SET blob = digest WHERE kind = 'update'")  # No update is released yet.
        connection.execute("UPDATE messages SET kind = 'tensor', blob = digest WHERE kind = 'qualifying_step'")
    return file


@pytest.fixture
def database(file: Path) -> Iterator[Database]:
    with closing(Database(file)) as database:
        yield database


def select(file: Path, query: str) -> list[str]:
    with closing(sqlite3.connect(file)) as connection:
        return [value for (value,) in connection.execute(query)]


def test_its_validation_losses_are_read(database: Database) -> None:
    (job_id,) = database.jobs.list_ids()

    points = database.progress.list_validation_points(job_id, limit=10)

    assert [(point.steps, point.loss) for point in points] == [(0, 6.217153), (4, 5.600388), (8, 5.519845)]


def test_its_updates_are_read(database: Database, file: Path) -> None:
    (job_id,) = database.jobs.list_ids()
    digests = select(file, "SELECT digest FROM messages WHERE kind = 'update'")

    assert len(database.messages.list_update_blobs(job_id, digests)) == 4


def test_its_tensor_messages_keep_no_blob(database: Database, file: Path) -> None:
    (job_id,) = database.jobs.list_ids()
    blobs = select(file, "SELECT digest FROM messages WHERE kind = 'tensor'")

    assert blobs
    assert database.messages.find_holders(job_id, blobs) == {}


def test_its_reports_are_not_listed(database: Database) -> None:
    assert database.jobs.list_reported() == []
    assert database.progress.list_reports() == []


def test_its_event_index_is_built_again(database: Database, file: Path) -> None:
    assert select(file, "SELECT state FROM index_jobs") == []
    assert select(file, "SELECT deployment FROM index_head") == []


def test_its_listings_are_read(database: Database, file: Path) -> None:
    accounts = select(file, "SELECT account FROM listings")

    assert len(database.listings.find_last(accounts)) == 3
    assert len(database.listings.list_current(now=0, limit=10, verifiers=accounts)) == 3
