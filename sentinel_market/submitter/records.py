"""Pure functions over a job's round records and its verifier's messages.

A position is the number of steps before a step. A swarm's round has one set of metrics, at the position of its last
step. Cursors and positions count from 0, whereas records and steps count from 1 in messages to the user.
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
StatedMetrics = Mapping[tuple[str, int], Mapping[int, StepMetrics]]
"""The metrics in workers' updates, by run and cursor, and then by stage."""
_MAX_LISTED_RANGES = 12


@dataclass(frozen=True)
class RecordedRound:
    """A round that has ended: its number from 1, the plan that the previous record gave, and its own record.

    With `merges_updates`, as in `RoundKind`, one update has all steps of a replica.
    """

    number: int
    plan: RoundPlan
    record: RoundRecord
    merges_updates: bool

    def cursors(self, replica: ReplicaPlan) -> range:
        """Return the cursors of the updates that the record pays to a replica."""
        paid = range(replica.cursor, self.record.cursors[replica.replica])
        return paid[:1] if self.merges_updates else paid

    def count_steps(self, replicas: Collection[int]) -> int:
        """Return the steps that the record pays to the replicas with these indices. Other indices count nothing."""
        steps = [after - before for before, after in zip(self.plan.cursors, self.record.cursors, strict=True)]
        return sum(count for replica, count in enumerate(steps) if replica in replicas)


@dataclass(frozen=True, kw_only=True)
class UnauditedSteps:
    """Recorded steps without the proof of an audit, by a worker that failed an audit.

    Attributes:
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
            f"{describe_steps(self.steps, spec)}. So the model may hold false steps."
        )
        if spec.is_swarm and not spec.rounds.keep_history:  # `describe_job_doubts` names a checkpoint that is kept.
            return warning
        return (
            f"{warning} To continue from the last checkpoint before them, run "
            f"`sentinel job pull {job_number} FOLDER --record {self.record}`, then `sentinel job continue FOLDER`. "
            "Without --keep-history, that checkpoint may be deleted by now."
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
        for replica in round_.plan.replicas:
            paid = [(replica.replica, cursor) for cursor in round_.cursors(replica)]
            for worker in replica.members:
                unaudited = [step for step in paid if (worker, step) not in audited]
                if unaudited and worker in failed:
                    steps[worker] += unaudited
                    last_clean_record.setdefault(worker, round_.number - 1)
    return [
        UnauditedSteps(worker=worker, account=failed[worker], steps=tuple(steps[worker]), record=record)
        for worker, record in last_clean_record.items()
    ]


def read_recorded_metrics(round_: RecordedRound, stated: StatedMetrics) -> dict[int, StepMetrics]:
    """Return the known metrics of a round by position. In a swarm, they are the mean of the merged updates."""
    replicas = [read_metrics(replica, round_.cursors(replica), stated) for replica in round_.plan.replicas]
    if not round_.merges_updates:
        return replicas[0] if replicas else {}
    merged: list[StepMetrics] = []
    for updates in replicas:
        merged.extend(updates.values())
    if not merged:
        return {}
    last_step = round_.record.total_steps - 1
    return {last_step: average_metrics(merged)}


def read_metrics(replica: ReplicaPlan, cursors: range, stated: StatedMetrics) -> dict[int, StepMetrics]:
    """Return the known metrics of a replica's updates, by cursor."""
    known = {}
    for cursor in cursors:
        stages = stated.get((replica.run, cursor), {})
        metrics = _join_stages(stages, len(replica.members))
        if metrics:
            known[cursor] = metrics
    return known


def _join_stages(stages: Mapping[int, StepMetrics], num_stages: int) -> StepMetrics:
    """Return the last stage's metrics. They include the model's `grad_norm` once all stages have stated theirs."""
    metrics = dict(stages.get(num_stages - 1, {}))
    metrics.pop("grad_norm", None)
    norms = [stage["grad_norm"] for stage in stages.values() if "grad_norm" in stage]
    if len(norms) == num_stages:
        metrics["grad_norm"] = math.hypot(*norms)
    return metrics


def describe_steps(updates: Collection[StepId], spec: JobSpec) -> str:
    """Return words such as "steps 2-5, 8" for some updates. An update of local steps is named by its first step."""
    ranges: list[range] = []
    for number in sorted(number_step(spec, *update) for update in updates):
        if ranges and ranges[-1].stop == number:
            ranges[-1] = range(ranges[-1].start, number + 1)
        else:
            ranges.append(range(number, number + 1))

    words = []
    for span in ranges[:_MAX_LISTED_RANGES]:
        if len(span) == 1:
            words.append(str(span[0]))
        else:
            words.append(f"{span[0]}-{span[-1]}")
    listed = ", ".join(words)
    if len(ranges) > _MAX_LISTED_RANGES:
        listed += f" and others, {len(updates)} in all"

    noun = "update" if spec.training.has_local_steps else "step"
    if len(updates) != 1:
        noun += "s"
    return f"{noun} {listed}"
