"""A worker's choice of a job and a slot, and its switch to another job.

A pipeline trains only when each stage has a worker, so workers gather in the job that is closest to starting. These
functions do no I/O.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from sentinel_market.network.chain.vault import Account
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.protocol.costs.storage import checkpoint_bytes, round_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import Machine
from sentinel_market.protocol.market import Job, Lease
from sentinel_market.protocol.rounds import RoundPlan
from sentinel_market.protocol.settlement import Position
from sentinel_market.protocol.status import SeenStatus
from sentinel_market.protocol.waits import count_missing_workers, find_verifier_status, workers_by_stage
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import format_duration, format_gigabytes

MAX_LOSSES: Final = 3
"""After this many leases in a job have lost money, a worker skips the job for an hour or more.

Each further such lease has the same effect. See `worker.drops`.
"""


@dataclass(frozen=True, kw_only=True)
class Opening:
    """A vacant slot, and the staffing of its replica.

    Attributes:
        number: The job's number.
        missing: The workers that the replica lacks, including this slot's worker.
        waiting: The workers that the replica has.
        is_queued: Whether the job's verifier has no room for the job.
        hourly_pay: The result of `planned_hourly_pay`.
    """

    number: int
    missing: int
    waiting: int
    is_queued: bool = False
    hourly_pay: int = 0

    @property
    def order(self) -> tuple[bool, int, int, int]:
        """The key by which the best opening sorts first.

        The pay is ignored if several workers are missing, so that the oldest of those jobs starts first.
        """
        pay = self.hourly_pay if self.missing == 1 else 0
        return self.is_queued, self.missing, -pay, self.number


@dataclass(frozen=True, kw_only=True)
class Standstill:
    """The state of a lease that cannot train: the replica lacks workers, or the job is queued.

    As in `Opening`, a job with too few workers to train counts as one replica with the slots of `min_replicas`.

    Attributes:
        number: The job's number.
        missing: The workers that the lease's replica lacks. With 0, the job is queued.
        waiting: The workers that the lease's replica has, including this worker.
        seconds: The time since the worker claimed its slot.
        full_verifier: The job's verifier if that verifier has no room or lacks the job's data, and otherwise None.
    """

    number: int
    missing: int
    waiting: int
    seconds: int = 0
    full_verifier: str | None = None


def require_worthwhile(
    job: Job, spec: JobSpec, policy: JobPolicy, *, account: str, max_deposit: int, grace_period: int
) -> None:
    """Check that this worker could take the job, before any download. `worker.trainer` then times a step.

    Args:
        max_deposit: The network's deposit, in base units. The contract also allows a higher one.
        grace_period: The seconds for which the network takes records after a job is closed.

    Raises:
        ConfigError: This worker will never take the job.
    """
    terms, machine = job.terms, policy.machine
    if terms.allowed_workers and account not in terms.allowed_workers:
        raise ConfigError("it is open only to other workers")
    if policy.max_stake is not None and terms.stake > policy.max_stake:
        raise ConfigError(f"it needs a stake of {show_amount(terms.stake)}, which is above --max-stake")
    if terms.deposit > max_deposit:
        raise ConfigError(
            f"it asks for a deposit of {show_amount(terms.deposit)}, and the network's is {show_amount(max_deposit)}"
        )
    if machine is not None:
        _require_fast_link(job, spec, machine, grace_period=grace_period)


def _require_fast_link(job: Job, spec: JobSpec, machine: Machine, *, grace_period: int) -> None:
    """Raise ConfigError unless the job's bytes pass the link in the job's times. A late newcomer loses its deposit."""
    rounds = spec.rounds
    upload_seconds = min(
        2 * rounds.seconds,  # A round lasts up to twice its stated time.
        spec.update_seconds + rounds.timeout_seconds,
        grace_period // 2,  # A closed job waits this long for updates.
    )
    _require_transfer("upload an update", round_bytes(spec), machine.uplink, upload_seconds)

    num_bytes = spec.data.size + checkpoint_bytes(spec, spec.parallelism.stages)
    num_bytes += min(job.rounds, spec.checkpoint_rounds) * round_bytes(spec)
    _require_transfer("catch up", num_bytes, machine.downlink, spec.update_seconds + rounds.timeout_seconds)


def _require_transfer(purpose: str, num_bytes: int, bits_per_second: int, seconds: int) -> None:
    if 8 * num_bytes > bits_per_second * seconds:
        raise ConfigError(
            f"this machine's link is too slow to {purpose}, "
            f"which takes {format_gigabytes(num_bytes)} within {format_duration(seconds)}"
        )


def find_missing_stake(job: Job, position: Position, account: Account) -> int:
    """Return the stake that an account lacks for one more slot in a job, in base units.

    Stake that the job still reserves from an earlier lease serves again, but a burnt deposit must be replaced.
    """
    num_slots = 1 + sum(lease.worker == position.worker for lease in job.holders.values())
    added = max(0, num_slots * job.terms.stake - position.reserved)
    usable = min(account.stake, account.hot_key_limit)
    return max(0, account.reserved_stake + added - usable)


def choose_slot(job: Job, only_slot: int | None) -> int | None:
    """Return a vacant slot in the stage with the fewest workers. Ties are broken at random.

    If `only_slot` is given, no other slot is considered. The result is None if no slot is vacant.
    """
    stages = job.terms.stages
    staffed = workers_by_stage(job)
    slots = [number for number, slot in enumerate(job.slots) if slot.vacant and only_slot in (None, number)]
    random.shuffle(slots)
    return min(slots, key=lambda number: staffed[number % stages], default=None)


def describe_opening(
    job: Job,
    slot: int,
    statuses: Sequence[SeenStatus],
    *,
    hourly_pay: int,
    full_verifier: str | None = None,
    min_replicas: int = 1,
) -> Opening:
    """Return the `Opening` of a vacant slot.

    Args:
        full_verifier: A verifier that is known from another job to have no room.
        min_replicas: See `JobSpec.min_replicas`.
    """
    counts = workers_by_stage(job)
    # This slot's replica lacks a worker in each stage that has no more workers than the slot's own stage.
    missing = sum(count <= counts[slot % len(counts)] for count in counts)
    missing = max(missing, count_missing_workers(job, min_replicas))
    return Opening(
        number=job.number,
        missing=missing,
        waiting=len(counts) * min_replicas - missing,
        is_queued=job.terms.verifier == full_verifier or _is_queued(job, statuses),
        hourly_pay=hourly_pay,
    )


def find_standstill(
    job: Job, plan: RoundPlan, own: Lease, statuses: Sequence[SeenStatus], *, min_replicas: int = 1
) -> Standstill | None:
    """Return the `Standstill` of a lease, or None if the lease trains or is about to."""
    holders = job.holders
    replica = plan.find_replica(own.id)
    if own.id not in holders:
        return None
    counts = workers_by_stage(job)
    stages, num_complete = len(counts), min(counts)
    stage = own.id.slot % stages
    # A worker is spare if its stage has more workers than there are complete replicas, and the worker is not part of a
    # complete replica.
    if counts[stage] == num_complete:
        is_spare = False
    elif replica is not None:
        is_spare = any(member not in holders for member in replica.members)
    elif len(plan.replicas) >= num_complete:
        is_spare = True  # The workers on the roster already fill every complete replica.
    else:  # The workers in the lowest slots fill the complete replicas.
        num_earlier = sum(holder.slot % stages == stage and holder < own.id for holder in holders)
        is_spare = num_earlier >= num_complete
    missing = counts.count(num_complete) if is_spare else 0
    if replica is None:  # A worker on the roster finishes its round, however many others have left.
        missing = max(missing, count_missing_workers(job, min_replicas))
    is_queued = _is_queued(job, statuses)
    if not (missing or is_queued):
        return None
    return Standstill(
        number=job.number,
        missing=missing,
        waiting=stages * min_replicas - missing,
        seconds=job.time - own.claimed_at,
        full_verifier=job.terms.verifier if is_queued else None,
    )


def should_switch(own: Standstill, other: Opening, *, max_wait_seconds: int, has_left_before: bool) -> bool:
    """Return whether a worker that cannot train leaves its slot for another job.

    Jobs are ordered by how many workers they lack, and then by their number. Of two workers that could each complete
    the other's replica, only the one in the later job moves, so they do not swap places.

    Args:
        max_wait_seconds: After this time in its slot, a worker no longer expects the other job's workers to come.
        has_left_before: Whether this worker has left the other job before.
    """
    if other.is_queued:
        return False
    if own.missing == 0:  # This job only waits in a queue, so leave it only for a job that starts at once.
        return other.missing == 1
    if has_left_before and other.missing > 1:
        return False
    if (other.missing, other.number) < (own.missing, own.number):
        return True
    # All workers that wait in this job decide alike, so they move if together they complete the other job's replica.
    is_nobody_coming = other.waiting == 0 or own.seconds >= max_wait_seconds
    return is_nobody_coming and other.missing <= own.waiting


def _is_queued(job: Job, statuses: Sequence[SeenStatus]) -> bool:
    verifier = find_verifier_status(job, statuses)
    return verifier is not None and verifier.status.state in ("queued", "starved")
