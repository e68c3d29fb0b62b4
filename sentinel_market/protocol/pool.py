"""A *pool* as contracts/Pools.sol stores it. Its *backers* pay for the job of its *organizer*.

Pools and jobs have separate numbers, because a job gets its number only when it is posted. Amounts are in base units,
and times are block timestamps in seconds.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final, Literal

from pydantic import Field

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, Terms
from sentinel_market.utils.blobs import JsonModel

POSTING_SECONDS: Final = 86_400
"""The job of a full pool can be posted until this long after the closing time."""
STALL_SECONDS: Final = 3 * 86_400
"""Anybody can close a pool's job that has completed less than 0.1% of its steps in this time."""
MAX_BACKERS: Final = 10_000
MAX_SOURCES: Final = 16
MAX_SOURCE_LENGTH: Final = 80
MAX_TITLE_LENGTH: Final = 100
MAX_ABOUT_LENGTH: Final = 4000
BACKER_LIMITS: Final = (
    "You trust the organizer for the data, which backers see only after the posting. Data that is nearly free to "
    "compute passes every audit, and would pay the pledges to the organizer's own workers.",
    "Whoever stakes an amount equal to the budget can block the run. You then get back what is unspent.",
    "You get credit and open weights, and no ownership or revenue.",
)
"""What a backer is told before a pledge."""

PoolState = Literal["funding", "full", "running", "ended", "expired"]


class Proposal(JsonModel):
    """The organizer's description of a run. It is hostile input: nobody has checked it, and it may hold any character.

    Attributes:
        about: The purpose of the run, as plain text.
        sources: The names of the data's sources, with their weights.
    """

    title: Annotated[str, Field(min_length=1, max_length=MAX_TITLE_LENGTH)]
    about: Annotated[str, Field(max_length=MAX_ABOUT_LENGTH)] = ""
    sources: Annotated[
        tuple[Annotated[str, Field(max_length=MAX_SOURCE_LENGTH)], ...], Field(max_length=MAX_SOURCES)
    ] = ()


@dataclass(frozen=True, kw_only=True)
class Pledge:
    """A backer's pledges to one pool, in sum.

    Attributes:
        refunded: What it has got back from the full pool so far.
        settled: Whether it has got its final refund. While the job has held or frozen pay, more can follow.
    """

    backer: str
    amount: int
    refunded: int = 0
    settled: bool


@dataclass(frozen=True, kw_only=True)
class Pool:
    """The on-chain state of a pool at one block.

    Attributes:
        account: The contract that holds the pledges. It is the submitter of the job.
        terms: The job's terms. Their deadline counts from the posting.
        closes_at: Pledges are taken before this time.
        opened_block: The block with the job file and the proposal.
        target: The job's budget. A pool that has reached it is full, and stays full.
        noted_at: When the job's steps were last noted, to detect a stall. It is 0 before the first note.
        job: The newest job that was posted, if any.
        time: The time of the block that was read.
    """

    number: int
    account: str
    organizer: str
    terms: Terms
    closes_at: int
    opened_block: int
    target: int
    min_pledge: int
    pledged: int
    num_backers: int
    noted_at: int
    job: Job | None
    time: int

    @property
    def missing(self) -> int:
        """The amount that would fill the pool."""
        return self.target - self.pledged

    @property
    def posting_ends_at(self) -> int:
        """The job can be posted before this time."""
        return self.closes_at + POSTING_SECONDS

    @property
    def state(self) -> PoolState:
        """The stage of the pool's life.

        A pool is `funding`, and then `full` until its job is posted, and again after a rejection. It is `running`
        with its job, and `ended` after it. A pool that was not filled or not posted in time is `expired`.
        """
        if self.missing:
            return "funding" if self.time < self.closes_at else "expired"
        if self.job and not self.job.is_over:
            return "running"
        if self.job and self.job.is_accepted:
            return "ended"
        return "full" if self.time < self.posting_ends_at else "expired"


def find_unfundable(spec: JobSpec) -> str | None:
    """Return why a pool must not pay for a job, or None. The contract cannot read the job file to check that."""
    if spec.training.sampling:
        return "it uses GRPO, whose scores the organizer would sign"
    if spec.model.is_pretrained and not spec.model.is_on_hub:
        return "its base model is a folder, which strangers do not have"
    if spec.tokenizer is None:
        return "it does not give its backers the tokenizer"
    return None
