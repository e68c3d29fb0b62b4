"""The faucet of a test network, behind `POST /faucet`. It gives test funds to an account, and gas to both of its keys.

Daily limits apply per account, per IP address and in total, and are counted in memory. The cap on gas is the balance
of the faucet's key: see `network/testnet/faucet_key.py`.

Requests are not signed, so a stranger can use up another account's daily payout. That is harmless: the account gets the
funds, its keys still get gas when they need it, and its owner's request succeeds while the funds are there.
"""

import asyncio
import math
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from fastapi import HTTPException

from sentinel_market.coordinator.gateway.addresses import ClientAddress
from sentinel_market.coordinator.settings import GatewaySettings
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.staking import gas_reserve
from sentinel_market.network.testnet.faucet_key import DAY_SECONDS, FaucetKey
from sentinel_market.network.transport.api import FaucetRequest
from sentinel_market.protocol.signing import to_checksum_address
from sentinel_market.utils.errors import ConfigError, TransactionRejectedError

DAILY_AMOUNT: Final = 100
"""An account gets this much of the currency once a day."""
_GIFTS_PER_CAP: Final = 1000
"""A key that is low on gas gets `max(2 * gas_reserve, daily cap / _GIFTS_PER_CAP)`."""
_RESERVE_PER_FEES: Final = 20
"""The faucet budgets `gas_reserve / _RESERVE_PER_FEES` for the fees of a payout's own transactions."""


@dataclass(frozen=True)
class _Payout:
    paid_at: float
    ip: str


class Faucet:
    """Pays out test tokens and gas. One thread serves the requests in turn.

    Half of the daily gas is kept for admitted verifiers, so that strangers who empty the faucet cannot stop all jobs.
    """

    def __init__(self, chain: ChainClient, settings: GatewaySettings, key_file: Path) -> None:
        self._chain = chain
        self._settings = settings
        self._key_file = key_file
        self._faucet_key = FaucetKey.load(key_file)
        # A request waits for one block. The member's own transactions wait for their confirmations later.
        self._sender = ChainClient.connect(replace(chain.network, confirmations=0), key=self._faucet_key.key)
        self._amount = DAILY_AMOUNT * 10**chain.network.decimals
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="faucet")
        self._payouts: list[_Payout] = []
        self._paid_at: dict[str, float] = {}

    def close(self) -> None:
        """Cancel the queued requests."""
        self._thread.shutdown(wait=False, cancel_futures=True)
        self._sender.stop_waiting()

    async def count_payouts_in_thread(self) -> int:
        """Call `count_payouts_left` on the faucet's thread, so that a slow node blocks no other thread."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, self.count_payouts_left)

    def count_payouts_left(self) -> int:
        """Return how many new members the gas can still fund before the next refill."""
        cap = self._reload_key().cap
        reserve = gas_reserve(self._chain)
        spare = self._chain.gas_balance(self._sender.address) - cap // 2
        return max(0, spare) // max(1, _compute_cost(cap, reserve, num_keys=2))

    async def pay_in_thread(self, request: FaucetRequest, client: ClientAddress) -> None:
        """Call `pay` on the faucet's thread."""
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(self._thread, lambda: self.pay(request, client, now=time.monotonic()))

    def pay(self, request: FaucetRequest, client: ClientAddress, *, now: float) -> None:
        """Send test tokens to an account once a day, and gas to the keys that are low on it. Raises HTTPException."""
        self._payouts = [payout for payout in self._payouts if now - payout.paid_at < DAY_SECONDS]
        self._paid_at = {account: paid_at for account, paid_at in self._paid_at.items() if now - paid_at < DAY_SECONDS}
        account = to_checksum_address(request.account)
        hot_key = to_checksum_address(request.hot_key)
        reserve = gas_reserve(self._chain)
        keys_low_on_gas = [key for key in sorted({account, hot_key}) if self._chain.gas_balance(key) < reserve]
        paid_at = self._paid_at.get(account)
        if paid_at is not None and not keys_low_on_gas:
            # Somebody else may have asked for this account. While the money is still there, the request succeeds.
            if self._chain.token.balance_of(account) >= self._amount:
                return
            raise _build_refusal(f"the account {account} has had its test tokens for today", since=now - paid_at)
        is_verifier = self._is_verifier(account, hot_key)
        if not is_verifier:
            self._check_daily_limits(client, now)
        faucet_key = self._reload_key()
        spare = self._chain.gas_balance(self._sender.address)
        if not is_verifier:
            spare -= faucet_key.cap // 2  # Half of the daily gas is reserved for verifiers.
        if spare < _compute_cost(faucet_key.cap, reserve, num_keys=len(keys_low_on_gas)):
            since = self._chain.head_time() - faucet_key.refilled_at
            raise _build_refusal("the faucet has given all its gas for today", since=since)
        self._payouts.append(_Payout(now, client.ip))
        gifts = dict.fromkeys(keys_low_on_gas, _compute_gift(faucet_key.cap, reserve))
        self._send(gifts, minted_for=account if paid_at is None else None)  # A second payout in a day is only gas.
        self._paid_at.setdefault(account, now)

    def _reload_key(self) -> FaucetKey:
        """Read the key's file again, because each refill updates it. If that fails, return the previous content."""
        with suppress(ConfigError, OSError):
            self._faucet_key = FaucetKey.load(self._key_file)
        return self._faucet_key

    def _is_verifier(self, account: str, hot_key: str) -> bool:
        return self._chain.registry.is_admitted(account) and self._chain.vault.get_account(account).hot_key == hot_key

    def _check_daily_limits(self, client: ClientAddress, now: float) -> None:
        client_payouts = [payout for payout in self._payouts if payout.ip == client.ip]
        if len(client_payouts) >= self._settings.faucet_address_payouts and not client.is_exempt:
            reason = f"your address has used the faucet {len(client_payouts)} times today"
            raise _build_refusal(reason, since=now - client_payouts[0].paid_at)
        if len(self._payouts) >= self._settings.faucet_payouts:
            raise _build_refusal(
                "the faucet has given all that it gives in a day", since=now - self._payouts[0].paid_at
            )

    def _send(self, gifts: dict[str, int], *, minted_for: str | None) -> None:
        """Send gas by address, and mint the daily amount. The transactions go out together, to fit in one block."""
        transactor = self._sender.transactor
        with ThreadPoolExecutor() as threads:
            sending = [threads.submit(transactor.send_coin, address, wei) for address, wei in gifts.items()]
            if minted_for is not None:
                mint = self._sender.token.functions.faucet(minted_for, self._amount)
                sending.append(threads.submit(transactor.send, mint, intent="mint test tokens"))
        try:
            for transaction in sending:
                transaction.result()
        except TransactionRejectedError:
            raise HTTPException(
                422, "the chain refuses a payment to these addresses; name those of your keys"
            ) from None


def _compute_gift(cap: int, reserve: int) -> int:
    return max(2 * reserve, cap // _GIFTS_PER_CAP)


def _compute_cost(cap: int, reserve: int, *, num_keys: int) -> int:
    """Return the most wei that a payout with gas for `num_keys` keys takes from the faucet."""
    return num_keys * _compute_gift(cap, reserve) + reserve // _RESERVE_PER_FEES


def _build_refusal(reason: str, *, since: float) -> HTTPException:
    """Return the refusal for a daily limit whose oldest payout was `since` seconds ago."""
    seconds = max(1, math.ceil(DAY_SECONDS - since))
    hours, minutes = divmod(math.ceil(seconds / 60), 60)
    return HTTPException(429, f"{reason}; come again in {hours} h {minutes} min", {"Retry-After": str(seconds)})
