"""Whom a proposer leaves out after a round has failed. A wrong guess costs one more round, and harms no record."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Set as AbstractSet

from sentinel_market.agreement.entries import update_of
from verifier.agreement.consensus import Consensus
from verifier.context import SeatContext


def team_of(consensus: Consensus, round_: int) -> tuple[int, ...]:
    """The team of a round of this step. Empty while its proposer has not named one."""
    if round_ == 0:
        return consensus.state.team
    named = consensus.pool.find("team", round_, consensus.rounds.proposer(round_))
    return tuple(named[0].body.team.seats) if named else ()


def choose_team(context: SeatContext, consensus: Consensus, round_: int, unfit: AbstractSet[int]) -> list[int]:
    """All seats against which nothing speaks, filled up to a quorum. ``unfit``: those that are missing or have lied."""
    seats, away = random.sample(range(len(context.seats)), len(context.seats)), consensus.state.away
    if round_ > len(seats):  # liars can mislead every guess, but not a draw
        return sorted(sorted(seats, key=unfit.__contains__)[: context.quorum])
    sides = [_suspects(context, consensus, failed, unfit) for failed in range(round_)]
    chosen = [_side_to_leave_out(consensus, sides[: failed + 1]) for failed in range(round_)]
    suspected = {seat: failed + 1 for failed, side in enumerate(chosen) for seat in side}
    against = {seat: (seat in unfit, suspected.get(seat, 0), seat in away) for seat in seats}
    size = max(context.quorum, sum(not any(reasons) for reasons in against.values()))
    return sorted(sorted(seats, key=against.__getitem__)[:size])


def _side_to_leave_out(consensus: Consensus, rounds: list[list[set[int]]]) -> set[int]:
    """``rounds``: the ``_suspects`` of each failed round so far. Returns one side of the last round.

    Nobody can know which side lies. But a liar is in every dispute that it starts, and it must not be able to keep an
    honest seat out until that is away."""
    disputes = Counter(seat for sides in rounds for side in sides for seat in side)
    absent, next_proposer = consensus.state.absences, consensus.rounds.proposer(len(rounds) + 1)

    def weight(side: set[int]) -> tuple[int, int, bool, bool]:
        # The next proposer could make this round fail too, and then name any team.
        return max(map(disputes.__getitem__, side)), -len(side), side.isdisjoint(absent), next_proposer in side

    return max(filter(None, rounds[-1]), key=weight, default=set())


def _suspects(context: SeatContext, consensus: Consensus, failed: int, unfit: AbstractSet[int]) -> list[set[int]]:
    """Who may have made that round fail. Two sets are the sides of a dispute: one of them is at fault."""
    pool, team = consensus.pool, team_of(consensus, failed)
    if not team or not unfit.isdisjoint(team):
        return []
    if gave_up := [one for one in pool.find("give_up", failed) if one.seat in team]:
        blamed = {one.body.give_up for one in gave_up if one.body.give_up != one.seat}
        return [blamed.intersection(team), {one.seat for one in gave_up}]
    if late := set(team) - {one.seat for one in pool.find("done", failed)}:
        return [late]
    excluded = {(one.body.exclude.slot, one.body.exclude.session) for one in pool.find("exclude", failed)}
    newest = {one.seat: one for one in sorted(pool.find("done", failed), key=lambda one: one.head.index)}
    sets = ((seat, one) for seat, entry in newest.items() for one in entry.body.done.sets)
    # A driver counts on a sum that was dropped. Either that is its fault, or a primary drops sums without cause.
    stale = {seat for seat, one in sets if (one.slot, one.session) in excluded}
    updated = {(update_of(one.body.update).stage, one.seat) for one in pool.find("update", failed)}
    for stage in range(context.num_stages if consensus.state.training else 0):
        late.update([seat for seat in context.keepers(stage, team) if (stage, seat) not in updated][:1])
    reviews = {(one.seat, one.body.review) for one in pool.find("review", failed)}
    for driver in team if consensus.state.training else ():
        done = newest[driver].head.content
        late.update(seat for seat in context.reviewers(driver, team) if (seat, done) not in reviews)
    return [late or {consensus.rounds.proposer(failed)}, stale]
