"""The price of a step and the price of an hour."""

import pytest

from sentinel_market.protocol.costs.rates import hourly_price, step_price


@pytest.mark.parametrize("hourly", [1, 3600, 10**18 + 1])
@pytest.mark.parametrize("seconds", [0.0004, 1, 7.3, 5000])
def test_a_step_costs_the_least_that_pays_the_hourly_price(hourly: int, seconds: float) -> None:
    price = step_price(hourly, seconds)
    assert hourly_price(price - 1, seconds) < hourly <= hourly_price(price, seconds)
