"""The checks of `sentinel doctor`. Each failed check names its fix.

`run_checks` checks the machine and the network, and optionally an identity. No check sends a transaction.
"""

from __future__ import annotations

import importlib.metadata
import shlex
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.plan import format_coin
from sentinel_market.network.chain.staking import gas_reserve
from sentinel_market.network.keys import Identity, Keystore
from sentinel_market.network.manifest import network_in_use
from sentinel_market.network.transport.health import find_coordinator_problem
from sentinel_market.utils.amounts import format_amount, show_amount
from sentinel_market.utils.errors import SentinelError
from sentinel_market.utils.files import describe_os_error
from sentinel_market.utils.settings import Settings

_MAX_HEAD_AGE_SECONDS: Final = 60.0
"""The maximum age of the newest block, by this machine's clock."""
_MAX_CLOCK_LAG_SECONDS: Final = 15.0
"""The maximum lag of this machine's clock behind the newest block."""


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one check.

    Attributes:
        name: The subject, such as "clock".
        result: The observation, in a few words.
        fix: The remedy. It is empty if the check has passed.
    """

    name: str
    result: str
    fix: str = ""


def run_checks(settings: Settings, *, name: str | None) -> list[Check]:
    """Check this machine and the network, and optionally an identity. Errors become failed checks."""
    keystore = Keystore(settings.keys_dir)
    checks = _collect("machine", _check_machine(settings, keystore))
    try:
        chain = ChainClient.connect(network_in_use(settings))
    except (SentinelError, OSError) as error:
        return [*checks, _failed_check("network", error)]

    with closing(chain):
        checks += _collect("network", _check_network(chain))
        is_reachable = not any(check.name == "network" and check.fix for check in checks)
        if name is not None and is_reachable:
            checks += _collect("identity", _check_identity(chain, keystore, name))
            checks += _collect("keystore", _check_password(settings, keystore, name))
    return checks


def _collect(name: str, group: Iterator[Check]) -> list[Check]:
    """Run a group of checks. An error ends the group, and counts as one more failed check."""
    checks: list[Check] = []
    try:
        checks.extend(group)
    except (SentinelError, OSError) as error:
        checks.append(_failed_check(name, error))
    return checks


def _failed_check(name: str, error: SentinelError | OSError) -> Check:
    return Check(name, "cannot be used", describe_os_error(error) if isinstance(error, OSError) else str(error))


def _check_machine(settings: Settings, keystore: Keystore) -> Iterator[Check]:
    try:
        yield Check("torch", importlib.metadata.version("torch"))
    except importlib.metadata.PackageNotFoundError:
        yield Check("torch", "not installed", "run `make setup`")
    yield Check("home", str(settings.home))
    if exposed := keystore.list_exposed_files():
        yield Check("key files", "others can read them", f"chmod go-rwx {shlex.join(map(str, exposed))}")
    else:
        yield Check("key files", "private")


def _check_network(chain: ChainClient) -> Iterator[Check]:
    """Check that the chain and the coordinator answer, and that this machine's clock agrees with the chain."""
    age = time.time() - chain.head_time()
    yield Check("network", f"chain {chain.network.chain_id} has the contracts")
    if age > _MAX_HEAD_AGE_SECONDS:
        fix = "the node is behind, or this machine's clock is ahead; set SENTINEL_RPC to another node, or set the clock"
        yield Check("clock", f"the newest block is {age:.0f} s old", fix)
    elif age < -_MAX_CLOCK_LAG_SECONDS:
        yield Check("clock", f"{-age:.0f} s behind the chain", "turn on this machine's time synchronization")
    else:
        yield Check("clock", "fits the chain's")
    url = chain.network.coordinator
    problem = "none is known" if url is None else find_coordinator_problem(url, chain.network.certificate)
    if problem is None:
        yield Check("coordinator", f"{url} answers")
    else:
        fix = "start one with `sentinel run coordinator`, and set SENTINEL_COORDINATOR to its URL"
        yield Check("coordinator", problem, fix)


def _check_identity(chain: ChainClient, keystore: Keystore, name: str) -> Iterator[Check]:
    identity = keystore.get(name)
    yield from _check_gas(chain, identity)
    yield from _check_stake(chain, identity)


def _check_gas(chain: ChainClient, identity: Identity) -> Iterator[Check]:
    name, has_faucet = identity.name, chain.network.faucet
    needed = gas_reserve(chain)
    for label, address in (("account", identity.account), ("hot key", identity.hot)):
        balance = chain.gas_balance(address)
        fix = f"`sentinel network faucet {name}`" if has_faucet else f"send {format_coin(needed)} coins to {address}"
        yield Check(f"gas of the {label}", f"{format_coin(balance)} coins", "" if balance >= needed else fix)


def _check_stake(chain: ChainClient, identity: Identity) -> Iterator[Check]:
    """Check that the account is not banned, has the minimum stake, and lets this machine's hot key reserve it."""
    name = identity.name
    account = chain.vault.get_account(identity.account)
    min_stake = chain.deployment.min_stake
    if account.banned:
        yield Check("ban", "banned", "the account can claim no slot; withdraw its money, and make another identity")
    stake = account.stake
    result = f"{show_amount(stake)}, of which {show_amount(account.reserved_stake)} is reserved"
    is_verifier = chain.registry.is_admitted(identity.account)
    if is_verifier:
        yield Check("verifier", "admitted")
    fix = (
        f"to work, run `sentinel stake deposit {name} {format_amount(min_stake - stake)}`; to verify, ask the owner "
        f"to run `sentinel network admit {identity.account}`"
    )
    yield Check("stake", result, fix if stake < min_stake and not is_verifier else "")

    if account.hot_key is None:
        yield Check("hot key", "not registered", f"`sentinel stake deposit {name} 0`")
    elif account.hot_key != identity.hot:
        yield Check("hot key", f"{account.hot_key} is registered instead", f"`sentinel key rotate {name}`")
    else:
        fix = f"`sentinel stake deposit {name} 0 --limit {format_amount(min_stake)}`"
        # The account has enough stake for a job, but its hot key may not reserve that much.
        is_too_low = account.hot_key_limit < min_stake <= stake
        yield Check("hot key", f"may reserve {show_amount(account.hot_key_limit)}", fix if is_too_low else "")


def _check_password(settings: Settings, keystore: Keystore, name: str) -> Iterator[Check]:
    password = settings.password.read()
    if password is None:
        yield Check("password", "not set, so it will be asked for")
    else:
        keystore.open_hot(name, password)
        yield Check("password", "opens the keystore")
