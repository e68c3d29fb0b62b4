"""The verdict on a run of several jobs."""

from __future__ import annotations

from sentinel_market.protocol.verdict import Verdict, judge_run


def test_an_inherited_false_update_taints_only_a_success() -> None:
    success = Verdict(state="success", reason="all pay was released")
    damaged = Verdict(state="damaged", reason="true steps no longer train the model")

    assert judge_run(success, 0) == success
    assert judge_run(success, 1).state == "tainted"
    assert judge_run(damaged, 1) == damaged
