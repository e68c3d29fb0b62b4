"""Checks that a swarm's stake and audits make skipping work a loss. The quote and the verifiers both call this module.

A swarm pays for an update before auditing it, so only the slash deters a cheat. All functions are pure.
docs/reference/jobs.md#the-stake-of-a-swarm has a worked example.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.node.estimates.machines import find_worker_shortage, workload_on
from sentinel_market.node.estimates.workload import JobWorkload, downlink
from sentinel_market.protocol.costs.fees import divide_up
from sentinel_market.protocol.costs.storage import evidence_bytes, judge_disk_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.limits import MAX_LAG, REPLAY_SHARE
from sentinel_market.protocol.listing import Listing, Machine
from sentinel_market.protocol.market import Terms
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import ConfigError, Obstacle
from sentinel_market.utils.text import format_duration

_MARGIN: Final = 2
"""A slash must be at least this many times the pay that a cheat expects for skipped steps."""
_LAG_SHARE: Final = 1 / 4
"""The rounds of the lag may take this share of the slashable period, so that a cheat cannot escape by leaving."""


@dataclass(frozen=True, kw_only=True)
class CourtState:
    """A network's means to slash in one job.

    Attributes:
        slashing: The job's compute classes in which the network slashes.
        judges: The admitted verifiers that are online, and serve the job's model.
        countersignatures, slashable_period: See `Deployment`.
    """

    slashing: tuple[ComputeClass, ...]
    judges: tuple[Listing, ...]
    countersignatures: int
    slashable_period: int


def require_deterrence(spec: JobSpec, court: CourtState, terms: Terms) -> None:
    """Raise ConfigError if skipping work would pay in any class of a job, because a cheat would choose that class.

    This builds the model's skeleton, so a verifier calls it in a child process.
    """
    for in_class in spec.by_class:
        obstacle = find_weak_deterrence(in_class, court, terms)
        if obstacle:
            raise ConfigError("; ".join(obstacle))


def find_weak_deterrence(spec: JobSpec, court: CourtState, terms: Terms) -> Obstacle | None:
    """Return an obstacle if a swarm's worker could profit from skipping updates in a job of one class."""
    if not relies_on_slash(spec):
        return None
    if spec.compute_class not in court.slashing:
        return Obstacle(
            f"a swarm's random audits need a slash, and this network has none in the class {spec.compute_class}",
            "use --audit all, or another --compute-class",
        )
    limit = REPLAY_SHARE * court.slashable_period
    able = list_able_judges(spec, court)
    num_judges = len(able)
    if able.intersection(terms.verifiers):
        num_judges -= 1  # Any verifier of the job may be the reporter, which cannot countersign.
    if num_judges < court.countersignatures:
        return Obstacle(
            f"a swarm's random audits need a slash, and {num_judges} other verifiers online can replay its evidence "
            f"within {format_duration(limit)}, where the court needs {court.countersignatures}",
            "use --audit all or a shorter update, or ask the network's owner for more verifiers or --slashable-minutes",
        )
    if spec.verification.lag > max_lag(spec, court.slashable_period):
        return Obstacle(
            f"a lag of {spec.verification.lag} does not fit a quarter of this network's slashable period",
            "use --audit all, a shorter --round-seconds, or a network with more --slashable-minutes",
        )
    needed = count_deterring_audits(spec, terms.stake, terms.highest_price)
    if needed is None or spec.verification.num_audits < needed:
        return Obstacle(
            f"the random audits do not deter skipping, with a stake of {show_amount(terms.stake)} and "
            f"{show_amount(terms.highest_price)} for a step",
            "remove --num-audits and --stake, or use --audit all",
        )
    return None


def max_lag(spec: JobSpec, slashable_period: int) -> int:
    """Return how many rounds an audit may run behind on a network, or 0 if a single round is too long."""
    return min(MAX_LAG, int(_LAG_SHARE * slashable_period / (spec.rounds.seconds + spec.rounds.record_seconds)))


def list_able_judges(spec: JobSpec, court: CourtState) -> set[str]:
    """Return the accounts of the verifiers that could replay a report of this job in time for a slash."""
    limit = REPLAY_SHARE * court.slashable_period
    return {judge.account for judge in court.judges if _can_judge(spec, judge.machine, limit)}


def relies_on_slash(spec: JobSpec) -> bool:
    """Return whether a round can be paid without any audit, so that only the slash deters."""
    return spec.round_kind.draws_after_record and not spec.audits_every_step


def count_deterring_audits(spec: JobSpec, stake: int, highest_price: int) -> int | None:
    """Return the smallest `num_audits` for which a slash is twice a cheat's pay, or None if no number is enough.

        slash         = stake / 2
        until_drawn   = max(steps / replicas / num_audits, local_steps)
        until_dropped = lag * local_steps
        cheat_pay     = (until_drawn + until_dropped) * stages * highest_price

    A cheat skips `until_drawn` steps on average before one of its updates is drawn, and up to `until_dropped` more
    while that audit is waiting. `stake` and `highest_price` must have the same unit.
    """
    local_steps = spec.training.local_steps
    # A cheat that holds a whole pipeline can copy an honest replica's messages. The cheat is then paid for every
    # stage, but may be slashed for only one.
    # Solve `slash >= 2 * cheat_pay` for `until_drawn`.
    covered_steps = stake // 2 // (_MARGIN * max(1, highest_price) * spec.parallelism.stages)
    steps_until_drawn = covered_steps - spec.verification.lag * local_steps
    if steps_until_drawn < local_steps:  # Even an update that is certain to be drawn is paid first.
        return None
    return divide_up(spec.training.steps, spec.parallelism.replicas * steps_until_drawn)


def judging_seconds(workload: JobWorkload, spec: JobSpec) -> float:
    """Return how long the workload's verifier needs to download a report's evidence and to replay both its steps."""
    replay_seconds = (1 + spec.training.local_steps) * workload.audit_seconds(spec.training.batch_size)
    return 8 * evidence_bytes(spec) / downlink(workload.verifier) + replay_seconds


def _can_judge(spec: JobSpec, machine: Machine, max_seconds: float) -> bool:
    if spec.compute_class not in machine.classes or find_worker_shortage(spec, machine):
        return False
    return (
        judge_disk_bytes(spec) <= machine.disk_bytes
        and judging_seconds(workload_on(spec, machine), spec) <= max_seconds
    )
