"""Read the money and the jobs of accounts from the chain, for `sentinel status`. This sends no transaction."""

from collections.abc import Sequence
from dataclasses import dataclass

from sentinel_market.cli.membership.control import Program, read_program
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.staking import RESERVE_TRANSACTIONS, gas_reserve
from sentinel_market.network.chain.vault import Account
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.keys import Identity
from sentinel_market.network.pay import JobPay, read_hourly_pay, read_pay
from sentinel_market.protocol.history import Drop
from sentinel_market.protocol.market import Job
from sentinel_market.utils.errors import SentinelError
from sentinel_market.utils.settings import Settings


@dataclass(frozen=True, kw_only=True)
class AccountStatus:
    """The money and the work of an account at one block. Amounts are in base units.

    Attributes:
        identity: The account's keys on this machine, or None if they are elsewhere.
        time: The block's timestamp.
        wallet: The account's own ERC-20 balance, outside the contracts.
        vault: Its pay, stake and hot key in the StakeVault contract.
        pay: Its position in each job that reserves its stake, and in each job with its pay that is not refunded yet.
        late_pay: The coordinator's reasons for late pay, by the job's number.
        is_verifier: Whether it is an admitted verifier.
        gas: The native token balance, in wei, of the account and of its registered hot key.
        low_on_gas: The addresses in `gas` that can pay for only a few more transactions.
        program: The identity's worker or verifier.
        working: The running jobs in which the account is a worker.
        hourly_pay: The measured hourly pay of each slot that it holds in those jobs, by the job's number.
        verifying: The running jobs that name it as their verifier.
        submitted: Its own jobs that are not refunded yet.
        drops: Its newest drops, or None if the coordinator does not give them.
    """

    account: str
    identity: Identity | None
    time: int
    wallet: int
    vault: Account
    pay: tuple[JobPay, ...]
    late_pay: dict[int, str]
    is_verifier: bool
    gas: dict[str, int]
    low_on_gas: tuple[str, ...]
    program: Program | None
    working: tuple[Job, ...]
    hourly_pay: dict[int, list[int]]
    verifying: tuple[Job, ...]
    submitted: tuple[Job, ...]
    drops: tuple[Drop, ...] | None


def read_status(chain: ChainClient, settings: Settings, accounts: Sequence[Identity | str]) -> list[AccountStatus]:
    """Return the status of each identity or address at the newest block. That needs no password."""
    block = chain.block_number()
    time = chain.reader.block_time(block)
    open_jobs = sorted(chain.market.iter_jobs(block=block), key=lambda job: job.number)
    running_jobs = [job for job in open_jobs if job.is_accepted and not job.has_ended]
    reserve = gas_reserve(chain)

    statuses = []
    for owner in accounts:
        identity = None if isinstance(owner, str) else owner
        account = owner if isinstance(owner, str) else owner.account
        vault = chain.vault.get_account(account, block=block)
        gas = {account: chain.gas_balance(account)}
        if vault.hot_key is not None:
            gas[vault.hot_key] = chain.gas_balance(vault.hot_key)
        is_verifier = chain.registry.is_admitted(account, block=block)
        needed_gas = dict.fromkeys(gas, reserve // 2)  # Below this, `join` and `tune` ask for gas too.
        if is_verifier and vault.hot_key != account:
            needed_gas[account] = reserve // RESERVE_TRANSACTIONS  # A verifier's cold key rarely sends anything.
        pay = _read_all_pay(chain, account, open_jobs, block)
        working = tuple(job for job in running_jobs if _holds_slot(account, job))
        status = AccountStatus(
            account=account,
            identity=identity,
            time=time,
            wallet=chain.token.balance_of(account, block=block),
            vault=vault,
            pay=pay,
            late_pay=_read_late_pay(chain, account) if any(entry.position.steps.held for entry in pay) else {},
            is_verifier=is_verifier,
            gas=gas,
            low_on_gas=tuple(address for address, wei in gas.items() if wei < needed_gas[address]),
            program=None if identity is None else read_program(settings, identity.name),
            working=working,
            hourly_pay={job.number: _read_hourly_pay(chain, account, job) for job in working},
            verifying=tuple(job for job in running_jobs if job.terms.verifier == account),
            submitted=tuple(job for job in open_jobs if job.submitter == account),
            drops=_read_drops(chain, account) if vault.hot_key or vault.stake else (),
        )
        statuses.append(status)
    return statuses


def _read_all_pay(chain: ChainClient, account: str, open_jobs: Sequence[Job], block: int) -> tuple[JobPay, ...]:
    # Frozen pay outlasts the reservation of stake, but it keeps its job among the open ones.
    jobs = {job.id: job for job in open_jobs if job.recorded_steps}
    for position in chain.market.list_positions(account, block=block):
        jobs[position.job] = chain.market.get_job(position.job, block=block)
    entries = [read_pay(chain, job, account) for job in sorted(jobs.values(), key=lambda job: job.number)]
    return tuple(entry for entry in entries if entry.position.reserved or entry.has_steps)


def _read_hourly_pay(chain: ChainClient, account: str, job: Job) -> list[int]:
    rates = [read_hourly_pay(chain, job, lease.id) for lease in job.holders.values() if lease.worker == account]
    return [rate for rate in rates if rate is not None]


def _read_late_pay(chain: ChainClient, account: str) -> dict[int, str]:
    try:
        with connect_coordinator(chain) as coordinator:
            return coordinator.get_late_pay(account)
    except SentinelError:
        return {}


def _read_drops(chain: ChainClient, account: str) -> tuple[Drop, ...] | None:
    try:
        with connect_coordinator(chain) as coordinator:
            return coordinator.get_drops(account)
    except SentinelError:
        return None


def _holds_slot(account: str, job: Job) -> bool:
    return any(slot.worker == account for slot in job.holders.values())
