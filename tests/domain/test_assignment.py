"""Which seats keep a stage."""

from __future__ import annotations

from collections import Counter
from itertools import combinations

import pytest

from sentinel_market.domain.assignment import keepers_of, primary_of


@pytest.mark.parametrize(("seats", "copies"), [(1, 1), (2, 2), (3, 2), (4, 2), (7, 3), (10, 4)])
def test_every_team_has_different_keepers_that_share_the_stages_evenly(seats: int, copies: int) -> None:
    for size in range(2 * seats // 3 + 1, seats + 1):
        for team in combinations(range(seats), size):
            stages = [keepers_of(stage, team, seats) for stage in range(2 * size)]
            for stage, keepers in enumerate(stages):
                assert len(set(keepers)) == copies and keepers[0] == primary_of(stage, team)
            assert Counter(seat for keepers in stages for seat in keepers) == dict.fromkeys(team, 2 * copies)
