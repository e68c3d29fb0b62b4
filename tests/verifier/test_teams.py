"""Whom a proposer leaves out after a round has failed."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from sentinel_market.agreement.state import MISSES_TO_LEAVE, Absence, JobState
from sentinel_market.domain.cross_audit import Fault, FaultKind
from sentinel_market.wire import relay_pb2 as pb
from tests.verifier.first_step import ALL, SESSION, WORD, FirstStep, Team
from tests.verifier.rig import small_mesh
from verifier.agreement.consensus import Consensus
from verifier.agreement.teams import choose_team, team_of

MISSED_LAST_STEP = Absence(since=-1)


def teams(step: FirstStep, consensus: Consensus, *unfit: int, round_: int = 1) -> set[tuple[int, ...]]:
    """All that it may choose. Ties are drawn."""
    return {tuple(choose_team(step.context, consensus, round_, set(unfit))) for _ in range(100)}


def test_unfit_seats_are_left_out_as_long_as_a_quorum_remains(step: FirstStep, consensus: Consensus) -> None:
    assert teams(step, consensus, 2) == teams(step, consensus, 2, round_=2) == {(0, 1, 3)}
    assert teams(step, consensus, 1, 2) == {(0, 1, 3), (0, 2, 3)}


def test_a_lie_in_the_log_makes_a_seat_unfit_also_after_a_restart(tmp_path: Path) -> None:
    """A new process holds no proof of its own. It must not draw the liar into a team, nor wait for it."""
    seat = small_mesh(tmp_path, seats=4).seat(0)
    state = seat.consensus.state
    state.audits.faults[Fault(FaultKind.WRONG_UPDATE, state.accounts[2], 0, WORD)] = 0
    state.audits.faults[Fault(FaultKind.UNSERVED_FRAME, state.accounts[3], 0, WORD)] = 0
    assert seat.unfit == {2}


@pytest.mark.parametrize(
    ("missing", "team"),
    [({2, 4, 5, 6, 7}, (0, 1, 3)), ({6, 7}, (0, 2, 3)), ({7}, (0, 1, 2)), ({9}, (0, 1, 3)), (set(), (1, 2, 3))],
    ids=["driver", "primary", "second keeper", "reviewer", "proposer"],
)
def test_the_seat_that_all_waited_for_is_left_out(
    step: FirstStep, consensus: Consensus, missing: set[int], team: tuple[int, ...]
) -> None:
    for place, wire in enumerate(step.block().entries):
        if place not in missing:
            consensus.receive(wire)
    assert teams(step, consensus) == {team}


def test_a_seat_that_gave_up_and_the_one_it_blames_take_turns(step: FirstStep, consensus: Consensus) -> None:
    consensus.receive(step.entry(2, give_up=0).wire)
    assert teams(step, consensus) == {(0, 1, 3)}
    consensus.state = replace(step.state, absences={2: MISSED_LAST_STEP})
    assert teams(step, consensus) == {(1, 2, 3)}


def test_two_seats_that_blame_each_other_take_turns(step: FirstStep, consensus: Consensus) -> None:
    for seat, blamed in ((0, 3), (3, 0)):
        consensus.receive(step.entry(seat, give_up=blamed).wire)
    for absent, team in ((0, (0, 1, 2)), (3, (1, 2, 3))):
        consensus.state = replace(step.state, absences={absent: MISSED_LAST_STEP})
        assert teams(step, consensus) == {team}


def test_a_done_without_the_work_counts_as_none(step: FirstStep, consensus: Consensus) -> None:
    for seat in ALL:
        done = step.done(seat) if seat != 3 else pb.Done(team=ALL, secret_hash=WORD, last_secret=WORD)
        consensus.receive(step.entry(seat, done=done).wire)
    assert teams(step, consensus) == {(0, 1, 2)}


def test_one_seat_that_two_blame_is_left_out_again(step: FirstStep, consensus: Consensus) -> None:
    consensus.state = replace(step.state, absences={0: MISSED_LAST_STEP})
    for seat in (2, 3):
        consensus.receive(step.entry(seat, give_up=0).wire)
    assert teams(step, consensus) == {(1, 2, 3)}


def test_no_choice_of_disputes_and_teams_makes_an_honest_seat_away(step: FirstStep) -> None:
    """Seat 0 lies. Each failed round has one blame, by it or against it. As proposer it names any three seats."""

    def outcomes(state: JobState, rounds: list[tuple[Team, int, int]], team: Team) -> Iterator[Team]:
        """The teams that may finish the step. ``rounds``: (team, who gave up, whom it blamed) of those that failed."""
        yield team
        if 0 not in team or len(rounds) == len(ALL):
            return
        others = team[1:]
        for pair in [(0, seat) for seat in others] + [(seat, 0) for seat in others]:
            failed = [*rounds, (team, *pair)]
            if state.proposers[len(failed) % len(ALL)] == 0:
                yield from combinations(ALL, 3)
            else:
                chosen = choose_team(step.context, consensus_after(state, failed), len(failed), set())
                yield from outcomes(state, failed, tuple(chosen))

    reached: set[tuple[tuple[int, int], ...]] = {()}
    for number in range(12):
        before, reached = reached, set()
        for misses in before:
            state = replace(step.state, step=number, absences={seat: Absence(since) for seat, since in misses})
            assert state.away <= {0}
            if state.away:
                continue  # the liar is out
            for team in set(outcomes(state, [], ALL)):
                reached.add(tuple((seat, dict(misses).get(seat, number)) for seat in ALL if seat not in team))


def consensus_after(state: JobState, rounds: list[tuple[Team, int, int]]) -> Any:
    """What ``choose_team`` reads of a ``Consensus`` whose rounds have failed in these ways."""

    def find(kind: str, round_: int, _seat: int = 0) -> list[SimpleNamespace]:
        team, seat, blamed = rounds[round_]
        body = pb.EntryBody(give_up=blamed) if kind == "give_up" else pb.EntryBody(team=pb.Team(seats=team))
        return [SimpleNamespace(seat=seat, body=body)]

    order = SimpleNamespace(proposer=lambda round_: state.proposers[round_ % len(ALL)])
    return SimpleNamespace(state=state, pool=SimpleNamespace(find=find), rounds=order)


def test_a_primary_and_a_driver_that_keeps_a_dropped_sum_take_turns(step: FirstStep, consensus: Consensus) -> None:
    for seat in ALL:
        done = step.done(seat)
        done.sets[0].session += seat != 3
        consensus.receive((entry := step.entry(seat, done=done)).wire)
        consensus.receive(step.entry((seat + 1) % 4, review=entry.head.content).wire)
    for wire in (*step.block().entries[6:8], step.entry(0, exclude=pb.SlotSession(session=SESSION)).wire):
        consensus.receive(wire)
    assert teams(step, consensus) == {(1, 2, 3)}
    consensus.state = replace(step.state, absences={0: MISSED_LAST_STEP})
    assert teams(step, consensus) == {(0, 1, 2)}


def test_a_seat_that_is_away_steps_in_and_cannot_blame_anybody(step: FirstStep, consensus: Consensus) -> None:
    consensus.state = replace(step.state, absences={2: Absence(-MISSES_TO_LEAVE)})
    assert teams(step, consensus, 0) == {(1, 2, 3)}
    for seat, blamed in ((2, 0), (3, 1)):
        consensus.receive(step.entry(seat, give_up=blamed).wire)
    assert teams(step, consensus) == {(0, 2, 3)}


def test_after_many_rounds_the_team_is_drawn(step: FirstStep, consensus: Consensus) -> None:
    consensus.receive(step.entry(2, give_up=0).wire)
    assert teams(step, consensus, round_=5) == {(0, 1, 2), (0, 1, 3), (0, 2, 3), (1, 2, 3)}
    assert teams(step, consensus, 1, round_=5) == {(0, 2, 3)}


def test_only_the_proposer_of_a_later_round_names_its_team(step: FirstStep, consensus: Consensus) -> None:
    for seat, round_ in ((0, 0), (0, 1), (2, 2)):
        consensus.receive(step.entry(seat, round_, team=pb.Team(seats=[0, 1, 2])).wire)
    assert [team_of(consensus, round_) for round_ in range(3)] == [ALL, (), (0, 1, 2)]
