"""The JSON for an *open run*, which is a pool with its job. `page/runs.py` builds it.

Amounts are text with the currency's symbol, and times are seconds of the chain's clock.
"""

from __future__ import annotations

from dataclasses import dataclass

from sentinel_market.coordinator.page.views.job import JobDetailView, JobSummary
from sentinel_market.coordinator.page.views.market import LeaderView
from sentinel_market.protocol.pool import PoolState, Proposal


@dataclass(frozen=True, kw_only=True)
class PlanView:
    """What a pool was opened with. The organizer has written all of its text, and nobody has checked it.

    Attributes:
        min_replicas: The fewest replicas with which the job trains.
        settings: The recipe, as pairs of a title and a value.
    """

    proposal: Proposal
    model: str
    steps: int
    step_tokens: int
    stages: int
    replicas: int
    min_replicas: int
    settings: list[tuple[str, str]]


@dataclass(frozen=True, kw_only=True)
class RunSummary:
    """An open run on the front page.

    Attributes:
        number: The number of its pool.
        problem: Why nobody should pledge to the pool, or "".
        plan: None if the pool's job file or proposal is invalid.
        percent: The pledged share of the target, rounded down.
        closes_at: Pledges are taken before this time.
        job: The newest job that was posted.
        loss: The newest validation loss, in nats.
        num_workers: The number of slots that are held.
    """

    number: int
    state: PoolState
    problem: str
    plan: PlanView | None
    pledged: str
    target: str
    percent: int
    num_backers: int
    closes_at: int
    job: JobSummary | None
    loss: float | None
    num_workers: int


@dataclass(frozen=True, kw_only=True)
class PriceView:
    """A part of the budget over all steps, beside what the network's prices come to for the computation alone."""

    name: str
    offered: str
    usual: str
    is_high: bool
    is_refundable: bool


@dataclass(frozen=True, kw_only=True)
class RunDetailView:
    """The page of an open run.

    Attributes:
        terms: Pairs of a title and a value.
        threshold: The number of verifiers that must sign a round record.
        prices: It is empty if no verifier is online, or if the pool has a `problem`.
        fee_bps: The coordinator's fee, in basis points of the pay.
        limits: What a backer must know before a pledge.
        workers: Those that have earned most in the job, without those that are banned.
        checkpoint: The digest of the last recorded checkpoint, which is public on the chain.
        names: The display names from the machines' listings, by account.
    """

    summary: RunSummary
    organizer: str
    min_pledge: str
    terms: list[tuple[str, str]]
    verifiers: tuple[str, ...]
    threshold: int
    prices: list[PriceView]
    fee_bps: int
    limits: tuple[str, ...]
    job: JobDetailView | None
    workers: list[LeaderView]
    checkpoint: str | None
    names: dict[str, str]
