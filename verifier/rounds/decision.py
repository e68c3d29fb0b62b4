"""Choose the record that ends a round, as pure functions of the accepted steps and the chain's state.

A round calls `decide_round_end` whenever all available steps are checked.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, LeaseId
from sentinel_market.protocol.messages import Reason
from sentinel_market.protocol.rounds import (
    ReplicaResult,
    RoundPlan,
    advance_cursors,
    build_roster,
    list_staffed_replicas,
)

_FAULTS: Final = (Cause.FAULT, Cause.QUALIFYING_STEP)
# A transaction has the gas to record the work of this many slots, if each drop counts as two slots.
_SLOTS_PER_TRANSACTION: Final = 280
_SLOTS_PER_DROP: Final = 2


@dataclass(frozen=True, kw_only=True)
class RoundSummary:
    """The verifier's view of a round, once all available steps are checked.

    Attributes:
        results: The accepted steps of each replica that works in this round.
        drops: The workers to drop, each with the reason. See `verifier.rounds.drops`.
        eligible: The holders of slots that may be on the next roster. See `verifier.rounds.newcomers`.
        expected: The workers from which steps can still come. A worker that has left may be finishing the round.
        step_seconds: The time of each pipeline worker's step. See `verifier.rounds.speeds`.
        failure: The reason to end the job early, if any: training diverges, or steps fail or are too slow here.
        is_past_deadline: Whether the round waits for no more updates.
        ends_early: Whether an update of any length finishes a replica's round. See `verifier.rounds.early_end`.
        late: The workers whose update has missed that deadline, or that are out of contact.
        paces: The steps that each worker does in a round. The fastest gets the lowest cursor.
    """

    results: Sequence[ReplicaResult]
    drops: Mapping[LeaseId, Reason]
    eligible: Collection[LeaseId]
    expected: Collection[LeaseId]
    step_seconds: Mapping[LeaseId, float]
    failure: Reason | None
    is_past_deadline: bool = False
    ends_early: bool = False
    late: Collection[LeaseId] = ()
    paces: Mapping[LeaseId, int] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class RoundEnd:
    """A round record without its checkpoint.

    Attributes:
        results: The steps to pay, by replica.
        roster: The workers of the next round.
        dropped: The workers to drop, each with the reason.
        faulty: The dropped workers with a false or malformed step, which costs even a paid worker its deposit.
        postponed: The faulty workers for whose drops this record has no room, each with the reason.
        last: Whether the job ends with this record.
        failure: The reason for an early end, or None.
    """

    results: tuple[ReplicaResult, ...]
    roster: tuple[LeaseId, ...]
    dropped: Mapping[LeaseId, Reason]
    faulty: frozenset[LeaseId]
    postponed: Mapping[LeaseId, Reason] = field(default_factory=dict)
    last: bool
    failure: Reason | None


def is_past_deadline(*, num_delivered: int, num_replicas: int, seconds: float, stated_seconds: float) -> bool:
    """Return whether a round that has lasted `seconds` should end with the updates that have arrived.

    If most replicas have delivered, the rest get a tenth more than the stated time. If most are missing, the cause is
    probably a shared link, so the round lasts twice the stated time. Short updates never end a round early, because
    workers could then make the verifier pay for a record after each step.
    """
    if num_delivered == 0:
        return False
    if num_delivered == num_replicas:
        return seconds >= stated_seconds
    if 2 * num_delivered > num_replicas:
        return seconds >= stated_seconds + stated_seconds / 10
    return seconds >= 2 * stated_seconds


def is_grace_half_over(job: Job) -> bool:
    """Return whether a job is closed, and half of the time for its last record has passed."""
    return job.is_closed and job.time - job.closes_at >= job.ends_at - job.time


def _limit_drops(drops: Mapping[LeaseId, Reason], num_slots: int) -> dict[LeaseId, Reason]:
    """Return the drops that fit one transaction beside work for all slots, with the faulty workers first.

    Up to 93 slots, all drops fit, and with 256 slots, 12 do. See `GasOfTheWidestJobTest` in contracts/test/Gas.t.sol.
    """
    max_drops = max(1, (_SLOTS_PER_TRANSACTION - num_slots) // _SLOTS_PER_DROP)
    ordered = sorted(drops, key=lambda worker: (drops[worker].cause not in _FAULTS, worker))
    return {worker: drops[worker] for worker in ordered[:max_drops]}


def decide_round_end(spec: JobSpec, plan: RoundPlan, job: Job, *, summary: RoundSummary) -> RoundEnd | None:
    """Return the end of the round, or None if the round should continue. The job's last record is always due."""
    drops = summary.drops
    if summary.failure is not None:  # The job's failure may be why a worker is late, so only faults cost a deposit.
        drops = {worker: drop for worker, drop in drops.items() if drop.cause in _FAULTS}
    # A record can drop one lease per slot. The descending order lets the oldest lease overwrite the others.
    oldest = {worker.slot: worker for worker in sorted(drops, reverse=True)}
    dropped = {worker: drops[worker] for worker in oldest.values()}

    expected = set(summary.expected) - dropped.keys()
    dropped = _limit_drops(dropped, spec.num_slots)
    intact = [result for result in summary.results if expected.issuperset(result.plan.members)]
    all_finished = all(result.steps >= (1 if summary.ends_early else result.plan.steps) for result in intact)
    steps = sum(result.steps for result in summary.results)
    remaining = spec.training.steps - plan.recorded_steps

    pipelines = [result.plan.members for result in summary.results] if spec.parallelism.stages > 1 else []
    roster = build_roster(
        spec,
        set(summary.eligible) - drops.keys(),
        cursors=advance_cursors(plan, summary.results),
        step_seconds=summary.step_seconds,
        paces=summary.paces,
        late=summary.late,
        pipelines=pipelines,
    )

    # A closed job waits only for half of the grace period, as the submitter may hold a slot and withhold a step.
    has_waited = all_finished or summary.is_past_deadline or is_grace_half_over(job)
    last = steps == remaining or summary.failure is not None or (job.is_closed and has_waited)

    # Drops and newcomers wait for the updates that can still come, because ending the round would waste them.
    changes_something = steps > 0 or bool(dropped) or bool(list_staffed_replicas(spec, roster))
    if not (last or summary.is_past_deadline or (all_finished and changes_something)):
        return None
    return RoundEnd(
        results=tuple(summary.results),
        roster=roster,
        dropped=dropped,
        faulty=frozenset(worker for worker, drop in dropped.items() if drop.cause in _FAULTS),
        postponed={worker: drop for worker, drop in drops.items() if drop.cause in _FAULTS and worker not in dropped},
        last=last,
        failure=summary.failure,
    )
