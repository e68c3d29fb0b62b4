"""Who does what in a step: pure functions of (job seed, step, team), so that every seat agrees."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence


def slot_of(stage: int, replica: int, num_replicas: int) -> int:
    return stage * num_replicas + replica


def stage_of(slot: int, num_replicas: int) -> int:
    return slot // num_replicas


def microbatches_of(seat: int, num_microbatches: int, team: Sequence[int]) -> tuple[int, ...]:
    """Microbatch i belongs to member i mod n of the team. A seat outside the team has none."""
    return tuple(range(team.index(seat), num_microbatches, len(team))) if seat in team else ()


def primary_of(stage: int, team: Sequence[int]) -> int:
    """The seat that collects and judges a stage's sums: member ``stage`` mod n of the team."""
    return team[stage % len(team)]


def enough_for_one_honest(num_seats: int) -> int:
    """f + 1: among so many seats one is honest. Where two seats exist, one alone is never believed."""
    return min(num_seats, max(2, (num_seats - 1) // 3 + 1))


def keepers_of(stage: int, team: Sequence[int], num_seats: int) -> tuple[int, ...]:
    """The seats that compute and store a stage's update, the primary first. They are spread evenly over the team."""
    number = enough_for_one_honest(num_seats)
    return tuple(team[(stage + copy * len(team) // number) % len(team)] for copy in range(number))


def num_reviewers(num_seats: int) -> int:
    """f for each driver: with the driver, they are enough for one honest seat."""
    return enough_for_one_honest(num_seats) - 1


def reviewers_of(driver: int, team: Sequence[int], num_seats: int) -> tuple[int, ...]:
    """The f seats that judge a driver's frames again: those after it in the team."""
    first = team.index(driver) + 1
    return tuple(team[(first + one) % len(team)] for one in range(num_reviewers(num_seats)))


def draw_seed(job_seed: int, step: int, seat: int) -> int:
    """Seed (64 bits) of the replica draws of one driver in one step."""
    data = b"".join(value.to_bytes(8, "big") for value in (job_seed & (2**64 - 1), step, seat))
    return int.from_bytes(hashlib.sha256(b"replica-draw" + data).digest()[:8], "big")
