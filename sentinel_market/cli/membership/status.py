"""Read the data of `sentinel status` and `sentinel network verifiers`.

`read_status` reads the money and the jobs of accounts from the chain. `rank_verifiers` sorts the verifiers that a
submitter can choose from. Nothing here sends a transaction.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from sentinel_market.cli.membership.control import Program, read_program
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.staking import Reservation, gas_reserve, list_reservations
from sentinel_market.network.chain.vault import Account
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.keys import Identity
from sentinel_market.protocol.history import AccountHistory, Drop
from sentinel_market.protocol.listing import Listing
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.signing import to_checksum_address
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
        reservations: The stake that each of its slots reserves.
        is_verifier: Whether it is an admitted verifier.
        gas: The native token balance, in wei, of the account and of its registered hot key.
        low_on_gas: The addresses in `gas` that can pay for only a few more transactions.
        program: The identity's worker or verifier.
        working: The running jobs in which the account is a worker.
        verifying: The running jobs that name it as a verifier.
        submitted: Its own jobs that are not refunded yet.
        drops: Its newest drops, or None if the coordinator does not give them.
    """

    account: str
    identity: Identity | None
    time: int
    wallet: int
    vault: Account
    reservations: tuple[Reservation, ...]
    is_verifier: bool
    gas: dict[str, int]
    low_on_gas: tuple[str, ...]
    program: Program | None
    working: tuple[Job, ...]
    verifying: tuple[Job, ...]
    submitted: tuple[Job, ...]
    drops: tuple[Drop, ...] | None


@dataclass(frozen=True, kw_only=True)
class KnownVerifier:
    """An admitted verifier.

    Attributes:
        listing: The machine and the price that it has announced to the coordinator, or None if it is not online.
        history: Its track record, according to the coordinator's event index.
    """

    account: str
    listing: Listing | None
    history: AccountHistory


def read_status(chain: ChainClient, settings: Settings, accounts: Sequence[Identity | str]) -> list[AccountStatus]:
    """Return the status of each identity or address at the newest block. That needs no password."""
    block = chain.block_number()
    time = chain.reader.block_time(block)
    open_jobs = [chain.market.get_job(job_id, block=block) for job_id in chain.market.list_jobs(block=block)]
    open_jobs.sort(key=lambda job: job.number)
    running_jobs = [job for job in open_jobs if job.is_accepted and not job.has_ended]
    reserve = gas_reserve(chain)

    statuses = []
    for owner in accounts:
        identity = None if isinstance(owner, str) else owner
        account = owner if isinstance(owner, str) else owner.account
        vault = chain.vault.get_account(account, block=block)
        gas = {address: chain.gas_balance(address) for address in (account, vault.hot_key) if address is not None}
        status = AccountStatus(
            account=account,
            identity=identity,
            time=time,
            wallet=chain.token.balance_of(account, block=block),
            vault=vault,
            reservations=tuple(list_reservations(chain, account, block=block)) if vault.reserved_stake else (),
            is_verifier=chain.registry.is_admitted(account, block=block),
            gas=gas,
            low_on_gas=tuple(address for address, wei in gas.items() if wei < reserve),
            program=None if identity is None else read_program(settings, identity.name),
            working=tuple(job for job in running_jobs if _holds_slot(account, job)),
            verifying=tuple(job for job in running_jobs if account in job.terms.verifiers),
            submitted=tuple(job for job in open_jobs if job.submitter == account),
            drops=_read_drops(chain, account) if vault.hot_key or vault.stake else (),
        )
        statuses.append(status)
    return statuses


def _read_drops(chain: ChainClient, account: str) -> tuple[Drop, ...] | None:
    try:
        with connect_coordinator(chain) as coordinator:
            return coordinator.get_drops(account)
    except SentinelError:
        return None


def _holds_slot(account: str, job: Job) -> bool:
    return any(slot.worker == account for slot in job.holders.values())


def rank_verifiers(
    admitted: Sequence[str], listings: Sequence[Listing], histories: Mapping[str, AccountHistory]
) -> list[KnownVerifier]:
    """Return the admitted verifiers. Those that are online come first, and then those with more verified steps."""
    online = {to_checksum_address(listing.account): listing for listing in listings if listing.role == "verifier"}
    verifiers = [
        KnownVerifier(
            account=account,
            listing=online.get(account),
            history=histories.get(account, AccountHistory()),
        )
        for account in admitted
    ]
    return sorted(verifiers, key=lambda verifier: (verifier.listing is None, -verifier.history.steps_verified))
