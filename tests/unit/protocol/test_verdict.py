"""The verdict on a run of several jobs, and the warnings beside a verdict."""

from dataclasses import replace

from sentinel_market.protocol.settlement import Payroll, StepTotals
from sentinel_market.protocol.verdict import Verdict, describe_doubts, judge_run


def test_an_inherited_false_update_taints_only_a_success() -> None:
    success = Verdict(state="success", reason="all pay was released")
    damaged = Verdict(state="damaged", reason="true steps no longer train the model")

    assert judge_run(success, 0) == success
    assert judge_run(success, 1).state == "tainted"
    assert judge_run(damaged, 1) == damaged


def test_steps_that_only_the_owner_has_released_get_a_warning() -> None:
    payroll = Payroll(steps=StepTotals(held=1, released=9, returned=2), settled_steps=11)
    assert describe_doubts(payroll, left_out_steps=0, trusted_steps=0) == []

    (warning,) = describe_doubts(replace(payroll, settled_steps=7), left_out_steps=0, trusted_steps=0)
    assert "owner decided the pay for 4 recorded steps" in warning
