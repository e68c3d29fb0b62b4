"""The warnings beside a verdict."""

from dataclasses import replace

from sentinel_market.protocol.settlement import Payroll, StepTotals
from sentinel_market.protocol.verdict import describe_doubts


def test_steps_that_only_the_owner_has_released_get_a_warning() -> None:
    payroll = Payroll(steps=StepTotals(held=1, released=9, returned=2), settled_steps=11)
    assert describe_doubts(payroll, left_out_steps=0, trusted_steps=0) == []

    (warning,) = describe_doubts(replace(payroll, settled_steps=7), left_out_steps=0, trusted_steps=0)
    assert "owner decided the pay for 4 recorded steps" in warning
