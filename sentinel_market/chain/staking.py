"""Deposits, releases and withdraws an account's stake and pay. A function may send several transactions.

*Stake* is money that an account deposits as a security. A worker locks some when it claims a *slot* in a job. That part
stays locked during its *generation* (the time in which it holds the slot), and for the *slashable period* after that.
A reporter of cheating locks a *bond* while its *case* is open. The *hot key* is the key on a running machine. It may
lock the account's stake up to a limit. Amounts are in the smallest unit of the currency.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, Literal

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.submitter import is_over
from sentinel_market.chain.vault import Account
from sentinel_market.utils.errors import ConfigError, TransactionRejectedError

_RESERVE_GAS: Final = 20 * 300_000
"""This is the gas for twenty transactions of 300,000 gas each."""


@dataclass(frozen=True, kw_only=True)
class StakeLock:
    """A part of an account's locked stake.

    Attributes:
        kind: A slot locks the job's stake, and a report locks a bond.
        job: The job's number.
        slot: The slot that the account has claimed, or the slot of the worker that it has reported.
        free_at: The Unix time from which it can be released. It moves up if the generation or a case ends early.
        open_cases: The ids of the open cases that keep it locked.
    """

    kind: Literal["slot", "bond"]
    job: int
    slot: int
    amount: int
    free_at: int
    open_cases: tuple[str, ...]


def gas_reserve(chain: ChainClient) -> int:
    """Return what each key should have of the chain's coin, in wei. That pays for about twenty transactions."""
    return _RESERVE_GAS * chain.transactor.gas_price()


def choose_hot_key_limit(account: Account, amount: int) -> int:
    """Return the hot key's limit after a deposit. It covers the whole stake, unless the owner has set a lower one."""
    stake = account.free_stake + account.locked_stake
    if account.hot_key is not None and account.hot_key_limit < stake:
        return account.hot_key_limit
    return max(account.hot_key_limit, stake + amount)


def deposit_stake(chain: ChainClient, amount: int, *, hot_key: str, limit: int | None = None) -> None:
    """Register the sender's hot key with a limit, and deposit an amount, which may be zero.

    Args:
        hot_key: The key's address.
        limit: The most stake that the key may lock. None leaves it to `choose_hot_key_limit`.

    Raises:
        ConfigError: Another hot key is registered. Ours may have been replaced because it was stolen.
    """
    account = chain.vault.get_account(chain.address)
    if account.hot_key not in (None, hot_key):
        raise ConfigError(
            f"the account's hot key is {account.hot_key}, and this machine has {hot_key}; import the present key "
            "with `sentinel key import`, or make another with `sentinel key rotate`"
        )
    # If an interrupted command has sent the deposit already, it must not raise the limit a second time.
    was_sent = amount > 0 and chain.vault.approve_deposit(amount)
    if limit is None:
        limit = choose_hot_key_limit(account, 0 if was_sent else amount)
    if (account.hot_key, account.hot_key_limit) != (hot_key, limit):
        chain.vault.set_hot_key(hot_key, limit)
    if amount > 0:
        chain.vault.send_deposit(amount)


def list_locks(chain: ChainClient, account: str, *, block: int) -> list[StakeLock]:
    """Return the locked parts of an account's stake, sorted by the time at which they become free."""
    cases = chain.court.list_open_cases(block=block)
    locks = []
    for generation in chain.market.list_locked_generations(account, block=block):
        job = chain.market.get_job(generation.job, block=block)
        against = [case for case in cases if (case.report.job, case.report.accused) == (job.id, generation.id)]
        slashable_until = generation.ends_at + chain.deployment.slashable_period
        locks.append(
            StakeLock(
                kind="slot",
                job=job.number,
                slot=generation.id.slot,
                amount=job.terms.stake,
                free_at=max([slashable_until, *(case.deadline for case in against)]),
                open_cases=tuple(case.id for case in against),
            )
        )
    locks += [
        StakeLock(
            kind="bond",
            job=chain.market.get_job(case.report.job, block=block).number,
            slot=case.report.accused.slot,
            amount=chain.deployment.bond,
            free_at=case.deadline,
            open_cases=(case.id,),
        )
        for case in cases
        if case.report.reporter == account
    ]
    return sorted(locks, key=lambda lock: lock.free_at)


def release_due_stake(chain: ChainClient, account: str) -> None:
    """Expire the account's overdue cases, and release the generations whose slashable period is over."""
    block = chain.block_number()
    now = chain.reader.block_time(block)
    still_accused = set()
    for case in chain.court.list_open_cases(block=block):
        if now < case.deadline:
            still_accused.add((case.report.job, case.report.accused))
        elif account in (case.worker, case.report.reporter):
            with _ignore_revert("CaseNotOpen"):
                chain.court.expire_case(case.id)
    for generation in chain.market.list_locked_generations(account, block=block):
        is_due = now >= generation.ends_at + chain.deployment.slashable_period
        if is_due and (generation.job, generation.id) not in still_accused:
            with _ignore_revert("StakeNotLocked"):
                chain.market.release_stake(generation.job, generation.id)


def withdraw_all_due(chain: ChainClient, account: str) -> int:
    """Release due stake, refund the account's ended jobs, and withdraw its balance. Return the amount withdrawn."""
    release_due_stake(chain, account)
    block = chain.block_number()
    jobs = [chain.market.get_job(job_id, block=block) for job_id in chain.market.list_jobs(block=block)]
    ended = [job for job in jobs if job.submitter == account and is_over(job)]
    for job in ended:
        with _ignore_revert("AlreadyRefunded"):
            chain.market.refund_job(job.id)
    if ended or chain.vault.get_account(account).balance:
        with _ignore_revert("NothingToWithdraw"):
            receipt = chain.vault.withdraw(account)
            if not receipt.is_simulated:
                return int(receipt.get_event("Withdrawn").args["amount"])
    return 0


@contextmanager
def _ignore_revert(error_name: str) -> Iterator[None]:
    """Ignore one revert, which means that a running program of the account has done the same thing first."""
    try:
        yield
    except TransactionRejectedError as error:
        if error.name != error_name:
            raise
