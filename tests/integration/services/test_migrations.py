"""Runs the tests of the migrations on PostgreSQL."""

import pytest

from testbed.servers import Postgres
from tests.unit.coordinator.test_migrations import (  # noqa: F401
    outdated,
    test_a_database_with_an_unknown_schema_is_refused,
    test_a_migration_that_fails_changes_nothing,
    test_a_read_only_database_is_noticed_at_the_start,
    test_coordinators_that_start_at_once_migrate_once_and_keep_the_data,
    test_the_revisions_lead_to_the_tables,
)

pytestmark = pytest.mark.postgres


@pytest.fixture
def location(postgres: Postgres) -> str:
    postgres.drop_tables()
    return postgres.url()
