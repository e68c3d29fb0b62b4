"""Who plays what in a demo: a pure function of the seed. Only the hostile workers' own processes are told."""

from __future__ import annotations

import random
from dataclasses import dataclass

ATTACKS: tuple[tuple[str, ...], ...] = (
    ("sign_flip", "identity", "random_value", "scale", "zeros"),
    ("ones:direction=backward", "random_value:direction=backward", "grad_sign_flip:consistent=0"),
)
"""For each of the two stages, attacks that spoil the result if nobody stops them."""
MIN_STEPS_TO_KILL = 14
"""A shorter run would be over before the killed are back."""


@dataclass(frozen=True)
class Hostile:
    """One hostile worker."""

    slot: int
    attack: str
    onset: int
    seed: int

    @property
    def arguments(self) -> tuple[str, ...]:
        """Its extra options. It does not appeal: that would recompute evidence that it knows to be right."""
        attack = "--attack", self.attack, "--attack-seed", str(self.seed), "--attack-onset", str(self.onset)
        return *attack, "--no-appeal"


def draw_hostiles(seed: int, steps: int, replicas: int) -> tuple[Hostile, ...]:
    """One for each stage. It works honestly at first, and begins in the first third of the run."""
    rng = random.Random(f"sentinel-demo-{seed}")
    return tuple(
        Hostile(
            slot=stage * replicas + rng.randrange(replicas),
            attack=rng.choice(attacks),
            onset=rng.randint(steps // 6, steps // 3),
            seed=rng.randrange(2**31),
        )
        for stage, attacks in enumerate(ATTACKS)
    )


@dataclass(frozen=True)
class Victims:
    """The verifier and the worker that are killed after ``step`` steps."""

    verifier: int
    slot: int
    step: int


def draw_victims(seed: int, steps: int, replicas: int, verifiers: int) -> Victims:
    """The worker is honest. They die after the attacks have begun, and in the first half of the run."""
    rng = random.Random(f"sentinel-demo-victims-{seed}")
    hostile = {one.slot for one in draw_hostiles(seed, steps, replicas)}
    honest = [slot for slot in range(len(ATTACKS) * replicas) if slot not in hostile]
    return Victims(rng.randrange(verifiers), rng.choice(honest), rng.randint(steps * 2 // 5, steps // 2))
