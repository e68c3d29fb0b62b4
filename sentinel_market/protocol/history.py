"""The records of the coordinator's event index, for display only. No payment or verdict may rely on the index.

Amounts are in base units, times are Unix seconds of the chain's clock, and addresses are checksummed.
"""

from dataclasses import dataclass
from typing import Annotated, Final, Literal

from pydantic import ConfigDict, Field

from sentinel_market.protocol.market import Address, Job, LeaseId, Uint32, Work
from sentinel_market.protocol.messages import PrintableText
from sentinel_market.protocol.settlement import StepTotals
from sentinel_market.utils.blobs import JsonModel

MAX_DROPS: Final = 10
"""The number of an account's newest drops that its view lists."""
JobEventKind = Literal[
    "posted",
    "accepted",
    "round",
    "claimed",
    "left",
    "dropped",
    "slashed",
    "closed",
    "refunded",
    "pay_passed",
    "pay_failed",
    "pay_spoiled",
    "pay_damaged",
    "pay_returned",
    "pay_granted",
]
PaidRole = Literal["worker", "verifier", "coordinator", "reporter", "countersigner"]
PayoutKind = Literal["withdrawn", "pledge_refunded"]
"""The kinds of event for money that leaves the vault or a pool."""
UnreleasedPay = Literal["held", "frozen", "burnt", "returned"]
"""The kinds of event for a worker's pay that enters such a state, or leaves it with a negative amount and steps."""


@dataclass(frozen=True, kw_only=True)
class Event:
    """A contract event of a job. The kind of a payment is the role of its recipient.

    Attributes:
        id: A sequence number in chain order, from 1.
        job: The job's id, or for a `PayoutKind`, the address of the paying contract.
        amount: The budget of a posted job, the workers' pay in a round record or a settlement, or the sum
            burnt, slashed, refunded or paid.
        steps: The steps that a worker's pay is for. For a round, the job's recorded steps so far.
        case: The id of the case, for a slash and its rewards.
    """

    id: int
    block: int
    transaction: str
    time: int
    job: str
    kind: JobEventKind | PaidRole | UnreleasedPay | PayoutKind
    account: str | None = None
    slot: int | None = None
    lease: int | None = None
    amount: int = 0
    steps: int = 0
    case: str | None = None


@dataclass(frozen=True, kw_only=True)
class Round:
    """The summary of a round record. `number` is 0 for the acceptance."""

    number: int
    time: int
    steps: int
    digest: str
    parent: str
    cursors: tuple[int, ...]
    roster: tuple[LeaseId, ...] = ()
    faulty: tuple[LeaseId, ...] = ()
    work: tuple[Work, ...] = ()


@dataclass(frozen=True, kw_only=True)
class IndexHead:
    """The last indexed block."""

    block: int
    block_hash: str
    time: int


@dataclass(frozen=True, kw_only=True)
class AccountHistory:
    """An account's totals in one job, or over all jobs.

    Attributes:
        pay: The amount and the steps of its pay as a worker, for each field of `StepTotals`.
        earned: Its released pay, rewards and fees, without refunds.
        slashed: The stake that it has lost in slashes.
    """

    pay: dict[str, tuple[int, int]]
    earned: int = 0
    burnt_deposits: int = 0
    slashed: int = 0

    @property
    def steps(self) -> StepTotals:
        """Its steps as a worker, by the state of their pay."""
        return StepTotals(**{state: steps for state, (_, steps) in self.pay.items()})


@dataclass(frozen=True, kw_only=True)
class AccountJob:
    """An account's part in a job. `steps` have been released to it as a worker.

    Attributes:
        unreleased: Its held, frozen, burnt and returned pay, by state. A state that it never had is missing.
    """

    job: Job
    roles: tuple[str, ...]
    steps: int
    earned: int
    unreleased: dict[str, int]


@dataclass(frozen=True, kw_only=True)
class Leader:
    """A leaderboard entry: the released pay of one worker account."""

    account: str
    earned: int
    steps: int


class Drop(JsonModel):
    """A worker's drop from a job. `job` is the job's number.

    Attributes:
        reason: The verifier's sentence, or "" if the round's message is not stored.
        amount: The burnt deposit, which may be 0. `burnt` is the same as text with the currency's symbol.
    """

    job: Uint32
    time: Uint32
    reason: PrintableText
    amount: Annotated[int, Field(ge=0, lt=2**256)]
    burnt: str


class Pace(JsonModel):
    """The part of a job's view that the submitter's terminal shows too."""

    model_config = ConfigDict(extra="ignore")
    seconds_left: Uint32 | None = None
    tokens_per_second: float | None = None


class AccountDrops(JsonModel):
    """The part of an account's view that has its newest drops."""

    model_config = ConfigDict(extra="ignore")
    drops: Annotated[tuple[Drop, ...], Field(max_length=MAX_DROPS, fail_fast=True)]


class AccountLatePay(JsonModel):
    """The part of an account's view that says why its held pay is late, by the job's number."""

    model_config = ConfigDict(extra="ignore")
    late_pay: dict[int, PrintableText]


class AuditTotals(JsonModel):
    """A verifier's audits in the jobs that run, or have ended within a week. See `verification.ledger.AuditTally`."""

    owed: int
    proven: int
    overdue: int


class MarketAudits(JsonModel):
    """The part of the market's view that has the audits of each admitted verifier."""

    model_config = ConfigDict(extra="ignore")
    audits: dict[Address, AuditTotals]
