"""Prepare the accounts of a fleet: workers on rented machines, whose cold keys stay with their owner.

Each step reads the chain and sends only what is missing, so an interrupted command can be repeated. Amounts are in base
units, and gas is in wei.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.staking import add_stake, gas_reserve
from sentinel_market.network.funds import missing_stake
from sentinel_market.network.keys import Identity
from sentinel_market.network.keys.hot_key import HotKey
from sentinel_market.utils.files import write_atomically

_ACCOUNT_RESERVES: Final = 1
_HOT_KEY_RESERVES: Final = 4
"""A key gets this many times `gas_reserve`. A hot key sends most transactions, and nobody watches its machine."""


@dataclass(frozen=True, kw_only=True)
class Funding:
    """What one worker lacks.

    Attributes:
        added_stake: The stake that its account must add.
        money: The part of that stake which is not in the account's wallet yet.
        gas: The wei to send to each of its keys that has less than half of its due.
    """

    added_stake: int
    money: int
    gas: dict[str, int]


def plan_funding(chain: ChainClient, worker: Identity, wanted_stake: int | None) -> Funding:
    """Read what a worker lacks. `wanted_stake` and the errors are those of `missing_stake`.

    A worker is staked only once. Stake that was withdrawn or lost since would go to a machine that is not trusted.
    """
    account = chain.vault.get_account(worker.account)
    added_stake = missing_stake(chain, account, wanted_stake)
    if account.hot_key:  # `add_stake` registers it between the approval and the stake, so only that can be left.
        added_stake = min(added_stake, chain.token.allowance(worker.account))
    money = max(0, added_stake - chain.token.balance_of(worker.account))
    reserve = gas_reserve(chain)
    gas = {}
    for address, due in ((worker.account, _ACCOUNT_RESERVES * reserve), (worker.hot, _HOT_KEY_RESERVES * reserve)):
        balance = chain.gas_balance(address)
        if 2 * balance < due:
            gas[address] = due - balance
    return Funding(added_stake=added_stake, money=money, gas=gas)


def fund_worker(payer: ChainClient, worker: ChainClient, funding: Funding, *, hot_key: str, recipient: str) -> None:
    """Send a worker its gas and its money, direct its withdrawals to `recipient`, register its hot key, and stake.

    Args:
        payer: A client that sends with the cold key of the account that pays.
        worker: A client that sends with the worker's cold key.
        hot_key: The address of the worker's hot key.
    """
    if funding.money:
        payer.token.transfer(worker.address, funding.money, once=False)
    for address, wei in funding.gas.items():
        payer.transactor.send_coin(address, wei)
    direct_withdrawals(worker, recipient)
    add_stake(worker, funding.added_stake, hot_key=hot_key)


def direct_withdrawals(worker: ChainClient, recipient: str) -> None:
    """Set the recipient of a worker's withdrawals, unless it is set already. `worker` must send with the cold key."""
    if worker.vault.get_account(worker.address).recipient != recipient:
        worker.vault.set_recipient(recipient)


def write_environment_file(path: Path, hot_key: HotKey) -> None:
    """Write a worker's hot key in the format of Docker's `--env-file`. Only its owner can read the file."""
    write_atomically(path, f"SENTINEL_HOT_KEY={hot_key.export()}\n")
