"""A job's state at the latest confirmed block, which is the only trusted source for payments, slots and the round plan.

A thread of `JobSession` refreshes it with `poll_job`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from itertools import islice
from typing import Final

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.laggards import NUM_RECENT_RECORDS, find_laggards
from sentinel_market.protocol.market import Job, Lease, LeaseId, RoundRecord
from sentinel_market.protocol.rounds import RoundPlan, count_steps_by_lease, plan_round
from sentinel_market.protocol.signing import SigningKeys, collect_signatures
from sentinel_market.utils.errors import MalformedError

_KEY_REFRESH_SECONDS: Final = 60


@dataclass(frozen=True, kw_only=True)
class JobSnapshot:
    """A job, and the plan of its current round.

    Attributes:
        leases: The newest lease of each slot, and any older lease that is still in the plan.
        paid_steps: The steps that records have listed for each lease since this program began to follow the job.
        recent_records: The newest few records, oldest first.
        laggards: The workers that these records ask to leave a swarm. See `protocol.laggards`.
        verifier_keys: For each verifier, in the order of `job.terms.verifiers`, the keys that may sign for it.
            A removed verifier has none.
        keys_time: The block time at which those keys were read.
    """

    job: Job
    plan: RoundPlan
    leases: Mapping[LeaseId, Lease]
    paid_steps: Mapping[LeaseId, int]
    recent_records: Sequence[RoundRecord]
    laggards: AbstractSet[LeaseId]
    verifier_keys: SigningKeys
    keys_time: int

    def is_verifier(self, key: str) -> bool:
        """Return whether a key may sign for one of the job's verifiers."""
        return any(key in keys for keys in self.verifier_keys)

    def count_verifiers(self, signers: AbstractSet[str]) -> int:
        """Return how many verifiers these keys sign for. Each verifier and each key counts at most once."""
        num_accounts = sum(not signers.isdisjoint(keys) for keys in self.verifier_keys)
        return min(num_accounts, sum(map(self.is_verifier, signers)))

    def collect_quorum(self, digest: str, candidates: Sequence[tuple[str, str]]) -> list[bytes] | None:
        """Return the signatures of a digest in the contract's form, or None if too few verifiers have signed it.

        Args:
            candidates: Untrusted pairs of a key's address and a signature in hex.
        """
        signatures = collect_signatures(self.verifier_keys, digest, candidates)
        num_signers = len(set(signatures) - {b""})  # A key counts once, even if several verifiers name it.
        return signatures if num_signers >= self.job.terms.threshold else None


def poll_job(chain: ChainClient, job_id: str, spec: JobSpec, *, previous: JobSnapshot | None) -> JobSnapshot:
    """Read a job at the newest confirmed block, reusing the unchanged parts of the previous snapshot.

    Raises:
        ChainUnavailableError: The chain does not answer.
        TransactionRejectedError: The job is not in that block.
        MalformedError: The newest record does not fit the job.
    """
    block = chain.confirmed_block()
    if previous is not None and previous.job.block == block:
        return previous
    job = chain.market.get_job(job_id, block=block)

    paid_steps = Counter(previous.paid_steps if previous else {})
    recent = list(previous.recent_records if previous else ())
    if previous is None:
        if spec.round_kind.merges_updates:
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

    leases = _read_leases(chain, job, plan, known=previous.leases if previous else {})
    if previous is not None and job.time - previous.keys_time < _KEY_REFRESH_SECONDS:
        verifier_keys = previous.verifier_keys
        keys_time = previous.keys_time
    else:
        verifier_keys = read_signing_keys(chain, job.terms.verifiers)
        keys_time = job.time
    admitted = chain.registry.list_verifiers(block=block)
    admitted_keys = []
    for account, keys in zip(job.terms.verifiers, verifier_keys, strict=True):
        admitted_keys.append(keys if account in admitted else set())
    return JobSnapshot(
        job=job,
        plan=plan,
        leases=leases,
        paid_steps=paid_steps,
        recent_records=recent,
        laggards=find_laggards(spec, recent),
        verifier_keys=tuple(admitted_keys),
        keys_time=keys_time,
    )


def _read_leases(
    chain: ChainClient, job: Job, plan: RoundPlan, *, known: Mapping[LeaseId, Lease]
) -> dict[LeaseId, Lease]:
    """Return the newest lease of each slot, and the older ones that are still members of the plan."""
    leases = {slot.newest.id: slot.newest for slot in job.slots if slot.newest is not None}
    for replica in plan.replicas:
        for member in replica.members:
            if member in leases:
                continue
            if not job.has_lease(member):
                raise MalformedError(f"the roster of the newest record names {member}, which nobody has claimed")
            lease = known.get(member)
            # A copy from an earlier poll is reused only if it already shows that the lease has ended.
            if lease is None or lease.ends_at > job.time:
                lease = chain.market.get_lease(job.id, member, block=job.block)
            leases[member] = lease
    return leases


def read_signing_keys(chain: ChainClient, accounts: Sequence[str]) -> SigningKeys:
    """Return the addresses that may sign for each account.

    These are the account's own address and its hot key. Several accounts may share a hot key.
    """
    return tuple({account, chain.vault.get_account(account).hot_key or account} for account in accounts)
