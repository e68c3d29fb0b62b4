"""What a backer is told before a pledge."""

from dataclasses import replace
from unittest.mock import Mock

from sentinel_market.protocol.pool import list_backer_limits
from sentinel_market.utils.amounts import show_amount
from tests.unit.worker.support import accepted_job


def test_a_backer_learns_whom_it_trusts_and_what_blocking_the_run_takes() -> None:
    unit = 10**18
    terms = replace(accepted_job(stages=2, replicas=4).terms, stake=5 * unit)
    limits = " ".join(list_backer_limits(Mock(terms=terms, target=1000 * unit)))

    assert "verifier with the budget" in limits
    assert f"stakes {show_amount(40 * unit)}, which is 4 % of the budget" in limits
