"""The jobs of the campaign, and the disturbances that a seed gives to each."""

import random
from dataclasses import dataclass
from itertools import product
from typing import Final

from tests.support.chaos.machines import VERIFIERS, WORKERS

KINDS: Final = ("kill", "stop", "partition", "full disk", "wrong clock")
PARTIES: Final = ("worker", "verifier", "submitter", "operator")
CONTACT_SECONDS: Final = 10


@dataclass(frozen=True, kw_only=True)
class ChaosJob:
    """A job's shape, and the kinds and parties of the disturbances that it gets with every seed."""

    stages: int
    replicas: int = 1
    workers: tuple[str, ...]
    verifier: str
    always: tuple[tuple[str, str], ...]


JOBS: Final = {
    # The operator's uplink is down, while its own verifier still reaches the coordinator.
    "single": ChaosJob(stages=1, workers=WORKERS[:1], verifier=VERIFIERS[0], always=(("partition", "operator"),)),
    "pipeline": ChaosJob(stages=2, workers=WORKERS, verifier=VERIFIERS[2], always=(("kill", "worker"),)),
    # The second worker can take over.
    "spare_worker": ChaosJob(
        stages=1, workers=WORKERS, verifier=VERIFIERS[2], always=(("kill", "verifier"), ("partition", "operator"))
    ),
    # Its verifier audits after each record.
    "swarm": ChaosJob(
        stages=1,
        replicas=2,
        workers=WORKERS,
        verifier=VERIFIERS[2],
        always=(("kill", "verifier"), ("full disk", "verifier"), ("kill", "operator")),
    ),
}


@dataclass(frozen=True, kw_only=True)
class Disturbance:
    """One fault of one machine.

    Attributes:
        victim: Modulo their number, an index into the workers that hold the job's slots.
        delay: The seconds between a round record and the fault.
        seconds: Its least duration. A fault that stalls the job lasts until the stall is shown.
        clock_offset: The error of a wrong clock in seconds. An access token allows for 15 minutes.
    """

    kind: str
    party: str
    victim: int
    delay: float
    seconds: float
    clock_offset: int


def draw_schedule(seed: int) -> dict[str, list[Disturbance]]:
    """Deal all pairs of a kind and a party to the jobs of one replica, add each job's fixed ones, and shuffle."""
    chance = random.Random(seed)
    pairs = list(product(KINDS, PARTIES))
    chance.shuffle(pairs)
    schedule = {}
    names = [name for name, job in JOBS.items() if job.replicas == 1]
    shares = {name: pairs[index :: len(names)] for index, name in enumerate(names)}
    for name, job in JOBS.items():
        dealt = [*shares.get(name, ()), *job.always]
        chance.shuffle(dealt)
        schedule[name] = [
            Disturbance(
                kind=kind,
                party=party,
                victim=chance.randrange(6),
                delay=round(chance.uniform(0, 4), 1),
                seconds=round(chance.uniform(1.2, 2) * CONTACT_SECONDS),
                clock_offset=chance.choice((-3600, 3600)),
            )
            for kind, party in dealt
        ]
    return schedule
