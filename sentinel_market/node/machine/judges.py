"""Checks that a cheat could be slashed, which a pool's job demands. The quote and the verifier call this module.

All functions are pure.
"""

from dataclasses import dataclass

from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.node.machine.memory import find_judge_shortage
from sentinel_market.protocol.costs.storage import judge_disk_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.limits import REPLAY_SHARE
from sentinel_market.protocol.listing import Listing, Machine
from sentinel_market.utils.errors import ConfigError, Obstacle
from sentinel_market.utils.text import format_duration


@dataclass(frozen=True, kw_only=True)
class CourtState:
    """A network's means to slash in one job.

    Attributes:
        slashing: The job's compute classes in which the network slashes.
        judges: The admitted verifiers that are online, and serve the job's model. The job's verifier may be one.
        countersignatures, slashable_period: See `Deployment`.
    """

    slashing: tuple[ComputeClass, ...]
    judges: tuple[Listing, ...]
    countersignatures: int
    slashable_period: int


def require_judges(spec: JobSpec, court: CourtState, verifier: str) -> None:
    """Raise ConfigError unless a cheat can be slashed in each class of a job that has this verifier.

    This builds the model's skeleton, so a verifier calls this function in a child process.
    """
    for in_class in spec.by_class:
        obstacle = _find_obstacle(in_class, court, verifier)
        if obstacle:
            raise ConfigError("; ".join(obstacle))


def _find_obstacle(spec: JobSpec, court: CourtState, verifier: str) -> Obstacle | None:
    if spec.compute_class not in court.slashing:
        return Obstacle(
            f"a pool's job needs slashing, and this network has none in the class {spec.compute_class}",
            "use --audit all, or another --compute-class",
        )
    limit = REPLAY_SHARE * court.slashable_period
    num_judges = len(list_able_judges(spec, court, verifier))
    if num_judges < court.countersignatures:
        return Obstacle(
            f"a pool's job needs slashing, and {num_judges} other verifiers online can replay its evidence "
            f"within {format_duration(limit)}, where the court needs {court.countersignatures}",
            "ask the network's owner for more verifiers or --slashable-minutes, "
            "or open a pool with --audit all or a shorter update",
        )
    return None


def list_able_judges(spec: JobSpec, court: CourtState, verifier: str) -> set[str]:
    """Return the accounts of the other verifiers that could replay a report of the job's `verifier` in time.

    The time is the one that the job file states. A judge that takes longer gives up, and the next judge tries.
    """
    if spec.parallelism.stages * spec.rounds.audit_seconds > REPLAY_SHARE * court.slashable_period:
        return set()
    others = [judge for judge in court.judges if judge.account != verifier]
    return {judge.account for judge in others if _can_judge(spec, judge.machine)}


def _can_judge(spec: JobSpec, machine: Machine) -> bool:
    has_class = spec.compute_class in machine.classes
    return has_class and judge_disk_bytes(spec) <= machine.disk_bytes and not find_judge_shortage(spec, machine)
