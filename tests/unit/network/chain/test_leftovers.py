"""The pay that a decision of the network's owner covers."""

from unittest.mock import Mock

import pytest

from sentinel_market.network.chain.leftovers import Leftover, choose_leftovers
from sentinel_market.protocol.settlement import StepTotals
from sentinel_market.utils.errors import ConfigError


def test_the_owner_must_name_frozen_pay() -> None:
    chain, job = Mock(), Mock()
    steps = {"a": StepTotals(held=1, frozen=2), "b": StepTotals(held=3), "c": StepTotals(released=4)}
    chain.market.list_job_positions.return_value = [Mock(worker=worker, steps=own) for worker, own in steps.items()]
    held, frozen = Leftover(worker="a", steps=1, frozen=False), Leftover(worker="a", steps=2, frozen=True)

    assert choose_leftovers(chain, job, None) == [held, Leftover(worker="b", steps=3, frozen=False)]
    assert choose_leftovers(chain, job, "a") == [held, frozen]
    with pytest.raises(ConfigError, match="no held or frozen pay of c"):
        choose_leftovers(chain, job, "c")
