"""Pure functions over a job's round records and its verifiers' messages.

A position is a step's index in the learning rate schedule. Cursors and positions count from 0, whereas records and
steps count from 1 in messages to the user.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from sentinel_market.protocol.market import LeaseId, RoundRecord
from sentinel_market.protocol.rounds import ReplicaPlan, RoundPlan
from sentinel_market.train.config.metrics import StepMetrics, average_metrics
from sentinel_market.utils.text import short_address

StepId = tuple[int, int]
"""The name of a step: the index of its replica, and its cursor."""
_MAX_LISTED_RANGES = 12


@dataclass(frozen=True)
class RecordedRound:
    """A round that has ended: its number from 1, the plan that the previous record gave, and its own record."""

    number: int
    plan: RoundPlan
    record: RoundRecord

    def cursors(self, replica: ReplicaPlan) -> range:
        """Return the cursors of the updates that the record pays to a replica."""
        return range(replica.cursor, self.record.cursors[replica.replica], replica.local_steps)

    def steps(self) -> set[StepId]:
        """Return the steps that the record pays, of all replicas."""
        steps: set[StepId] = set()
        for replica in self.plan.replicas:
            steps.update((replica.replica, cursor) for cursor in self.cursors(replica))
        return steps


@dataclass(frozen=True, kw_only=True)
class UnauditedSteps:
    """Recorded steps that too few verifiers audited, by a worker that failed an audit.

    Attributes:
        record: The number of the last record before the first of these steps.
    """

    worker: LeaseId
    account: str
    steps: tuple[StepId, ...]
    record: int

    def describe(self, job_number: int, num_replicas: int) -> str:
        """Return the warning for the submitter, with the commands that continue from a clean checkpoint."""
        return (
            f"Worker {short_address(self.account)} failed an audit, and too few verifiers audited its recorded "
            f"{describe_steps(self.steps, num_replicas)}. So the model may hold false steps. To continue from the last "
            f"checkpoint before them, run `sentinel job pull {job_number} FOLDER --record {self.record}`, "
            "then `sentinel job continue FOLDER`. Without --keep-history, that checkpoint may be deleted by now."
        )


def find_unaudited(
    rounds: Sequence[RecordedRound], audited: Collection[StepId], failed: Mapping[LeaseId, str]
) -> list[UnauditedSteps]:
    """Return the unaudited steps of some workers, the earliest first.

    Args:
        audited: The recorded steps that count as audited.
        failed: The account of each lease to look for.
    """
    steps: dict[LeaseId, list[StepId]] = defaultdict(list)
    last_clean_record: dict[LeaseId, int] = {}
    for round_ in rounds:
        for replica in round_.plan.replicas:
            for worker in (member for member in replica.members if member in failed):
                for cursor in round_.cursors(replica):
                    if (replica.replica, cursor) not in audited:
                        steps[worker].append((replica.replica, cursor))
                        last_clean_record.setdefault(worker, round_.number - 1)
    return [
        UnauditedSteps(worker=worker, account=failed[worker], steps=tuple(steps[worker]), record=record)
        for worker, record in last_clean_record.items()
    ]


def metrics_by_position(
    steps: Iterable[tuple[RoundPlan, ReplicaPlan, range]], stated: Mapping[tuple[str, int], Mapping[int, StepMetrics]]
) -> dict[int, StepMetrics]:
    """Return the metrics at each position, averaged over the replicas.

    Args:
        steps: The cursors that count, for each replica of each round.
        stated: The known metrics, by run (the id of a replica's series of steps) and cursor, and then by stage.
    """
    by_position = defaultdict(list)
    for plan, replica, cursors in steps:
        for cursor in cursors:
            if metrics := _join_stages(stated.get((replica.run, cursor), {}), len(replica.members)):
                by_position[plan.position(replica, cursor)].append(metrics)
    return {position: average_metrics(by_position[position]) for position in sorted(by_position)}


def _join_stages(stages: Mapping[int, StepMetrics], num_stages: int) -> StepMetrics:
    """Return the last stage's metrics. They get the whole model's `grad_norm` once every stage has stated its part."""
    metrics = dict(stages.get(num_stages - 1, {}))
    metrics.pop("grad_norm", None)
    norms = [stage["grad_norm"] for stage in stages.values() if "grad_norm" in stage]
    return metrics | {"grad_norm": math.hypot(*norms)} if len(norms) == num_stages else metrics


def paid_steps(records: Iterable[RoundRecord]) -> dict[LeaseId, int]:
    """Return the steps that the records pay to each lease."""
    steps: dict[LeaseId, int] = defaultdict(int)
    for record in records:
        for work in record.work:
            steps[work.worker] += work.steps
    return dict(steps)


def describe_steps(steps: Collection[StepId], num_replicas: int) -> str:
    """Return words such as "steps 2-5, 8". With several replicas, each counts its own steps."""
    ranges = _consecutive_ranges(steps)
    words = []
    for replica, cursors in ranges[:_MAX_LISTED_RANGES]:
        numbers = f"{cursors.start + 1}-{cursors.stop}" if len(cursors) > 1 else str(cursors.stop)
        words.append(f"{numbers} of replica {replica}" if num_replicas > 1 else numbers)
    noun = "step" if len(steps) == 1 else "steps"
    more = f" and others, {len(steps)} in all" if len(ranges) > _MAX_LISTED_RANGES else ""
    return f"{noun} {', '.join(words)}{more}"


def _consecutive_ranges(steps: Collection[StepId]) -> list[tuple[int, range]]:
    """Group steps into ranges of cursors, each with its replica."""
    ranges: list[tuple[int, range]] = []
    for replica, cursor in sorted(steps):
        if ranges and ranges[-1][0] == replica and ranges[-1][1].stop == cursor:
            ranges[-1] = (replica, range(ranges[-1][1].start, cursor + 1))
        else:
            ranges.append((replica, range(cursor, cursor + 1)))
    return ranges
