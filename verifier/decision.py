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
from sentinel_market.protocol.messages import Reason
from sentinel_market.protocol.rounds import (
    ReplicaResult,
    RoundPlan,
    advance_cursors,
    build_roster,
    list_staffed_replicas,
)


@dataclass(frozen=True, kw_only=True)
class RoundState:
    """A verifier's view of a round, after it has checked all available steps.

    Attributes:
        results: The accepted steps of each replica that works in this round.
        faulty: The workers of which this verifier has found a false or malformed step, each with the reason.
        dismissed: The workers whose step was refused for a Python reward, each with the reason.
        admitted: The holders of slots that may be on the next roster. See `verifier.newcomers`.
        expected: The workers from which steps can still come. One that has left may be finishing the round.
        timed_out: The workers that have kept it waiting for too long, each with the reason.
        compute_ms: The milliseconds that each worker states for its newest step. The roster groups similar speeds.
        failure: The job's own failure: training diverges, or its steps fail or are too slow here. Or None.
        seconds: The time that the round has lasted.
        is_cut: Whether a swarm's round has its cut. See `verifier.cuts`.
        late: The workers that were awaited at that cut.
    """

    results: Sequence[ReplicaResult]
    faulty: Mapping[LeaseId, Reason]
    dismissed: Mapping[LeaseId, Reason] = field(default_factory=dict)
    admitted: Collection[LeaseId]
    expected: Collection[LeaseId]
    timed_out: Mapping[LeaseId, Reason]
    compute_ms: Mapping[LeaseId, int]
    failure: Reason | None
    seconds: float
    is_cut: bool = False
    late: Collection[LeaseId] = ()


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
    dropped: Mapping[LeaseId, Reason]
    faulty: frozenset[LeaseId]
    last: bool
    failure: Reason | None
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
    spec: JobSpec, plan: RoundPlan, job: Job, *, state: RoundState, dropped: Mapping[LeaseId, Reason]
) -> RoundEnd | None:
    """Return the end of the round with these drops, or None if the round should continue."""
    workers = set(state.admitted) - dropped.keys()
    # The contract takes as many drops as there are slots. So a newcomer's waits for that of its predecessor.
    oldest = {worker.slot: worker for worker in sorted(dropped, reverse=True)}
    dropped = {worker: dropped[worker] for worker in oldest.values()}
    expected = set(state.expected) - dropped.keys()
    intact = [result for result in state.results if expected.issuperset(result.plan.members)]
    all_finished = all(result.steps == result.plan.steps for result in intact)
    steps = sum(result.steps for result in state.results)
    remaining = spec.training.steps - plan.recorded_steps

    # A job's only replica does not wait for records. So if it has filled the round, it may have done further steps.
    # Its workers then stay on the roster until those are paid, even if they have left their slots.
    runs_ahead = not spec.is_swarm and steps > 0 and steps == state.results[0].plan.steps and not dropped
    cursors = advance_cursors(plan, state.results)
    roster = build_roster(spec, workers, cursors=cursors, compute_ms=state.compute_ms, late=state.late)
    if runs_ahead:
        roster = state.results[0].plan.members

    # A closed job waits only for half of its grace period, because its submitter may hold a slot and withhold a step.
    has_waited = all_finished or state.is_cut or job.time - job.closes_at >= job.ends_at - job.time
    last = steps == remaining or state.failure is not None or (job.is_closed and has_waited and not runs_ahead)
    num_staffed = 0 if job.is_closed else min(len(list_staffed_replicas(spec, roster)), remaining)
    if spec.is_swarm:
        # Drops and newcomers wait for the updates that can still come, because ending the round would waste them.
        can_start = num_staffed > 0 and (plan.checkpoint is not None or _has_gathered(spec, num_staffed, state.seconds))
        is_due = state.is_cut or (all_finished and (steps > 0 or bool(dropped) or can_start))
    else:
        is_complete = steps > 0 and (all_finished or state.seconds >= spec.rounds.seconds)
        is_due = is_complete or bool(dropped) or num_staffed > len(intact)
    if not (last or is_due):
        return None
    return RoundEnd(
        results=tuple(state.results),
        roster=roster,
        dropped=dropped,
        faulty=frozenset(state.faulty.keys() & dropped),
        last=last,
        failure=state.failure,
        has_timeouts=any(worker in dropped for worker in state.timed_out),
    )


def _has_gathered(spec: JobSpec, num_staffed: int, seconds: float) -> bool:
    """Return whether a swarm's first round starts: with all replicas, or when the others have had time to join."""
    return num_staffed == spec.parallelism.replicas or seconds >= max(spec.rounds.seconds, spec.rounds.timeout_seconds)
