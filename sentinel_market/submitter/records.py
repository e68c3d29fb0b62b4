"""Pure functions over a job's round records and its verifier's messages.

A position is the number of steps before a step. A round has one set of metrics, at the position of its last step.
Cursors and positions count from 0, whereas records and steps count from 1 in messages to the user.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from sentinel_market.engine.config.metrics import StepMetrics, average_metrics
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Address, LeaseId, RoundRecord
from sentinel_market.protocol.rounds import ReplicaPlan, RoundPlan, number_step
from sentinel_market.utils.text import short_address

StepId = tuple[int, int]
"""The name of an update: the index of its replica, and its cursor."""
StatedMetrics = Mapping[str, Mapping[int, StepMetrics]]
"""The metrics in workers' updates, by run, and then by stage."""
_MAX_LISTED_UPDATES = 12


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


@dataclass(frozen=True, kw_only=True)
class UnauditedSteps:
    """Recorded steps without the proof of an audit, by a worker that failed an audit.

    Attributes:
        steps: The updates that have these steps.
        record: The number of the last record before the first of these steps.
    """

    worker: LeaseId
    account: Address
    steps: tuple[StepId, ...]
    record: int

    def describe(self, job_number: int, spec: JobSpec) -> str:
        """Return the warning for the submitter. It names the steps, and a checkpoint without them if one may exist."""
        warning = (
            f"Worker {short_address(self.account)} failed an audit, and the verifier has not confirmed its recorded "
            f"{describe_updates(self.steps, spec)}. So the model may hold false steps."
        )
        if not spec.rounds.keep_history:  # `describe_job_doubts` names a checkpoint that is kept.
            return warning
        return (
            f"{warning} To continue from the last checkpoint before them, run "
            f"`sentinel job pull {job_number} FOLDER --record {self.record}`, then `sentinel job continue FOLDER`."
        )


def find_unaudited(
    rounds: Sequence[RecordedRound], audited: Collection[tuple[LeaseId, StepId]], failed: Mapping[LeaseId, str]
) -> list[UnauditedSteps]:
    """Return the unaudited steps of some workers, the earliest first.

    Args:
        audited: The worker and the step of the updates that count as audited.
        failed: The account of each lease to look for.
    """
    steps: dict[LeaseId, list[StepId]] = defaultdict(list)
    last_clean_record: dict[LeaseId, int] = {}
    for round_ in rounds:
        for replica in round_.paid_replicas:
            update = (replica.replica, replica.cursor)
            for worker in replica.members:
                if worker in failed and (worker, update) not in audited:
                    steps[worker].append(update)
                    last_clean_record.setdefault(worker, round_.number - 1)
    return [
        UnauditedSteps(worker=worker, account=failed[worker], steps=tuple(steps[worker]), record=record)
        for worker, record in last_clean_record.items()
    ]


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


def describe_updates(updates: Collection[StepId], spec: JobSpec) -> str:
    """Return words such as "updates 1, 9". An update is named by its first step."""
    numbers = sorted(number_step(spec, *update) for update in updates)
    listed = ", ".join(map(str, numbers[:_MAX_LISTED_UPDATES]))
    if len(numbers) > _MAX_LISTED_UPDATES:
        listed += f" and others, {len(numbers)} in all"
    return f"update {listed}" if len(numbers) == 1 else f"updates {listed}"
