"""Whom a proposer leaves out after a round has failed. A wrong guess costs one more round, and harms no record."""

from __future__ import annotations

import random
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
    suspected = {seat: failed + 1 for failed in range(round_) for seat in _suspects(context, consensus, failed, unfit)}
    against = {seat: (seat in unfit, suspected.get(seat, 0), seat in away) for seat in seats}
    size = max(context.quorum, sum(not any(reasons) for reasons in against.values()))
    return sorted(sorted(seats, key=against.__getitem__)[:size])


def _suspects(context: SeatContext, consensus: Consensus, failed: int, unfit: AbstractSet[int]) -> set[int]:
    """Who may have made that round fail."""
    pool, team = consensus.pool, team_of(consensus, failed)
    if not team or not unfit.isdisjoint(team):
        return set()
    # Either the seat that gave up lies, or the seat that it blames. They are suspected in turn, so one kind of lie does
    # not make the honest one miss three steps in a row. A liar that changes its lie still can (docs/limits.md).
    turn = (consensus.state.step + failed) % 2
    if gave_up := [one for one in pool.find("give_up", failed) if one.seat in team]:
        if turn:
            return {one.seat for one in gave_up}
        return {one.body.give_up for one in gave_up if one.body.give_up != one.seat}
    if late := set(team) - {one.seat for one in pool.find("done", failed)}:
        return late
    excluded = {(one.body.exclude.slot, one.body.exclude.session) for one in pool.find("exclude", failed)}
    newest = {one.seat: one for one in sorted(pool.find("done", failed), key=lambda one: one.head.index)}
    sets = ((seat, one) for seat, entry in newest.items() for one in entry.body.done.sets)
    stale = {seat for seat, one in sets if (one.slot, one.session) in excluded}
    if stale and turn:  # a driver counts on a sum that was dropped; or a primary drops sums without cause
        return stale
    updated = {(update_of(one.body.update).stage, one.seat) for one in pool.find("update", failed)}
    for stage in range(context.num_stages if consensus.state.training else 0):
        late.update([seat for seat in context.keepers(stage, team) if (stage, seat) not in updated][:1])
    reviews = {(one.seat, one.body.review) for one in pool.find("review", failed)}
    for driver in team if consensus.state.training else ():
        done = newest[driver].head.content
        late.update(seat for seat in context.reviewers(driver, team) if (seat, done) not in reviews)
    return late or {consensus.rounds.proposer(failed)}
