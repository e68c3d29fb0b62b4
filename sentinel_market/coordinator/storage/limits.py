"""Compute the storage quota of each party of a job. `database/usage.py` enforces them.

Quotas follow the job's plan (`protocol.costs.storage`), which its storage fee pays for, up to the operator's caps.
Every party has its own quota, so none can use up the space of another. Until its acceptance a job has paid nothing, so
its submitter may store only a little.
"""

import enum
from dataclasses import dataclass
from typing import Final

from sentinel_market.coordinator.settings import CoordinatorSettings
from sentinel_market.network.transport.api import MAX_STATUS_BYTES
from sentinel_market.protocol.costs.storage import (
    MESSAGE_BYTES,
    PLANNED_DROPS,
    PROOF_BYTES,
    StoragePlan,
    Usage,
    count_worker_shares,
    evidence_bytes,
    max_round_message_bytes,
    plan_storage,
)
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Terms
from sentinel_market.protocol.messages import MAX_MESSAGE_BYTES

_RULING_BYTES: Final = 3072
_REPORT_BYTES: Final = 8192
_SPARE_CASE_MESSAGES: Final = 1024
"""The separate quota has room for this many reports besides, or for a last round's message of any size."""
_MESSAGES_PER_CASE: Final = 4
"""A verifier's reports or rulings about one lease, with room for a restart and a new key."""
_TURNED_AWAY_BYTES: Final = 34
"""The size of one lease in `Status.turned_away`."""
_MESSAGES_WITHOUT_JOB_FILE: Final = 100_000


class Role(enum.StrEnum):
    """The role by which a party has access to a job.

    - A judge is an admitted verifier that the job does not name. It has access once the job has a report.
    - A reader is a former worker, who may only read the feed. Once the job has a report, the network's owner is a
      reader too, and may also read the evidence.
    - A backer of the job's pool reads what the submitter reads, and stores nothing.

    A job's own verifier has three quotas, so that neither cheats nor short rounds can crowd out what else it sends.
    Its reports and its last round's message count as a judge's, and its evidence as a reporter's.
    """

    SUBMITTER = "submitter"
    VERIFIER = "verifier"
    WORKER = "worker"
    JUDGE = "judge"
    REPORTER = "reporter"
    READER = "reader"
    BACKER = "backer"


@dataclass(frozen=True)
class Party:
    """A participant of a job. `address` is the key of a worker or a reader, and the account of any other role."""

    role: Role
    address: str


@dataclass(frozen=True, kw_only=True)
class UnacceptedLimits:
    """The shared quotas of unaccepted jobs, in bytes: per submitter, and in total.

    Attributes:
        has_plan: Whether the party's limit follows from a job file. Otherwise it holds only until that file arrives.
    """

    submitter_bytes: int
    total_bytes: int
    has_plan: bool


@dataclass(frozen=True, kw_only=True)
class StorageLimits:
    """The quotas that apply to one upload.

    Attributes:
        party: The limit for this party in this job.
        role: The limit for all parties of its role in this job.
        submitter_bytes: Once all its jobs together store this much, the submitter can upload no more.
        unaccepted: Further limits for the submitter of a job that is not accepted yet.
    """

    party: Usage
    role: Usage
    submitter_bytes: int
    unaccepted: UnacceptedLimits | None = None


class StorageLimitError(Exception):
    """A storage quota is exceeded. The message gives the quota and the usage."""


class RoleLimitError(StorageLimitError):
    """The shared quota of all parties of one role is exceeded."""


def compute_storage_limits(
    role: Role,
    terms: Terms,
    spec: JobSpec | None,
    *,
    settings: CoordinatorSettings,
    is_accepted: bool,
    num_slots: int = 1,
    num_takeovers: int = 0,
) -> StorageLimits:
    """Return the limits of a party. The workers share half of the operator's cap for a job.

    The submitter and the verifier have a quarter each. Evidence, reports and rulings come on top of that cap, because
    no plan can foresee the number of cheats.

    Args:
        spec: The job file. Without it, each party may store as much as a job before its acceptance.
        num_slots: The number of slots that a worker holds with one key. Each has its own share.
        num_takeovers: The job's claims so far, without the first one of each slot.
    """
    plan = _plan_without_job_file(settings) if spec is None else plan_storage(spec)
    half = Usage(settings.max_job_bytes // 2, settings.max_job_messages // 2)
    role_limit = half
    unaccepted = None
    max_cases = terms.stages * terms.replicas + num_takeovers  # Each lease may be reported.
    if role is Role.WORKER:
        num_shares = count_worker_shares(terms.stages * terms.replicas)
        share = _cap(plan.worker, half, num_shares)
        limit = share * num_slots
        # Messages cannot be deleted to make room, so only the operator's cap limits the messages of all workers.
        role_limit = Usage(share.size * num_shares, half.messages)
    elif role is Role.VERIFIER:
        limit = _cap(plan.verifier + plan.takeover * num_takeovers, half, 2)
    elif role is Role.SUBMITTER:
        limit = _cap(plan.submitter, half, 2)
        if not is_accepted:
            limit = Usage(min(limit.size, settings.max_unaccepted_job_bytes), limit.messages)
            unaccepted = UnacceptedLimits(
                submitter_bytes=settings.max_unaccepted_account_bytes,
                total_bytes=settings.max_unaccepted_bytes,
                has_plan=spec is not None,
            )
    elif role is Role.REPORTER:
        planned = plan.verifier if spec is None else Usage(evidence_bytes(spec)) * (max_cases + PLANNED_DROPS)
        limit = _cap(planned, half, 2)
    else:
        limit = Usage(_REPORT_BYTES, messages=1) * (_SPARE_CASE_MESSAGES + _MESSAGES_PER_CASE * max_cases)
    return StorageLimits(
        party=limit, role=role_limit, submitter_bytes=settings.max_account_bytes, unaccepted=unaccepted
    )


def max_message_bytes(kind: str, terms: Terms) -> int:
    """Return the size limit of a message's text, in bytes. A round's message is the largest kind."""
    if kind == "round":
        return min(MAX_MESSAGE_BYTES, max_round_message_bytes(terms.stages * terms.replicas))
    sizes = {"audit": PROOF_BYTES, "report": _REPORT_BYTES, "ruling": _RULING_BYTES}
    return sizes.get(kind, MESSAGE_BYTES)


def max_status_bytes(account: str, terms: Terms) -> int:
    """Return the size limit of an account's status, in bytes. The verifier may turn away the lease of each slot."""
    if account != terms.verifier:
        return MAX_STATUS_BYTES
    return MAX_STATUS_BYTES + _TURNED_AWAY_BYTES * terms.stages * terms.replicas


def _cap(planned: Usage, cap: Usage, num_shares: int) -> Usage:
    return Usage(min(planned.size, cap.size // num_shares), min(planned.messages, cap.messages // num_shares))


def _plan_without_job_file(settings: CoordinatorSettings) -> StoragePlan:
    """Return a plan that lets the parties upload the first blobs, which come before the job file."""
    each = Usage(settings.max_unaccepted_job_bytes, _MESSAGES_WITHOUT_JOB_FILE)
    return StoragePlan(submitter=each, worker=each, workers=each, verifier=each, takeover=Usage(0, 0))
