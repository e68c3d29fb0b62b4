"""Who may use a job's blobs and feed, and who may sign which message.

Each check first uses what is cached. Before it refuses, it reads the chain again, because a claim, a case or a hot key
may be only a moment old.
"""

from __future__ import annotations

from fastapi import HTTPException

from sentinel_market.coordinator.chain_cache import FRESH, ChainCache
from sentinel_market.coordinator.limits import Party, Role
from sentinel_market.protocol.market import GenerationId, Job
from sentinel_market.protocol.messages import (
    FindingMessage,
    Message,
    RulingMessage,
    Signed,
    StepMessage,
    VoteMessage,
)
from sentinel_market.transport.api import Caller


async def require_party(chain: ChainCache, job: Job, caller: Caller) -> tuple[Job, Party]:
    """Return the newest view of a job, and the caller as a party of it. Raises HTTPException."""
    if party := await _party_of(chain, job, caller, max_age=None):
        return job, party
    job = await chain.job(job.id, FRESH) or job
    if party := await _party_of(chain, job, caller, max_age=FRESH):
        return job, party
    raise HTTPException(
        403,
        f"the key {caller.key} is not that of the submitter, a verifier or a present worker of job {job.number}, "
        "nor that of an arbitrator during a case",
    )


async def _party_of(chain: ChainCache, job: Job, caller: Caller, *, max_age: float | None) -> Party | None:
    """Return the caller's role. If it has several, the one with the larger allowance counts."""
    account = caller.account
    is_verifier = account in job.terms.verifiers
    if (is_verifier or account == job.submitter) and await _acts_for(chain, caller, max_age):
        return Party(Role.VERIFIER if is_verifier else Role.SUBMITTER, account)
    if count_slots(job, caller.key):
        return Party(Role.WORKER, caller.key)
    is_arbitrator = account in chain.arbitrators and await _acts_for(chain, caller, max_age)
    if is_arbitrator and await chain.open_cases(job.id, max_age):
        return Party(Role.ARBITRATOR, account)
    return None


async def _acts_for(chain: ChainCache, caller: Caller, max_age: float | None) -> bool:
    return caller.key == caller.account or caller.key == await chain.hot_key(caller.account, max_age)


def count_slots(job: Job, key: str) -> int:
    """Return how many slots of a job a key holds now."""
    return sum(not slot.vacant and slot.newest is not None and slot.newest.key == key for slot in job.slots)


async def require_author(chain: ChainCache, job: Job, signed: Signed[Message], *, sender: Party) -> Party:
    """Return the party that signed a message, if it may say this in this job. Raises HTTPException.

    The sender may be another party, because after a loss of storage each uploads what it holds. For the same reason
    the author may be a worker that has left.
    """
    message = signed.message
    if not _fits_job(message, job):
        raise HTTPException(422, f"this {message.kind} message does not fit job {job.number}")
    if author := await _author_of(chain, job, signed, sender=sender, max_age=None):
        return author
    job = await chain.job(job.id, FRESH) or job
    if author := await _author_of(chain, job, signed, sender=sender, max_age=FRESH):
        return author
    raise HTTPException(403, f"the key {signed.signer} may not sign this {message.kind} message of job {job.number}")


def _fits_job(message: Message, job: Job) -> bool:
    if message.job != job.id:
        return False
    if isinstance(message, StepMessage | FindingMessage):
        return message.replica < job.terms.replicas and message.cursor <= job.terms.steps
    return not isinstance(message, VoteMessage) or message.record.job == job.id


async def _author_of(
    chain: ChainCache, job: Job, signed: Signed[Message], *, sender: Party, max_age: float | None
) -> Party | None:
    message = signed.message
    if isinstance(message, StepMessage):
        is_author = await _key_of(chain, job, message.worker) == signed.signer
        return Party(Role.WORKER, signed.signer) if is_author else None
    role = Role.ARBITRATOR if isinstance(message, RulingMessage) else Role.VERIFIER
    accounts = chain.arbitrators if role is Role.ARBITRATOR else job.terms.verifiers
    # An account can name anybody's key as its hot key. So the sender is tried first.
    for account in sorted(accounts, key=lambda account: account != sender.address):
        if await _acts_for(chain, Caller(signed.signer, account), max_age):
            return Party(role, account)
    return None


async def _key_of(chain: ChainCache, job: Job, worker: GenerationId) -> str | None:
    if not job.has_generation(worker):
        return None
    newest = job.slots[worker.slot].newest
    return newest.key if newest is not None and newest.id == worker else (await chain.generation(job.id, worker)).key
