"""Runs the test of the slots' times on PostgreSQL, because their sum is written in plain SQL."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from sentinel_market.coordinator.database.database import Database
from testbed.servers import Postgres
from tests.unit.coordinator.test_database import (  # noqa: F401
    test_a_slot_computes_as_long_as_its_lease_states_and_at_most_while_it_is_held,
)

pytestmark = pytest.mark.postgres


@pytest.fixture
def database(postgres: Postgres) -> Iterator[Database]:
    postgres.drop_tables()
    with closing(Database(postgres.url())) as database:
        yield database
