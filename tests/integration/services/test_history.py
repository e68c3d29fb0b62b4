"""Runs the tests of the event index on PostgreSQL."""

import pytest

from tests.integration.coordinator.test_history import (  # noqa: F401
    open_index,
    past,
    test_a_reorganization_takes_back_jobs_and_pay,
    test_of_two_coordinators_that_read_the_same_blocks_only_one_writes,
    test_the_index_finds_short_ids_refunds_and_a_judges_cases,
    test_the_index_tells_who_did_what_and_was_paid_for_it,
)
from tests.integration.services.test_migrations import location  # noqa: F401

pytestmark = [pytest.mark.chain, pytest.mark.postgres]
