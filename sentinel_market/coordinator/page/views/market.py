"""The JSON for the front page: the join commands, the listings, and the jobs that need workers.

`page/reader.py` calls `build_market_view`. Amounts are text with the currency's symbol.
"""

import shlex
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from sentinel_market.coordinator.page.views.job import JobSummary
from sentinel_market.coordinator.page.views.needs import describe_hourly_pay
from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.network.chain.deployment import Deployment
from sentinel_market.network.manifest import Network
from sentinel_market.network.transport.release import Release
from sentinel_market.protocol.history import AuditTotals, Leader
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import Listing
from sentinel_market.protocol.market import Job
from sentinel_market.utils.amounts import show_amount

_LISTINGS_PER_ROLE: Final = 25
_MAX_CLASSES: Final = 20


@dataclass(frozen=True, kw_only=True)
class ListingView:
    """The self-reported machine and price of a worker or a verifier. Nobody verifies them.

    Attributes:
        memory_bytes: The free memory of its GPU, or the free main memory if it has no GPU.
        flops: The higher of its speeds in fp32 and in bf16, in FLOPs per second.
        uplink: Its upload bandwidth, in bits per second.
        classes: The compute classes whose jobs it serves, each as its name and the start of its id.
    """

    role: str
    account: str
    device: str
    has_gpu: bool
    memory_bytes: int
    flops: int
    uplink: int
    classes: list[str]
    hourly_price: str
    is_busy: bool
    skip_reason: str


@dataclass(frozen=True, kw_only=True)
class OpenJobView:
    """A job that needs workers.

    Attributes:
        slots: The number of slots: one for each stage of each replica.
        stake: The stake that one slot reserves.
        step_price: The pay for one step of one slot.
        hourly_pay: The result of `describe_hourly_pay`.
    """

    summary: JobSummary
    compute_class: str
    slots: int
    vacant_slots: int
    is_invite_only: bool
    stake: str
    step_price: str
    hourly_pay: str


@dataclass(frozen=True, kw_only=True)
class ClassView:
    """A compute class, with the number of online machines that serve it."""

    name: str
    workers: int
    verifiers: int


@dataclass(frozen=True, kw_only=True)
class LeaderView:
    """A worker with its released pay and the steps of that pay. A step of one pipeline stage counts as one."""

    account: str
    steps: int
    earned: str


@dataclass(frozen=True, kw_only=True)
class JoinView:
    """The shell commands with which a newcomer installs the client, and then takes one of the three roles.

    Attributes:
        line: The join line, quoted for a shell.
        tune: An example, which trains a small model on the visitor's file `train.jsonl`.
    """

    line: str
    install: str
    earn: str
    verify: str
    tune: str


@dataclass(frozen=True, kw_only=True)
class MarketView:
    """The front page. `listings` and `open_jobs` may be shorter than the counts say.

    Attributes:
        slashable_seconds: How long a worker can still be reported after it has left a job.
        fee_bps: The coordinator's fee, in basis points of the pay.
        contracts: The address of each contract, by its name.
        owner: The account that admits and removes verifiers.
        verifiers: The admitted verifiers, online or not.
        audits: The totals of each of them.
        countersignatures: How many other verifiers must sign a report.
        leaderboard: The workers that have earned most, without those that are banned.
        names: The display names from the machines' listings, by account.
    """

    has_faucet: bool
    symbol: str
    min_stake: str
    slashable_seconds: int
    fee_bps: int
    chain_id: int
    contracts: dict[str, str]
    owner: str
    verifiers: Sequence[str]
    audits: dict[str, AuditTotals]
    countersignatures: int
    num_workers: int
    num_free_workers: int
    num_verifiers: int
    num_open_jobs: int
    listings: list[ListingView]
    open_jobs: list[OpenJobView]
    num_jobs: int
    recent_jobs: list[JobSummary]
    classes: list[ClassView]
    leaderboard: list[LeaderView]
    names: dict[str, str]


def build_join_view(network: Network, release: Release, origin: str) -> JoinView:
    """Return the commands for a visitor who has reached the coordinator at the URL `origin`."""
    line = network.join_line(origin)
    if "[" in line:  # A shell reads the brackets of an IPv6 address as a pattern.
        line = shlex.quote(line)
    return JoinView(
        line=line,
        install=release.install_line(origin),
        earn=f"sentinel join {line}",
        verify=f"sentinel join {line} --as verifier",
        tune=f"sentinel tune HuggingFaceTB/SmolLM2-135M-Instruct train.jsonl --network {line}",
    )


def build_market_view(
    network: Network,
    deployment: Deployment,
    listings: Sequence[Listing],
    *,
    owner: str,
    admitted: Sequence[str],
    audits: dict[str, AuditTotals],
    open_jobs: Sequence[tuple[Job, JobSpec | None, JobSummary]],
    record_times: dict[str, int],
    num_open_jobs: int,
    recent_jobs: list[JobSummary],
    leaders: Sequence[Leader],
    names: dict[str, str],
) -> MarketView:
    """Return the view of the market. In each role the cheapest come first.

    Args:
        record_times: The time of each open job's newest record, by the job's id.
    """
    ranked = sorted(listings, key=lambda listing: listing.hourly_price)
    workers = [listing for listing in ranked if listing.role == "worker"]
    verifiers = [listing for listing in ranked if listing.role == "verifier"]
    shown = workers[:_LISTINGS_PER_ROLE] + verifiers[:_LISTINGS_PER_ROLE]
    open_job_views = [
        _build_open_job_view(job, spec, summary, recorded_at=record_times[job.id])
        for job, spec, summary in open_jobs
        if spec is not None and any(slot.vacant for slot in job.slots)
    ]
    return MarketView(
        has_faucet=network.faucet,
        symbol=network.symbol,
        min_stake=show_amount(deployment.min_stake),
        slashable_seconds=deployment.slashable_period,
        fee_bps=deployment.coordinator_fee_bps,
        chain_id=network.chain_id,
        contracts=network.contracts,
        owner=owner,
        verifiers=admitted,
        audits=audits,
        countersignatures=deployment.countersignatures,
        num_workers=len(workers),
        num_free_workers=sum(not worker.is_busy for worker in workers),
        num_verifiers=len(verifiers),
        num_open_jobs=num_open_jobs,
        listings=[build_listing_view(listing) for listing in shown],
        num_jobs=recent_jobs[0].number if recent_jobs else 0,
        recent_jobs=recent_jobs,
        classes=_count_classes(listings),
        leaderboard=build_leaderboard(leaders),
        names=names | {listing.account: listing.name for listing in shown if listing.name},
        open_jobs=open_job_views,
    )


def build_leaderboard(leaders: Sequence[Leader]) -> list[LeaderView]:
    """Return the views of the workers, in the same order."""
    return [
        LeaderView(account=leader.account, steps=leader.steps, earned=show_amount(leader.earned)) for leader in leaders
    ]


def _count_classes(listings: Sequence[Listing]) -> list[ClassView]:
    """Return the classes with the most verifiers, and then with the most workers. A machine counts once in each."""
    num_workers: Counter[ComputeClass] = Counter()
    num_verifiers: Counter[ComputeClass] = Counter()
    for listing in listings:
        counts = num_workers if listing.role == "worker" else num_verifiers
        counts.update(set(listing.machine.classes))
    rows = [
        ClassView(name=str(compute_class), workers=num_workers[compute_class], verifiers=num_verifiers[compute_class])
        for compute_class in num_workers | num_verifiers
    ]
    return sorted(rows, key=lambda row: (-row.verifiers, -row.workers, row.name))[:_MAX_CLASSES]


def build_listing_view(listing: Listing) -> ListingView:
    """Return the view of a listing."""
    machine = listing.machine
    return ListingView(
        role=listing.role,
        account=listing.account,
        device=machine.device,
        has_gpu=machine.has_gpu,
        memory_bytes=machine.gpu_bytes or machine.host_bytes,
        flops=max(machine.fp32_flops, machine.half_flops),
        uplink=machine.uplink,
        classes=[str(compute_class) for compute_class in machine.classes],
        hourly_price=show_amount(listing.hourly_price),
        is_busy=listing.is_busy,
        skip_reason=listing.skip_reason,
    )


def _build_open_job_view(job: Job, spec: JobSpec, summary: JobSummary, *, recorded_at: int) -> OpenJobView:
    return OpenJobView(
        summary=summary,
        compute_class=spec.describe_classes(),
        slots=len(job.slots),
        vacant_slots=sum(slot.vacant for slot in job.slots),
        is_invite_only=bool(job.terms.allowed_workers),
        stake=show_amount(job.terms.stake),
        step_price=show_amount(job.terms.price),
        hourly_pay=describe_hourly_pay(spec, job.terms.price, job=job, recorded_at=recorded_at),
    )
