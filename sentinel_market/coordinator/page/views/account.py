"""The JSON for an account on the public web page: its machine, money, stake, jobs, pools and cases.

`page/reader.py` builds it. A `job` field holds the job's number.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from sentinel_market.coordinator.history.queries import JobCase
from sentinel_market.coordinator.page.views.job import JobSummary, PayView
from sentinel_market.coordinator.page.views.market import ListingView
from sentinel_market.coordinator.page.views.rounds import EventView
from sentinel_market.protocol.history import AccountJob, Drop
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.pool import Pledge, Pool, PoolState
from sentinel_market.protocol.settlement import NEVER, Position
from sentinel_market.utils.amounts import show_amount


@dataclass(frozen=True, kw_only=True)
class MachineView:
    """An account's last listing in one role. `offline_since` is in Unix seconds, or None while it is online."""

    listing: ListingView
    offline_since: int | None


@dataclass(frozen=True, kw_only=True)
class ReservationView:
    """The stake that a job reserves, and the deposit of each claim. `until` is None while pay is held."""

    job: int
    amount: str
    deposit: str
    until: int | None


@dataclass(frozen=True, kw_only=True)
class AccountJobView:
    """An account's part in a job. `steps` have been released to it as a worker.

    Attributes:
        lost: Its pay by the state "frozen", "burnt" or "returned". A state without pay is left out.
    """

    number: int
    roles: list[str]
    steps: int
    earned: str
    held: str | None
    lost: dict[str, str]


@dataclass(frozen=True, kw_only=True)
class AccountPoolView:
    """A pool that an account has organized or backed. `pledge` and `refunded` are its own, or None without a pledge.

    Attributes:
        job: The run's newest job, as in `RunSummary`.
        due: The refund that it can take now that the pool has ended or expired, or None.
        taken_back: The pledges that it has taken back during the funding, or None. They are not in `pledge`.
    """

    number: int
    state: PoolState
    job: JobSummary | None
    is_organizer: bool
    pledged: str
    pledge: str | None
    refunded: str | None
    due: str | None
    taken_back: str | None


@dataclass(frozen=True, kw_only=True)
class AccountPoolsView:
    """An account's pools among one page of all pools, the newest first. Pages count from 1."""

    pools: list[AccountPoolView]
    page: int
    num_pages: int


@dataclass(frozen=True, kw_only=True)
class ReportView:
    """A case that an account has reported or judged, or in which it is accused."""

    id: str
    job: int
    reporter: str
    worker: str
    judges: list[str]
    status: str


@dataclass(frozen=True, kw_only=True)
class AccountView:
    """The page of an account.

    Attributes:
        is_verifier: Whether the account is an admitted verifier.
        is_owner: Whether it admits and removes the verifiers.
        pool: The number of the pool whose contract has this address, or None.
        time: The time of the block that was read.
        pay: Its held, released, frozen, burnt and returned pay as a worker. Only released pay counts as `earned`.
        late_pay: Why held pay in one of `jobs` is late, by the job's number.
        balance: The amount that it can withdraw from the vault now, with the stake that has finished unbonding.
        refunded: The refunds of all jobs that it has submitted.
        withdrawn: The sum of its withdrawals, with unbonded stake. It begins with "At least" if old logs are missing.
        recipient: The address to which the vault sends its withdrawals.
        wallet: Its own tokens, outside the contracts.
        stake: All its bonded stake, which includes `reserved_stake`.
        unbonding_ends_at: When `unbonding` can be withdrawn, or None if nothing is unbonding.
        burnt_deposits: The sum of the deposits that it has lost in drops.
        slashed: The stake that it has lost in slashes.
        drops: Its newest drops.
        events: The newest transactions that concern it in `jobs`, each with the number of its job.
        daily_earnings: Pairs of a day, counted from 1970 in UTC, and an approximate amount in `symbol`, for a plot.
        jobs: Its newest jobs.
        submitted: The jobs among `jobs` that it has submitted.
        names: The display names from the machines' listings, by account.
    """

    address: str
    is_banned: bool
    is_verifier: bool
    is_owner: bool
    pool: int | None
    time: int
    earned: str
    pay: dict[str, PayView]
    late_pay: dict[int, str]
    balance: str
    refunded: str
    withdrawn: str
    recipient: str
    wallet: str
    stake: str
    reserved_stake: str
    unbonding: str
    unbonding_ends_at: int | None
    burnt_deposits: str
    slashed: str
    drops: Sequence[Drop]
    events: list[tuple[int, EventView]]
    reservations: list[ReservationView]
    jobs: list[AccountJobView]
    submitted: list[JobSummary]
    reports: list[ReportView]
    machines: list[MachineView]
    symbol: str
    daily_earnings: list[tuple[int, float]]
    names: dict[str, str]


def build_reservation_view(job: Job, position: Position) -> ReservationView:
    """Return the view of an account's stake in a job."""
    return ReservationView(
        job=job.number,
        until=None if position.reserved_until == NEVER else position.reserved_until,
        amount=show_amount(position.reserved),
        deposit=show_amount(job.terms.deposit),
    )


def build_job_row(row: AccountJob) -> AccountJobView:
    """Return the view of an account's part in a job."""
    unreleased = {state: show_amount(amount) for state, amount in row.unreleased.items() if amount}
    return AccountJobView(
        number=row.job.number,
        roles=list(row.roles),
        steps=row.steps,
        earned=show_amount(row.earned),
        held=unreleased.pop("held", None),
        lost=unreleased,
    )


def build_pool_row(
    pool: Pool, pledge: Pledge, account: str, *, job: JobSummary | None, paid_out: int, due: int
) -> AccountPoolView:
    """Return the view of an account's part in a pool. `paid_out` is all that the pool has paid to the account."""
    taken_back = paid_out - pledge.refunded  # It is negative while the index lacks a refund.
    return AccountPoolView(
        number=pool.number,
        state=pool.state,
        job=job,
        is_organizer=pool.organizer == account,
        pledged=show_amount(pool.pledged),
        pledge=show_amount(pledge.amount) if pledge.amount else None,
        refunded=show_amount(pledge.refunded) if pledge.amount else None,
        due=show_amount(due) if due > 0 else None,
        taken_back=show_amount(taken_back) if taken_back > 0 else None,
    )


def build_report_view(row: JobCase) -> ReportView:
    """Return the row of a case."""
    case = row.case
    return ReportView(
        id=case.id,
        job=row.job.number,
        reporter=case.report.reporter,
        worker=row.worker,
        judges=case.judges,
        status=case.outcome,
    )
