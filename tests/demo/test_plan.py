"""Who attacks in a demo: a pure function of the seed."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from lab.attacks import get_attack
from sentinel_market.demo.plan import MIN_STEPS_TO_KILL, draw_hostiles, draw_victims


@given(seed=st.integers(0, 2**31), steps=st.integers(2, 5000), replicas=st.integers(1, 5))
def test_each_stage_has_one_attack_that_acts_there(seed: int, steps: int, replicas: int) -> None:
    found = draw_hostiles(seed, steps, replicas)
    assert [one.slot // replicas for one in found] == [0, 1]
    for stage, one in enumerate(found):
        assert stage in get_attack(one.attack, seed=0, onset=0).stages(2)
        assert one.onset <= steps // 2
    assert found == draw_hostiles(seed, steps, replicas)


def test_seeds_reach_every_worker_and_at_least_six_kinds() -> None:
    drawn = [one for seed in range(50) for one in draw_hostiles(seed, 27, 3)]
    assert {one.slot for one in drawn} == set(range(6))
    assert len({one.attack.partition(":")[0] for one in drawn}) >= 6


@given(seed=st.integers(0, 2**31), steps=st.integers(MIN_STEPS_TO_KILL, 5000))
def test_the_killed_worker_is_honest_and_dies_after_the_attacks_began(seed: int, steps: int) -> None:
    victims = draw_victims(seed, steps, 3, 4)
    assert all(one.slot != victims.slot and one.onset < victims.step for one in draw_hostiles(seed, steps, 3))
