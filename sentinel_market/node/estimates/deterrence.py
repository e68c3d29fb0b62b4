"""The rule that makes skipping work a loss in a swarm. The quote and the verifiers' acceptance both apply it.

A swarm's round has no last audit, so only the slash deters. All functions are pure.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from sentinel_market.node.estimates.machines import memory_plans, workload_on
from sentinel_market.node.estimates.workload import JobWorkload, downlink
from sentinel_market.protocol.costs.fees import divide_up
from sentinel_market.protocol.costs.storage import evidence_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.limits import REPLAY_SHARE
from sentinel_market.protocol.listing import Listing, Machine
from sentinel_market.protocol.rounds import audit_rate
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import Obstacle
from sentinel_market.utils.text import format_duration

USUAL_AUDITS: Final = 4
"""The random audits per slot that deter skipping at the default stake (a slot's whole pay at the highest price)."""
_MARGIN: Final = 2
"""The expected slash of a false update is at least this many times its pay."""


@dataclass(frozen=True, kw_only=True)
class CourtState:
    """A network's means to slash in one job.

    Attributes:
        slashes: Whether it slashes in the job's compute class.
        judges: The admitted verifiers that are online, and serve the job's model.
        countersignatures, slashable_period: See `Deployment`.
    """

    slashes: bool
    judges: tuple[Listing, ...]
    countersignatures: int
    slashable_period: int


def find_weak_deterrence(
    spec: JobSpec, court: CourtState, *, verifiers: Collection[str], stake: int, highest_price: int
) -> Obstacle | None:
    """Return an obstacle if a swarm's worker could profit from skipping updates. Amounts are in base units."""
    if not relies_on_slash(spec):
        return None
    if not court.slashes:
        return Obstacle(
            f"a swarm's random audits need a slash, and this network has none in the class {spec.compute_class}",
            "use --audit all, or another --compute-class",
        )
    limit = REPLAY_SHARE * court.slashable_period
    able = list_able_judges(spec, court)
    num_judges = len(able)
    if able.intersection(verifiers):
        num_judges -= 1  # Any verifier of the job may be the reporter, which cannot countersign.
    if num_judges < court.countersignatures:
        return Obstacle(
            f"a swarm's random audits need a slash, and {num_judges} other verifiers online can replay its evidence "
            f"within {format_duration(limit)}, where the court needs {court.countersignatures}",
            "use --audit all or a shorter update, or ask the network's owner for more verifiers or --slashable-minutes",
        )
    needed = count_deterring_audits(spec, stake, highest_price)
    if spec.verification.num_audits < needed:
        return Obstacle(
            f"{spec.verification.num_audits} random audits of a slot do not deter skipping, with a stake of "
            f"{show_amount(stake)} and {show_amount(highest_price)} for a step",
            f"use --num-audits {needed}, or a higher --stake",
        )
    return None


def list_able_judges(spec: JobSpec, court: CourtState) -> set[str]:
    """Return the accounts of the verifiers that could replay a report of this job in time for a slash."""
    limit = REPLAY_SHARE * court.slashable_period
    return {judge.account for judge in court.judges if _can_judge(spec, judge.machine, limit)}


def relies_on_slash(spec: JobSpec) -> bool:
    """Return whether a round can be paid without any audit, so that only the slash deters."""
    return not spec.rules.has_last_audit and audit_rate(spec) < 1


def count_deterring_audits(spec: JobSpec, stake: int, highest_price: int) -> int:
    """Return a swarm's smallest `num_audits` that deters. It never exceeds the updates of a slot."""
    steps, num_replicas = spec.training.steps, spec.parallelism.replicas
    # An update of H steps is drawn at the rate num_audits * replicas * H / steps, and pays H times the price.
    # A slash takes half of the stake.
    deterring = divide_up(_MARGIN * highest_price * steps, num_replicas * max(1, stake // 2))
    return min(deterring, divide_up(steps, num_replicas * spec.training.local_steps))


def judging_seconds(workload: JobWorkload, spec: JobSpec) -> float:
    """Return how long the workload's verifier downloads a report, and replays its qualifying step and its update."""
    replay_seconds = (1 + spec.training.local_steps) * workload.audit_seconds(spec.training.batch_size)
    return 8 * evidence_bytes(spec) / downlink(workload.verifier) + replay_seconds


def _can_judge(spec: JobSpec, machine: Machine, max_seconds: float) -> bool:
    if spec.compute_class not in machine.classes:
        return False
    plans = memory_plans(spec, machine, "worker")  # A judge holds one stage.
    fits = any(plan.fits(host_bytes=machine.host_bytes, device_bytes=machine.gpu_bytes) for plan in plans)
    return fits and judging_seconds(workload_on(spec, machine), spec) <= max_seconds
