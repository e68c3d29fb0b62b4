"""The books of the vault. All books of this package are kept without a look at the chain or its events.

A method that is named like a call changes the books as the call must, or raises ``Refused`` with the error that the
call must end with. After a refusal the books are half changed, so callers work on a copy.
"""

from __future__ import annotations

from dataclasses import dataclass, field


class Refused(Exception):
    """Arguments: the name of the contract's error, then its values."""


def require(condition: object, *error: object) -> None:
    if not condition:
        raise Refused(*error)


@dataclass
class Account:
    """Amounts are base units."""

    bonded: int = 0
    locked: int = 0
    credits: int = 0
    banned: bool = False
    job_limit: int = 0
    total_limit: int = 0
    lost: int = 0
    unbonds: dict[int, tuple[int, int]] = field(default_factory=dict)
    """Amount and second of maturity. One that was cancelled or paid keeps its date."""


@dataclass
class Lock:
    """Stake that answers for one duty."""

    id: int
    owner: str
    amount: int
    pledged: int = 0
    holds: int = 0
    live: bool = True

    def pledge(self, amount: int, untouched: int) -> bool:
        fits = self.pledged + amount + untouched <= self.amount
        self.pledged += amount if fits else 0
        return fits


@dataclass
class Vault:
    """For a market of one job, in which every account with stake has a hot key."""

    accounts: dict[str, Account]
    unbonding: int
    locks: list[Lock] = field(default_factory=list)

    def request_unbond(self, who: str, amount: int, now: int) -> None:
        require(amount, "ZeroAmount")
        account = self._with_free(who, amount)
        account.bonded -= amount
        account.unbonds[len(account.unbonds)] = (amount, now + self.unbonding)

    def cancel_unbond(self, who: str, number: int) -> None:
        self.accounts[who].bonded += self._take_unbond(who, number)

    def withdraw(self, who: str, number: int, now: int) -> None:
        _, matures_at = self.accounts[who].unbonds.get(number, (0, 0))
        require(now >= matures_at, "NotMatured", matures_at, now)
        self._take_unbond(who, number)

    def withdraw_credits(self, who: str) -> None:
        require(self.accounts[who].credits, "ZeroAmount")
        self.accounts[who].credits = 0

    def set_limits(self, who: str, per_job: int, total: int) -> None:
        self.accounts[who].job_limit, self.accounts[who].total_limit = per_job, total

    def lock(self, who: str, amount: int) -> Lock:
        require(not self.accounts[who].banned, "Banned", who)
        account = self._with_free(who, amount)
        account.locked += amount
        in_job = account.locked + account.lost
        require(in_job <= account.job_limit, "JobLimitExceeded", who, in_job, account.job_limit)
        require(account.locked <= account.total_limit, "TotalLimitExceeded", who, account.locked, account.total_limit)
        self.locks.append(Lock(len(self.locks) + 1, who, amount))
        return self.locks[-1]

    def release(self, lock: Lock) -> None:
        require(lock.live, "LockNotLive", lock.id)
        require(not lock.holds, "LockOnHold", lock.id, lock.holds)
        require(not lock.pledged, "LockPledged", lock.id, lock.pledged)
        self.accounts[lock.owner].locked -= lock.amount
        lock.amount, lock.live = 0, False

    def slash(self, lock: Lock, amount: int) -> int:
        account = self.accounts[lock.owner]
        lock.amount -= amount
        account.bonded -= amount
        account.locked -= amount
        account.lost += amount
        if not account.banned:
            account.total_limit = max(0, account.total_limit - amount)
        return amount

    def _with_free(self, who: str, amount: int) -> Account:
        account = self.accounts[who]
        free = account.bonded - account.locked
        require(free >= amount, "InsufficientFreeStake", who, amount, free)
        return account

    def _take_unbond(self, who: str, number: int) -> int:
        amount, matures_at = self.accounts[who].unbonds.get(number, (0, 0))
        require(amount, "UnknownUnbond", who, number)
        self.accounts[who].unbonds[number] = (0, matures_at)
        return amount
