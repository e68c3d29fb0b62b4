"""The workers' unequal speeds, and the share of their capacity that the job uses."""

from collections.abc import Mapping
from typing import Final

from lab.demo.real_run.inputs import REPLICAS, STAGES

SLOWDOWNS: Final = (4, 1, 2, 1, 4, 2)
"""How many times as long the first worker of each slot computes as this CPU. Both pipelines start with a slow one."""
assert len(SLOWDOWNS) == REPLICAS * STAGES
BUSY_FILE: Final = "busy.log"
"""A file in a worker's home, with the seconds of each computation for the job on a line."""


def compute_share_in_use(busy_seconds: Mapping[str, float], slowdowns: Mapping[str, int], seconds: float) -> float:
    """Return the computation of all workers, as a share of what their cards could have done in the job's `seconds`.

    A fast card counts for more than a slow one. The cheat's successor takes over its card, so it adds no capacity.
    """
    delivered = sum(busy / slowdowns[name] for name, busy in busy_seconds.items())
    return delivered / sum(seconds / slowdown for slowdown in SLOWDOWNS)
