"""The jobs, the cheats and the judges of one simulation."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Final

from testbed.scripted_job import PRICE
from testbed.simulation.strategies import HONEST, STRATEGIES

TICK_SECONDS: Final = 50
"""This is less than a contact period, so a program that acts in each tick stays in contact."""


@dataclass(frozen=True, kw_only=True)
class JobPlan:
    """A swarm.

    Attributes:
        rounds: The rounds that it takes if all replicas deliver all their steps.
        num_cheats: The number of slots that the coalition claims, from slot 0 on. Honest workers claim the others.
        posted_at: The tick in which it is posted.
        is_decoy: Whether the coalition posts it. No judge can download its model.
    """

    replicas: int = 8
    stages: int = 1
    local_steps: int = 1
    rounds: int = 5
    num_verifiers: int = 1
    samples_per_record: int = 1
    stake: int = 10 * PRICE
    num_cheats: int = 3
    posted_at: int = 0
    is_decoy: bool = False


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """The setting of a simulation. The rates are probabilities for each tick.

    Attributes:
        coalition: The strategy of each member. The n-th member takes the n-th slot of every job, with one account.
        move_rate: The rate of each random move of a worker, such as leaving or withholding an update.
        failure_rate: The rate at which something fails in a job.
    """

    jobs: tuple[JobPlan, ...]
    coalition: tuple[str, ...]
    num_judges: int = 0
    move_rate: float = 0.0
    failure_rate: float = 0.0


def draw_scenario(generator: random.Random) -> Scenario:
    """Return a swarm with three cheats in eight slots, beside a small job of an honest submitter or the coalition."""
    stages, local_steps = generator.choice([(1, 1), (2, 1), (1, 4)])
    large = JobPlan(
        replicas=8 // stages,
        stages=stages,
        local_steps=local_steps,
        num_verifiers=generator.choice([1, 1, 1, 3]),
        samples_per_record=generator.choice([1, 2]),
        posted_at=generator.randrange(4),
    )
    is_decoy = generator.random() < 1 / 2
    small = JobPlan(
        replicas=3,
        local_steps=generator.choice([1, 2]),
        rounds=4,
        num_verifiers=generator.choice([1, 3]) if large.num_verifiers == 1 else 1,
        stake=large.stake + PRICE,
        num_cheats=2 if is_decoy else 1,
        posted_at=generator.randrange(4),
        is_decoy=is_decoy,
    )
    cheats = [name for name in STRATEGIES if name != HONEST]
    return Scenario(
        jobs=(large, small),
        coalition=tuple(generator.choices(cheats, k=large.num_cheats)),
        num_judges=generator.choice([0, 0, 1, 2]),
        move_rate=generator.choice([0.03, 0.15]),
        failure_rate=generator.choice([0.0, 0.08, 0.2]),
    )


def make_trial(strategy: str, *, stages: int = 1, local_steps: int = 1, num_verifiers: int = 1) -> Scenario:
    """Return one job without judges and failures, in which all six slots play one strategy for about eight rounds."""
    num_slots = 6
    plan = JobPlan(
        replicas=num_slots // stages,
        stages=stages,
        local_steps=local_steps,
        rounds=4 if STRATEGIES[strategy].inflates else 8,  # Short updates need more rounds for the same steps.
        num_verifiers=num_verifiers,
        num_cheats=num_slots,
    )
    return Scenario(jobs=(plan,), coalition=(strategy,) * num_slots)
