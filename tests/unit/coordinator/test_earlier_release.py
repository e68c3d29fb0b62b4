"""A coordinator that starts on the database of release 0.29, whose messages have fields that this release lacks."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from sentinel_market.coordinator.database.database import Database

ARCHIVE = Path(__file__).parents[2] / "vectors" / "release-0.29.0.zip"
_ADD_REWARDS = """
    UPDATE messages SET text = replace(text, '"compute_ms"', '"metrics":[["reward",1]],"compute_ms"')
    WHERE kind = 'update'
"""
_ADD_FALSE_QUESTION = """
    UPDATE messages SET text = replace(text, '"drops":[]', '"drops":[{"cause":"false_question","details":""}]')
    WHERE position = (SELECT min(position) FROM messages WHERE kind = 'vote')
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """The archive's database. Its updates have rewards, and one of its four votes has a cause of GRPO."""
    shutil.unpack_archive(ARCHIVE, tmp_path)
    file = tmp_path / "coordinator.sqlite3"
    with closing(sqlite3.connect(file, isolation_level=None)) as connection:
        connection.execute(_ADD_REWARDS)
        connection.execute(_ADD_FALSE_QUESTION)
        connection.execute("UPDATE messages SET blob = digest WHERE kind = 'update'")  # No update is released yet.
    return file


@pytest.fixture
def database(file: Path) -> Iterator[Database]:
    with closing(Database(file)) as database:
        yield database


def select(file: Path, query: str) -> list[str]:
    with closing(sqlite3.connect(file)) as connection:
        return [value for (value,) in connection.execute(query)]


def test_its_validation_losses_are_read(database: Database, file: Path) -> None:
    (job_id,) = database.jobs.list_ids()
    verifiers = select(file, "SELECT DISTINCT party FROM messages WHERE kind = 'validation_loss'")
    job = Mock(id=job_id, terms=Mock(verifiers=verifiers, threshold=1))

    points = database.progress.list_validation_points(job, limit=10)

    assert [(point.steps, point.loss) for point in points] == [(0, 6.217153), (4, 5.600388), (8, 5.519845)]


def test_its_updates_are_read(database: Database, file: Path) -> None:
    (job_id,) = database.jobs.list_ids()
    digests = select(file, "SELECT digest FROM messages WHERE kind = 'update'")

    assert len(database.messages.list_updates(job_id, digests)) == 4


def test_a_vote_with_an_unknown_cause_is_skipped(database: Database) -> None:
    (job_id,) = database.jobs.list_ids()

    assert len(database.progress.list_newest_votes(job_id, recorded_steps=8)) == 3


def test_its_listings_are_read(database: Database, file: Path) -> None:
    accounts = select(file, "SELECT account FROM listings")

    assert len(database.listings.find_last(accounts)) == 3
    assert len(database.listings.list_current(now=0, limit=10, verifiers=accounts)) == 3
