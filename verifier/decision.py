"""Choose the round records that a verifier signs, as pure functions of its accepted steps and the chain's state.

There is no leader. Each verifier signs the record that it has computed itself, and signs again when that changes.
Verifiers read the same messages and the same chain, so they converge. Competing records are harmless, as the first
wins. `verifier.loop` calls `decide_round_ends` whenever it has checked all available steps.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, LeaseId
from sentinel_market.protocol.rounds import ReplicaResult, RoundPlan, build_roster, count_staffed_replicas


@dataclass(frozen=True, kw_only=True)
class RoundState:
    """A verifier's view of a round, after it has checked all available steps.

    Attributes:
        results: The accepted steps of each replica that works in this round.
        faulty: The workers of which this verifier has found a false or malformed step, each with the reason.
        dismissed: The workers whose step was refused for a Python reward, each with the reason.
        expected: The workers from which steps can still come. One that has left may be finishing the round.
        timed_out: The workers that have kept it waiting for too long, each with the reason.
        compute_ms: The milliseconds that each worker states for its newest step. The roster groups similar speeds.
        failure: The job's own failure: training diverges, or its steps fail or are too slow here. Or None.
        seconds: The time that the round has lasted.
    """

    results: Sequence[ReplicaResult]
    faulty: Mapping[LeaseId, str]
    dismissed: Mapping[LeaseId, str] = field(default_factory=dict)
    expected: Collection[LeaseId]
    timed_out: Mapping[LeaseId, str]
    compute_ms: Mapping[LeaseId, int]
    failure: str | None
    seconds: float


@dataclass(frozen=True, kw_only=True)
class RoundEnd:
    """A round record without its checkpoint.

    Attributes:
        results: The steps to pay, by replica.
        roster: The workers of the next round.
        dropped: The workers to drop, each with the reason.
        faulty: Those among them with a false or malformed step, which costs even a paid worker its deposit.
        last: Whether the job ends with this record.
        failure: The reason for an early end, or None.
        has_timeouts: Whether a worker is dropped for a timeout, about which verifiers may disagree.
    """

    results: tuple[ReplicaResult, ...]
    roster: tuple[LeaseId, ...]
    dropped: Mapping[LeaseId, str]
    faulty: frozenset[LeaseId]
    last: bool
    failure: str | None
    has_timeouts: bool


def decide_round_ends(spec: JobSpec, plan: RoundPlan, job: Job, *, state: RoundState) -> list[RoundEnd]:
    """Return the ends of the round that are due, the preferred one first."""
    # The contract burns the deposit of a dropped worker without pay. So such a worker gets time to leave instead.
    paid_now = {member for result in state.results if result.steps for member in result.plan.members}
    paid = {worker for worker, lease in job.holders.items() if lease.earned or (lease.price and worker in paid_now)}
    dropped = {worker: reason for worker, reason in state.dismissed.items() if worker in paid} | dict(state.faulty)
    ends = []
    if state.timed_out and state.failure is None:
        ends.append(_end_if_due(spec, plan, job, state=state, dropped={**state.timed_out, **dropped}))
    # Clocks differ. So a verifier also signs the record without any timeouts.
    ends.append(_end_if_due(spec, plan, job, state=state, dropped=dropped))
    return [end for end in ends if end is not None]


def _end_if_due(
    spec: JobSpec, plan: RoundPlan, job: Job, *, state: RoundState, dropped: Mapping[LeaseId, str]
) -> RoundEnd | None:
    """Return the end of the round with these drops, or None if the round should continue."""
    workers = job.holders.keys() - dropped.keys()
    expected = set(state.expected) - dropped.keys()
    intact = [result for result in state.results if expected.issuperset(result.plan.members)]
    all_finished = all(result.steps == result.plan.steps for result in intact)
    steps = sum(result.steps for result in state.results)
    remaining = spec.training.steps - plan.recorded_steps

    # A job's only replica does not wait for records. So if it has filled the round, it may have done further steps.
    # Its workers then stay on the roster until those are paid, even if they have left their slots.
    runs_ahead = spec.parallelism.replicas == 1 and steps > 0 and steps == state.results[0].plan.steps and not dropped
    roster = state.results[0].plan.members if runs_ahead else build_roster(spec, workers, state.compute_ms)

    # A record is due if the job ends, a worker is dropped, a further replica can start, or the steps are done.
    # A closed job waits only for half of its grace period, because its submitter may hold a slot and withhold a step.
    has_waited = all_finished or job.time - job.closes_at >= job.ends_at - job.time
    last = steps == remaining or state.failure is not None or (job.is_closed and has_waited and not runs_ahead)
    lets_replica_work = not job.is_closed and min(count_staffed_replicas(spec, roster), remaining) > len(intact)
    is_complete = steps > 0 and (all_finished or state.seconds >= spec.rounds.seconds)
    if not (last or dropped or lets_replica_work or is_complete):
        return None
    return RoundEnd(
        results=tuple(state.results),
        roster=roster,
        dropped=dropped,
        faulty=frozenset(state.faulty),
        last=last,
        failure=state.failure,
        has_timeouts=any(worker in dropped for worker in state.timed_out),
    )
