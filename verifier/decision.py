"""Which records a verifier signs. These are pure functions of what it has accepted and of the chain.

Nobody proposes a record. Each verifier signs what it has computed itself, and signs again when that changes. Verifiers
read the same feed and the same chain, so they come to the same record. Rival records are harmless: the first one wins.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from sentinel_market.config.job import JobSpec
from sentinel_market.protocol.market import GenerationId, Job
from sentinel_market.protocol.rounds import ReplicaResult, RoundPlan, build_roster, count_working


@dataclass(frozen=True, kw_only=True)
class RoundState:
    """What a verifier knows of a round when it has checked all that has arrived.

    Attributes:
        results: One for each replica of the plan.
        refuted: The workers that this verifier has found at fault, each with the reason.
        timed_out: Those that have kept it waiting for too long.
        accused: Those that any verifier has found at fault.
        compute_ms: The time of its newest step, as each worker states it.
        diverged: Whether this verifier has confirmed that training diverges.
        seconds: The time since this verifier began the round.
        unanswered_seconds: The time that it has waited for a record that is due.
    """

    results: Sequence[ReplicaResult]
    refuted: Mapping[GenerationId, str]
    timed_out: Mapping[GenerationId, str]
    accused: Collection[GenerationId]
    compute_ms: Mapping[GenerationId, int]
    diverged: bool
    seconds: float
    unanswered_seconds: float


@dataclass(frozen=True, kw_only=True)
class RoundEnd:
    """A record without its checkpoint. `dropped` has the reason for each drop."""

    results: tuple[ReplicaResult, ...]
    roster: tuple[GenerationId, ...]
    dropped: Mapping[GenerationId, str]
    last: bool
    diverged: bool
    has_timeouts: bool


def decide_round_ends(spec: JobSpec, plan: RoundPlan, job: Job, *, state: RoundState) -> list[RoundEnd]:
    """Return the ends of the round that are due, the preferred one first."""
    ends = []
    if state.timed_out:
        ends.append(_end_if_due(spec, plan, job, state=state, dropped={**state.timed_out, **state.refuted}))
    # Clocks differ. So a verifier also signs what it would sign if nobody had timed out.
    ends.append(_end_if_due(spec, plan, job, state=state, dropped=state.refuted))

    # An update at the edge of the tolerance can pass at one verifier and fail at another. If no record has come of
    # that, all give up the steps of the accused.
    members = {member for result in state.results for member in result.plan.members}
    accused = members.intersection(state.accused)
    if accused and state.unanswered_seconds > spec.rounds.timeout_seconds:
        results = [
            replace(result, steps=0) if accused & set(result.plan.members) else result for result in state.results
        ]
        dropped = dict.fromkeys(accused, "the verifiers disagree about its steps")
        disputed = replace(state, results=results, compute_ms={}, diverged=False)
        ends.append(_end_if_due(spec, plan, job, state=disputed, dropped=dropped))
    return [end for end in ends if end is not None]


def _end_if_due(
    spec: JobSpec, plan: RoundPlan, job: Job, *, state: RoundState, dropped: Mapping[GenerationId, str]
) -> RoundEnd | None:
    holders = job.holders
    dropped_accounts = {holder.worker for holder in holders.values() if holder.id in dropped}
    workers = {holder.id for holder in holders.values() if holder.worker not in dropped_accounts}
    intact = [result for result in state.results if workers.issuperset(result.plan.members)]
    all_finished = all(result.steps == result.plan.steps for result in intact)
    steps = sum(result.steps for result in state.results)
    remaining = spec.training.steps - plan.recorded_steps

    # A single replica runs ahead of the records. It stays on the roster until all its steps are paid, even if it left.
    runs_ahead = spec.parallelism.replicas == 1 and steps > 0 and steps == state.results[0].plan.steps and not dropped
    roster = state.results[0].plan.members if runs_ahead else build_roster(spec, workers, state.compute_ms)
    last = steps == remaining or state.diverged or (job.is_closed and all_finished and not runs_ahead)
    lets_replica_work = not job.is_closed and min(count_working(spec, roster), remaining) > len(intact)
    is_complete = steps > 0 and (all_finished or state.seconds >= spec.rounds.seconds)
    if not (last or dropped or lets_replica_work or is_complete):
        return None
    return RoundEnd(
        results=tuple(state.results),
        roster=roster,
        dropped=dropped,
        last=last,
        diverged=state.diverged,
        has_timeouts=any(worker in dropped for worker in state.timed_out),
    )
