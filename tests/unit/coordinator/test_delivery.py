"""Which pipeline stage may download a tensor. `tests/integration/coordinator` adds the chain and the other blobs."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from sentinel_market.coordinator.services.delivery import _is_stage_input
from sentinel_market.coordinator.storage.limits import Party, Role
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import stage_topic
from testbed.small_job import DIGEST, make_spec, make_terms


@pytest.mark.parametrize(("reader", "may_read"), [("sender", False), ("receiver", True), ("former worker", False)])
def test_a_tensor_is_an_input_only_of_the_stage_to_which_it_was_sent(reader: str, may_read: bool) -> None:
    coordinator = Mock()
    leases = [Mock(id=LeaseId(0, 1), key="sender"), Mock(id=LeaseId(1, 1), key="receiver")]
    coordinator.authorizer.list_workers = AsyncMock(return_value=leases)
    coordinator.database.messages.list_tensor_topics.return_value = [stage_topic(DIGEST, 1)]
    access = Mock(job=Mock(terms=make_terms(make_spec(stages=2))), party=Party(Role.WORKER, reader))

    assert asyncio.run(_is_stage_input(coordinator, access, DIGEST)) is may_read
