"""Who plays what in a demo: a pure function of the seed. Only the hostile workers' own processes are told."""

from __future__ import annotations

import random
from dataclasses import dataclass

ATTACKS: tuple[tuple[str, ...], ...] = (
    ("sign_flip", "identity", "random_value", "scale", "zeros"),
    ("ones:direction=backward", "random_value:direction=backward", "grad_sign_flip:consistent=0"),
)
"""For each of the two stages, attacks that spoil the result if nobody stops them."""


@dataclass(frozen=True)
class Hostile:
    """One hostile worker."""

    slot: int
    attack: str
    onset: int
    seed: int

    @property
    def arguments(self) -> tuple[str, ...]:
        """What its command line says besides."""
        return "--attack", self.attack, "--attack-seed", str(self.seed), "--attack-onset", str(self.onset)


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
