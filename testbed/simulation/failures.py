"""The failures of programs and of their downloads."""

import math
import random
from collections.abc import Sequence
from enum import StrEnum, auto
from typing import Final

from sentinel_market.node.clock import Clock
from testbed.simulation.scenario import TICK_SECONDS

_DURATIONS_IN_TICKS: Final = (1, 1, 1, 2, 2, 3, 5, 8, math.inf)


class Failure(StrEnum):
    """What fails. Any program can crash, which keeps only its disk. The other failures are a verifier's.

    Attributes:
        STALLED_REPLAYS: It stays in contact, but finishes no replay after a record.
        LOST_WEIGHTS: Its disk loses the weights that it keeps for its pay periods.
    """

    CRASH = auto()
    STALLED_REPLAYS = auto()
    NO_DOWNLOADS = auto()
    LOST_WEIGHTS = auto()


class Failures:
    """The failures of one program. `failure in failures` says whether one is going on.

    Attributes:
        ends_at: The end of each kind of failure that the program has ever had.
    """

    def __init__(self, clock: Clock) -> None:
        self.ends_at: dict[Failure, float] = {}
        self._clock = clock

    def __contains__(self, failure: Failure) -> bool:
        return self._clock.now() < self.ends_at.get(failure, 0.0)

    @property
    def is_lasting(self) -> bool:
        """Whether some failure never ends."""
        return math.inf in self.ends_at.values()

    def begin(
        self, failure: Failure, generator: random.Random, durations: Sequence[float] = _DURATIONS_IN_TICKS
    ) -> float:
        """Begin a failure, and return its random duration in ticks, which can be infinite."""
        ticks = generator.choice(durations)
        self.ends_at[failure] = max(self.ends_at.get(failure, 0.0), self._clock.now() + ticks * TICK_SECONDS)
        return ticks
