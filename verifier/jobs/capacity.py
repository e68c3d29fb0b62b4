"""A verifier's job scheduler, as pure functions."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from sentinel_market.protocol.market import Job
from sentinel_market.protocol.waits import is_staffed


@dataclass(frozen=True, kw_only=True)
class Resources:
    """The memory that a running job needs, or that a machine has."""

    host_bytes: int = 0
    gpu_bytes: int = 0

    def holds(self, demands: Sequence[Resources]) -> bool:
        """Return whether all these demands fit at the same time."""
        return (
            sum(demand.host_bytes for demand in demands) <= self.host_bytes
            and sum(demand.gpu_bytes for demand in demands) <= self.gpu_bytes
        )


@dataclass(frozen=True, kw_only=True)
class Candidate:
    """A job that needs this verifier's model.

    Attributes:
        position: The job's place in the queue, from `queue_position`.
        is_training: Whether this verifier runs the job now. Such a job is never preempted.
    """

    job_id: str
    demand: Resources
    position: tuple[float, int]
    is_training: bool


def queue_position(job: Job) -> tuple[float, int]:
    """Return a job's sort key. Jobs are served in the order in which their replicas became complete."""
    if not is_staffed(job):
        return math.inf, job.number
    first_claims: dict[int, int] = {}
    for holder in sorted(job.holders.values(), key=lambda holder: holder.claimed_at):
        first_claims.setdefault(holder.id.slot % job.terms.stages, holder.claimed_at)
    return max(first_claims.values()), job.number


def choose_jobs(candidates: Sequence[Candidate], capacity: Resources) -> list[str]:
    """Return the ids of the jobs to serve. A job that does not fit blocks the queue, or large jobs would starve."""
    chosen = [candidate for candidate in candidates if candidate.is_training]
    for candidate in sorted(candidates, key=lambda candidate: candidate.position):
        if candidate.is_training:
            continue
        if not capacity.holds([other.demand for other in (*chosen, candidate)]):
            break
        chosen.append(candidate)
    return [candidate.job_id for candidate in chosen]
