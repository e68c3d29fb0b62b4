"""Pure functions over a job's round records and its verifier's messages.

A position is the number of steps before a step. A round has one set of metrics, at the position of its last step.
Cursors and positions count from 0, whereas records and steps count from 1 in messages to the user.
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from sentinel_market.engine.config.metrics import StepMetrics, average_metrics
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.protocol.rounds import ReplicaPlan, RoundPlan

StatedMetrics = Mapping[str, Mapping[int, StepMetrics]]
"""The metrics in workers' updates, by run, and then by stage."""


@dataclass(frozen=True)
class RecordedRound:
    """A round that has ended: its number from 1, the plan that the previous record gave, and its own record."""

    number: int
    plan: RoundPlan
    record: RoundRecord

    @property
    def paid_replicas(self) -> list[ReplicaPlan]:
        """The replicas whose update is in the record. One update has all steps that its replica took in the round."""
        return [replica for replica in self.plan.replicas if self.record.cursors[replica.replica] > replica.cursor]

    def count_steps(self, replicas: Collection[int]) -> int:
        """Return the steps that the record pays to the replicas with these indices. Other indices count nothing."""
        steps = [after - before for before, after in zip(self.plan.cursors, self.record.cursors, strict=True)]
        return sum(count for replica, count in enumerate(steps) if replica in replicas)


def read_recorded_metrics(round_: RecordedRound, stated: StatedMetrics) -> dict[int, StepMetrics]:
    """Return the mean of the known metrics of a round's updates by position, or nothing if none is known."""
    updates = [_join_stages(stated.get(replica.run, {}), len(replica.members)) for replica in round_.paid_replicas]
    metrics = average_metrics(updates)
    return {round_.record.total_steps - 1: metrics} if metrics else {}


def _join_stages(stages: Mapping[int, StepMetrics], num_stages: int) -> StepMetrics:
    """Return the last stage's metrics. They include the model's `grad_norm` once all stages have stated theirs."""
    metrics = dict(stages.get(num_stages - 1, {}))
    metrics.pop("grad_norm", None)
    norms = [stage["grad_norm"] for stage in stages.values() if "grad_norm" in stage]
    if len(norms) == num_stages:
        metrics["grad_norm"] = math.hypot(*norms)
    return metrics
