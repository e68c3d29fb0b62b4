"""The metrics of a job's steps, from those that each stage of each replica states."""

from __future__ import annotations

from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.rounds import ReplicaPlan, RoundPlan
from sentinel_market.submitter.records import metrics_by_position


def test_norms_join_over_all_stages_and_metrics_average_over_the_replicas_that_have_them() -> None:
    members = (LeaseId(0, 1), LeaseId(1, 1))
    replicas = tuple(
        ReplicaPlan(replica=index, run=run, members=members, previous=(), cursor=0, steps=2)
        for index, run in enumerate("ab")
    )
    plan = RoundPlan(job="", parent="", checkpoint=None, cursors=(0, 0), replicas=replicas)
    stated = {
        ("a", 0): {0: {"grad_norm": 3.0, "loss": 99.0}, 1: {"grad_norm": 4.0, "loss": 1.0}},
        ("b", 0): {1: {"grad_norm": 40.0, "loss": 2.0}},
        ("a", 1): {0: {"grad_norm": 3.0}},
    }
    steps = [(plan, replica, range(2)) for replica in replicas]
    assert metrics_by_position(steps, stated) == {0: {"loss": 1.5, "grad_norm": 5.0}}
