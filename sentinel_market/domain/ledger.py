"""One ledger, replayed from chain events: the same numbers for CLI, API and chain.

An event is a mapping ``{"name": "Deposited", "args": {"account": "0x...", "amount": 5}}`` with the argument names
of the contracts; anything else in it is ignored, as are events that move no money. ``Ledger.problems()`` lists
every identity that does not hold: an empty list means that each base unit is accounted for.

Per job and account: ``earned = claimed + claimable + pending``. What is claimable stands in an active record. What is
pending waits for a record's window, or for the end of a case. While a case about a false record is open, all pay that
is not drawn counts as pending: the events do not say which records that case holds.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from sentinel_market.domain.cheque import unpack_leaves
from sentinel_market.domain.merkle import address_bytes
from sentinel_market.domain.violations import ViolationKind

Event = Mapping[str, Any]
_OVERTURNED = 4
"""``CaseState.Overturned`` of the court."""


@dataclass(slots=True)
class StakeAccount:
    """An account in the vault; amounts in base units."""

    account: str
    deposited: int = 0
    bonded: int = 0
    locked: int = 0
    """Part of ``bonded`` that answers for a duty."""
    unbonding: int = 0
    withdrawn: int = 0
    slashed: int = 0
    credits: int = 0
    credited: int = 0
    """All credits ever received, from slashes and from other accounts."""
    credits_sent: int = 0
    credits_withdrawn: int = 0
    banned: bool = False
    unbonds: dict[int, Unbond] = field(default_factory=dict)

    @property
    def free(self) -> int:
        """Part of ``bonded`` that answers for nothing."""
        return self.bonded - self.locked

    @property
    def stake(self) -> int:
        """bonded + unbonding."""
        return self.bonded + self.unbonding


@dataclass(slots=True)
class StakeLock:
    """Stake set aside for one duty; amounts in base units."""

    account: str
    original: int
    amount: int
    slashed: int = 0
    released: int = 0
    holds: int = 0


@dataclass(slots=True)
class Unbond:
    """A request to take stake out; ``amount`` is 0 once it was paid or cancelled."""

    amount: int
    matures_at: int


@dataclass(slots=True)
class JobMoney:
    """The money of one job; amounts in base units."""

    job_id: int
    budget: int = 0
    promised: int = 0
    """The largest total of a record that is not void, less ``returned``."""
    returned: int = 0
    """Promised pay that went to the refund."""
    claimed: dict[str, int] = field(default_factory=dict)
    settled: bool = False
    paid: int = 0
    fee: int = 0
    refund: int = 0
    refunded: int = 0
    records: list[tuple[int, dict[bytes, int]]] = field(default_factory=list)
    """(end of its window, leaves by address) of each posted record that is not void."""
    void_since: int | None = None
    caps: dict[object, tuple[bytes, int]] = field(default_factory=dict)
    """Case -> (account, what it may keep), unless the case was overturned."""
    open_cases: dict[object, ViolationKind] = field(default_factory=dict)

    @property
    def claimed_total(self) -> int:
        """What all accounts have drawn."""
        return sum(self.claimed.values())


@dataclass(frozen=True, slots=True)
class LedgerRow:
    """One account in one job; amounts in base units."""

    account: str
    earned: int
    pending: int
    claimable: int
    claimed: int
    slashed: int
    bonded: int
    unbonding: int
    credits: int
    banned: bool


class Ledger:
    """Applies events in chain order; never fails on one, but remembers what cannot be."""

    def __init__(self) -> None:
        self.accounts: dict[bytes, StakeAccount] = {}
        self.jobs: dict[int, JobMoney] = {}
        self.locks: dict[int, StakeLock] = {}
        self.fees_withdrawn = 0
        self._broken: list[str] = []
        self._slashed_not_credited = 0

    def replay(self, events: Iterable[Event]) -> Ledger:
        """Apply many events."""
        for event in events:
            self.apply(event)
        return self

    def apply(self, event: Event) -> None:
        """Apply one event."""
        if handler := _HANDLERS.get(event["name"]):
            handler(self, event["args"])

    def account(self, address: str) -> StakeAccount:
        """The account, new when it was not seen before."""
        key = address_bytes(address)
        if key not in self.accounts:
            self.accounts[key] = StakeAccount(address)
        return self.accounts[key]

    def job(self, job_id: int) -> JobMoney:
        """The job's money, new when it was not seen before."""
        return self.jobs.setdefault(job_id, JobMoney(job_id))

    def claimed(self, job_id: int, address: str) -> int:
        """What an account has drawn from a job, in base units."""
        return self.job(job_id).claimed.get(address.lower(), 0)

    def row(self, job_id: int, address: str, now: int) -> LedgerRow:
        """One account in one job, by the posted records. ``now``: the contracts' time in seconds."""
        key = address_bytes(address)
        stake = self.accounts.get(key, StakeAccount(address))
        job = self.jobs.get(job_id, JobMoney(job_id))
        claimed = job.claimed.get(address.lower(), 0)
        caps = {case: keep for case, (account, keep) in job.caps.items() if account == key}
        promised = max((leaves.get(key, 0) for _, leaves in job.records), default=0)
        active = max((leaves.get(key, 0) for active_at, leaves in job.records if active_at <= now), default=0)
        held = ViolationKind.FALSE_RECORD in job.open_cases.values()
        claimable = 0 if held else max(0, min([active, *caps.values()]) - claimed)
        total = max(claimed, min([promised, *(keep for case, keep in caps.items() if case not in job.open_cases)]))
        return LedgerRow(
            account=stake.account,
            earned=total,
            pending=total - claimable - claimed,
            claimable=claimable,
            claimed=claimed,
            slashed=stake.slashed,
            bonded=stake.bonded,
            unbonding=stake.unbonding,
            credits=stake.credits,
            banned=stake.banned,
        )

    def problems(self) -> list[str]:
        """Every identity that does not hold; empty when all money is accounted for."""
        found = list(self._broken)
        for one in self.accounts.values():
            name = one.account
            if one.deposited != one.bonded + one.unbonding + one.withdrawn + one.slashed:
                found.append(f"{name}: deposited {one.deposited} is not bonded + unbonding + withdrawn + slashed")
            if one.credited != one.credits + one.credits_sent + one.credits_withdrawn:
                found.append(f"{name}: credited {one.credited} is not credits + sent + withdrawn")
            if not 0 <= one.locked <= one.bonded:
                found.append(f"{name}: locked {one.locked} of {one.bonded} bonded")
            if min(one.bonded, one.unbonding, one.credits) < 0:
                found.append(f"{name}: a balance below zero")
        if self._slashed_not_credited:
            found.append(f"{self._slashed_not_credited} of what was slashed was credited to nobody")
        for lock_id, lock in self.locks.items():
            if lock.slashed + lock.amount + lock.released != lock.original or lock.amount < 0:
                found.append(f"lock {lock_id}: slashed + amount + released is not {lock.original}")
        for job in self.jobs.values():
            found += _job_problems(job)
        return found


def _job_problems(job: JobMoney) -> list[str]:
    found = []
    name = f"job {job.job_id}"
    if job.claimed_total > job.promised:
        found.append(f"{name}: claimed {job.claimed_total} of {job.promised} promised")
    if job.promised > job.budget:
        found.append(f"{name}: promised {job.promised} of a budget of {job.budget}")
    if job.settled:
        if job.paid + job.fee + job.refund != job.budget:
            found.append(f"{name}: paid {job.paid} + fee {job.fee} + refund {job.refund} is not {job.budget}")
        if job.paid != job.promised:
            found.append(f"{name}: paid {job.paid}, but the records promised {job.promised}")
    if job.refunded > (job.refund if job.settled else job.budget):
        found.append(f"{name}: refunded {job.refunded}, due {job.refund}")
    return found


# ----------------------------------------------------------------------------------------------------------
# Events


def _deposited(ledger: Ledger, args: Mapping[str, Any]) -> None:
    one = ledger.account(args["account"])
    one.deposited += int(args["amount"])
    one.bonded += int(args["amount"])


def _unbond_requested(ledger: Ledger, args: Mapping[str, Any]) -> None:
    one = ledger.account(args["account"])
    one.bonded -= int(args["amount"])
    one.unbonding += int(args["amount"])
    one.unbonds[int(args["id"])] = Unbond(int(args["amount"]), int(args["maturesAt"]))


def _unbond_cancelled(ledger: Ledger, args: Mapping[str, Any]) -> None:
    one = ledger.account(args["account"])
    one.unbonding -= int(args["amount"])
    one.bonded += int(args["amount"])
    _close_unbond(one, int(args["id"]))


def _withdrawn(ledger: Ledger, args: Mapping[str, Any]) -> None:
    one = ledger.account(args["account"])
    one.unbonding -= int(args["amount"])
    one.withdrawn += int(args["amount"])
    _close_unbond(one, int(args["id"]))


def _close_unbond(account: StakeAccount, number: int) -> None:
    if request := account.unbonds.get(number):
        request.amount = 0


def _credit_withdrawn(ledger: Ledger, args: Mapping[str, Any]) -> None:
    one = ledger.account(args["account"])
    one.credits -= int(args["amount"])
    one.credits_withdrawn += int(args["amount"])


def _lock_created(ledger: Ledger, args: Mapping[str, Any]) -> None:
    amount = int(args["amount"])
    ledger.account(args["account"]).locked += amount
    ledger.locks[int(args["lockId"])] = StakeLock(args["account"], amount, amount)


def _lock_released(ledger: Ledger, args: Mapping[str, Any]) -> None:
    amount = int(args["amount"])
    ledger.account(args["account"]).locked -= amount
    if lock := ledger.locks.get(int(args["lockId"])):
        lock.amount -= amount
        lock.released += amount


def _lock_held(ledger: Ledger, args: Mapping[str, Any]) -> None:
    if lock := ledger.locks.get(int(args["lockId"])):
        lock.holds = int(args["holds"])


def _slashed(ledger: Ledger, args: Mapping[str, Any]) -> None:
    one, amount = ledger.account(args["account"]), int(args["amount"])
    one.bonded -= amount
    one.locked -= amount
    one.slashed += amount
    ledger._slashed_not_credited += amount
    if lock := ledger.locks.get(int(args["lockId"])):
        lock.amount -= amount
        lock.slashed += amount


def _credit_added(ledger: Ledger, args: Mapping[str, Any]) -> None:
    """The vault credits a slash right after it. Any other credit is handed over by its source."""
    taker, amount = ledger.account(args["account"]), int(args["amount"])
    taker.credits += amount
    taker.credited += amount
    if ledger._slashed_not_credited > 0:
        ledger._slashed_not_credited -= amount
    else:
        giver = ledger.account(args["source"])
        giver.credits -= amount
        giver.credits_sent += amount


def _banned(ledger: Ledger, args: Mapping[str, Any]) -> None:
    ledger.account(args["account"]).banned = True


def _job_funded(ledger: Ledger, args: Mapping[str, Any]) -> None:
    ledger.job(int(args["jobId"])).budget += int(args["budget"])


def _record_posted(ledger: Ledger, args: Mapping[str, Any]) -> None:
    job, leaves = ledger.job(int(args["jobId"])), unpack_leaves(map(int, args["leaves"]))
    if job.void_since is None:  # later ones only add signers
        job.records.append((int(args["activeAt"]), leaves))
        job.promised = max(job.promised, sum(leaves.values()) - job.returned)


def _records_voided(ledger: Ledger, args: Mapping[str, Any]) -> None:
    job = ledger.job(int(args["jobId"]))
    job.void_since = int(args["since"])
    job.records = [(active_at, leaves) for active_at, leaves in job.records if active_at <= job.void_since]
    job.promised = max((sum(leaves.values()) for _, leaves in job.records), default=0) - job.returned


def _pay_returned(ledger: Ledger, args: Mapping[str, Any]) -> None:
    job, amount = ledger.job(int(args["jobId"])), int(args["amount"])
    job.returned += amount
    job.promised -= amount
    if job.settled:
        job.paid -= amount
        job.refund += amount
    if not any(address_bytes(args["account"])):  # the time to claim is over
        job.records.clear()


def _case_opened(ledger: Ledger, args: Mapping[str, Any]) -> None:
    ledger.job(int(args["jobId"])).open_cases[args["caseId"]] = ViolationKind(int(args["kind"]))


def _case_quorum(ledger: Ledger, args: Mapping[str, Any]) -> None:
    ledger.job(int(args["jobId"])).caps[args["caseId"]] = (address_bytes(args["accused"]), int(args["keep"]))


def _case_executed(ledger: Ledger, args: Mapping[str, Any]) -> None:
    job = ledger.job(int(args["jobId"]))
    job.open_cases.pop(args["caseId"], None)
    if int(args["outcome"]) == _OVERTURNED:
        job.caps.pop(args["caseId"], None)


def _pay_claimed(ledger: Ledger, args: Mapping[str, Any]) -> None:
    job, account = ledger.job(int(args["jobId"])), str(args["account"]).lower()
    total = job.claimed.get(account, 0) + int(args["amount"])
    job.claimed[account] = total
    if total != int(args["cumulative"]):
        ledger._broken.append(f"job {job.job_id}: {account} drew {total}, the chain says {args['cumulative']}")


def _money_settled(ledger: Ledger, args: Mapping[str, Any]) -> None:
    job = ledger.job(int(args["jobId"]))
    job.settled = True
    job.paid, job.fee, job.refund = int(args["paid"]), int(args["fee"]), int(args["refund"])
    if job.void_since is not None:  # then only records count that somebody has claimed from
        job.promised = min(job.promised, job.paid)


def _refunded(ledger: Ledger, args: Mapping[str, Any]) -> None:
    ledger.job(int(args["jobId"])).refunded += int(args["amount"])


def _fees_withdrawn(ledger: Ledger, args: Mapping[str, Any]) -> None:
    ledger.fees_withdrawn += int(args["amount"])


_HANDLERS = {
    "Deposited": _deposited,
    "UnbondRequested": _unbond_requested,
    "UnbondCancelled": _unbond_cancelled,
    "Withdrawn": _withdrawn,
    "CreditWithdrawn": _credit_withdrawn,
    "LockCreated": _lock_created,
    "LockReleased": _lock_released,
    "LockHeld": _lock_held,
    "AccountBanned": _banned,
    "JobFunded": _job_funded,
    "Slashed": _slashed,
    "CreditAdded": _credit_added,
    "RecordPosted": _record_posted,
    "RecordsVoided": _records_voided,
    "PayReturned": _pay_returned,
    "CaseOpened": _case_opened,
    "CaseQuorum": _case_quorum,
    "CaseExecuted": _case_executed,
    "PayClaimed": _pay_claimed,
    "JobMoneySettled": _money_settled,
    "Refunded": _refunded,
    "FeesWithdrawn": _fees_withdrawn,
}
