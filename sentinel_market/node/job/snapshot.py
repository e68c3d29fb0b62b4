"""A job's state at the latest confirmed block, which is the only trusted source for payments, slots and the round plan.

A thread of `JobSession` refreshes the snapshot with `poll_job`.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from itertools import islice

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.laggards import NUM_RECENT_RECORDS, find_laggards
from sentinel_market.protocol.market import Job, Lease, LeaseId, RoundRecord
from sentinel_market.protocol.rounds import RoundPlan, count_steps_by_lease, plan_round
from sentinel_market.utils.errors import MalformedError


@dataclass(frozen=True, kw_only=True)
class JobSnapshot:
    """A job, and the plan of its current round.

    Attributes:
        read_at: The time of the block that was read. A session may move `job.time` on without a read.
        leases: The newest lease of each slot, and any older lease that is still in the plan. For a worker, the older
            leases are only those of its own replica.
        paid_steps: The steps that records have listed for each lease since this program began to follow the job.
        recent_records: The newest few records, oldest first.
        laggards: The workers that these records ask to leave. See `protocol.laggards`.
    """

    job: Job
    read_at: int
    plan: RoundPlan
    leases: Mapping[LeaseId, Lease]
    paid_steps: Mapping[LeaseId, int]
    recent_records: Sequence[RoundRecord]
    laggards: AbstractSet[LeaseId]


def poll_job(
    chain: ChainClient, job_id: str, spec: JobSpec, *, previous: JobSnapshot | None, worker: LeaseId | None = None
) -> JobSnapshot:
    """Read a job at the newest confirmed block, reusing the unchanged parts of the previous snapshot.

    Args:
        worker: A worker's own lease. Then only the slots of its replica are read again, as in `Market.refresh_job`.

    Raises:
        ChainUnavailableError: The chain does not answer.
        TransactionRejectedError: The job is not in that block.
        MalformedError: The newest record does not fit the job.
    """
    block = chain.confirmed_block()
    if previous is not None and previous.job.block == block:
        return previous
    if previous is None or worker is None:
        job = chain.market.get_job(job_id, block=block)
    else:
        slots = {lease.slot for lease in (worker, *_list_members(previous.plan, worker))}
        job = chain.market.refresh_job(previous.job, slots, since=previous.read_at, block=block)

    paid_steps = Counter(previous.paid_steps if previous else {})
    recent = list(previous.recent_records if previous else ())
    if previous is None:
        recent = list(islice(chain.market.iter_records(job), NUM_RECENT_RECORDS))[::-1]
        plan = plan_round(job_id, spec, chain.market.newest_record(job), job.newest_record)
    elif previous.plan.parent == job.newest_record:  # There is no new record.
        plan = previous.plan
    else:
        records = chain.market.list_records(job, after=previous.plan.parent)
        plan = plan_round(job_id, spec, records[-1] if records else None, job.newest_record)
        if not records or records[0].parent != previous.plan.parent:
            paid_steps.clear()  # A reorganization has undone a record, so `records` begins with the job's first.
            recent.clear()
        recent = (recent + records)[-NUM_RECENT_RECORDS:]
        paid_steps.update(count_steps_by_lease(records))

    if previous is not None and worker is not None and plan is not previous.plan:
        job = _read_newly_paid(chain, job, paid_steps)
    for member in _list_members(plan, None):
        if not job.has_lease(member):
            raise MalformedError(f"the roster of the newest record names {member}, which nobody has claimed")
    leases = _read_leases(chain, job, _list_members(plan, worker), known=previous.leases if previous else {})
    return JobSnapshot(
        job=job,
        read_at=job.time,
        plan=plan,
        leases=leases,
        paid_steps=paid_steps,
        recent_records=recent,
        laggards=find_laggards(spec, recent),
    )


def _list_members(plan: RoundPlan, worker: LeaseId | None) -> Sequence[LeaseId]:
    """Return the leases of a worker's replica, or () without a replica. For None, return those of all replicas."""
    if worker is None:
        return [member for replica in plan.replicas for member in replica.members]
    replica = plan.find_replica(worker)
    return () if replica is None else replica.members


def _read_newly_paid(chain: ChainClient, job: Job, paid_steps: Mapping[LeaseId, int]) -> Job:
    """Read each lease once more after its first recorded step, so that the job shows which leases have earned pay."""
    slots = {lease.id.slot for lease in job.holders.values() if paid_steps.get(lease.id) and not lease.earned}
    return chain.market.refresh_job(job, slots, since=job.time, block=job.block) if slots else job


def _read_leases(
    chain: ChainClient, job: Job, members: Sequence[LeaseId], *, known: Mapping[LeaseId, Lease]
) -> dict[LeaseId, Lease]:
    """Return the newest lease of each slot, and the older ones among `members`."""
    leases = {slot.newest.id: slot.newest for slot in job.slots if slot.newest is not None}
    for member in members:
        if member in leases:
            continue
        lease = known.get(member)
        # A copy from an earlier poll is reused only if it already shows that the lease has ended.
        if lease is None or lease.ends_at > job.time:
            lease = chain.market.get_lease(job.id, member, block=job.block)
        leases[member] = lease
    return leases


def read_signing_keys(chain: ChainClient, account: str) -> set[str]:
    """Return the addresses that may sign for an account: its own address, and its hot key."""
    return {account, chain.vault.get_account(account).hot_key or account}
