"""A pool's jobs are kept for as long as a successor needs them."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from sentinel_market.coordinator.services import retention
from sentinel_market.coordinator.services.jobs import JobService


@pytest.mark.parametrize(("is_pool", "days", "is_kept"), [(True, 17, True), (True, 18, False), (False, 7, False)])
def test_a_pool_with_held_pay_keeps_its_inputs_for_a_successor(is_pool: bool, days: int, is_kept: bool) -> None:
    coordinator = Mock(chain=Mock(get_pool=AsyncMock(return_value=Mock() if is_pool else None)))
    job = Mock(time=days * 86_400, ends_at=0, retained_from=0, is_settled=False)

    assert asyncio.run(retention._keeps_inputs(coordinator, job)) == is_kept


@pytest.mark.parametrize(("days", "has_expired"), [(79, False), (80, True)])
def test_the_feed_of_an_earlier_job_stays_as_long_as_that_of_the_last(days: int, has_expired: bool) -> None:
    pool = Mock(last_accepted=Mock(retained_from=50 * 86_400))
    job = Mock(time=days * 86_400, retained_from=0)
    chain = Mock(get_pool=AsyncMock(return_value=pool), get_job=AsyncMock(return_value=job), slashable_period=0)

    assert asyncio.run(JobService(chain, Mock(), Mock(), Mock()).has_expired(job)) == has_expired
