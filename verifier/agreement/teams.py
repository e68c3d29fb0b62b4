"""Whom a proposer leaves out after a round has failed. A wrong guess costs one more round, and harms no record."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Set as AbstractSet

from sentinel_market.agreement.entries import update_of
from verifier.agreement.blocks import fits_round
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
    history, suspected = [], {}
    for failed in range(round_):
        history.append(_suspects(context, consensus, failed, unfit))
        for seat in _side_to_leave_out(consensus, history):
            suspected[seat] = failed + 1  # a newer suspicion weighs more; 0 means none
    against = {seat: (seat in unfit, suspected.get(seat, 0), seat in away) for seat in seats}
    size = max(context.quorum, sum(not any(reasons) for reasons in against.values()))
    return sorted(sorted(seats, key=against.__getitem__)[:size])


def _side_to_leave_out(consensus: Consensus, rounds: list[list[set[int]]]) -> set[int]:
    """A guess at the side that made the last round fail. ``rounds``: the ``_suspects`` of each failed round so far."""
    disputes = Counter(seat for sides in rounds for side in sides for seat in side)
    absent, next_proposer = consensus.state.absences, consensus.rounds.proposer(len(rounds) + 1)

    def weight(side: set[int]) -> tuple[int, int, bool, bool]:
        return (
            max(disputes[seat] for seat in side),  # a liar is often in several disputes
            -len(side),  # few liars are likelier than many
            side.isdisjoint(absent),  # take turns, so that no honest seat becomes away
            next_proposer in side,  # it could make the new round fail, and then name any team
        )

    return max(filter(None, rounds[-1]), key=weight, default=set())


def _suspects(context: SeatContext, consensus: Consensus, failed: int, unfit: AbstractSet[int]) -> list[set[int]]:
    """Who may have made that round fail. Several sets are the sides of a dispute. A set may be empty."""
    pool, team = consensus.pool, team_of(consensus, failed)
    if not team or not unfit.isdisjoint(team):
        return []  # it failed for lack of a team, or for a seat that is left out anyway
    if gave_up := [one for one in pool.find("give_up", failed) if one.seat in team]:
        blamed = {one.body.give_up for one in gave_up if one.body.give_up != one.seat}.intersection(team)
        blaming = {one.seat for one in gave_up}
        # Seats that blame each other would be two equal sides, so each is a side by itself.
        return [{seat} for seat in sorted(blamed)] if blamed == blaming else [blamed, blaming]
    dones = sorted(pool.find("done", failed), key=lambda one: one.head.index)
    newest = {one.seat: one for one in dones if fits_round(context, consensus.state, team, one.seat, one.body.done)}
    if without_done := set(team) - newest.keys():
        return [without_done]
    excluded = {(one.body.exclude.slot, one.body.exclude.session) for one in pool.find("exclude", failed)}
    sets = ((seat, one) for seat, entry in newest.items() for one in entry.body.done.sets)
    # A driver counts on a sum that was dropped. Either that is its fault, or a primary drops sums without cause.
    stale = {seat for seat, one in sets if (one.slot, one.session) in excluded}
    updated = {(update_of(one.body.update).stage, one.seat) for one in pool.find("update", failed)}
    late: set[int] = set()
    for stage in range(context.num_stages if consensus.state.training else 0):
        late.update([seat for seat in context.keepers(stage, team) if (stage, seat) not in updated][:1])
    reviews = {(one.seat, one.body.review) for one in pool.find("review", failed)}
    for driver in team if consensus.state.training else ():
        done = newest[driver].head.content
        late.update(seat for seat in context.reviewers(driver, team) if (seat, done) not in reviews)
    return [late or {consensus.rounds.proposer(failed)}, stale]
