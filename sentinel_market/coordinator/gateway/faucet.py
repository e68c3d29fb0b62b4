"""The faucet of a test network, behind `POST /faucet`. It gives test funds to an account, and gas to both of its keys.

Daily limits apply per account, per IP address and in total, and are counted in memory. Anyone can name any account,
which is harmless: the account gets the funds, its keys still get gas when they need it, and its owner is not refused
while the funds are there.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from fastapi import HTTPException

from sentinel_market.coordinator.gateway.addresses import ClientAddress
from sentinel_market.coordinator.settings import GatewaySettings
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.testnet.minter import GAS_GIFT_WEI, Minter
from sentinel_market.network.transport.api import FaucetRequest
from sentinel_market.protocol.signing import to_checksum_address
from sentinel_market.utils.errors import ChainMismatchError, TransactionRejectedError

log = logging.getLogger(__name__)

DAILY_AMOUNT: Final = 100
"""An account gets this much of the currency once a day."""
LOW_GAS_WEI: Final = GAS_GIFT_WEI // 10
DAY_SECONDS: Final = 86_400


@dataclass(frozen=True)
class _Payout:
    paid_at: float
    ip: str


class Faucet:
    """Pays out test tokens and gas. One thread serves the requests in turn."""

    def __init__(self, chain: ChainClient, settings: GatewaySettings) -> None:
        self._chain = chain
        self._settings = settings
        self._amount = DAILY_AMOUNT * 10**chain.network.decimals
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="faucet")
        self._payouts: list[_Payout] = []
        self._paid_at: dict[str, float] = {}

    def close(self) -> None:
        """Cancel the queued requests."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def pay_in_thread(self, request: FaucetRequest, client: ClientAddress) -> None:
        """Call `pay` on the faucet's thread."""
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(self._thread, lambda: self.pay(request, client, now=time.monotonic()))

    def pay(self, request: FaucetRequest, client: ClientAddress, *, now: float) -> None:
        """Send test tokens to an account once a day, and gas to the keys that are low on it. Raises HTTPException."""
        self._payouts = [payout for payout in self._payouts if now - payout.paid_at < DAY_SECONDS]
        self._paid_at = {account: paid_at for account, paid_at in self._paid_at.items() if now - paid_at < DAY_SECONDS}
        account, hot_key = (to_checksum_address(key) for key in (request.account, request.hot_key))
        keys_low_on_gas = [key for key in sorted({account, hot_key}) if self._chain.gas_balance(key) < LOW_GAS_WEI]
        paid_at = self._paid_at.get(account)
        if paid_at is not None and not keys_low_on_gas:
            # Somebody else may have asked for this account. While the money is still there, the request succeeds.
            if self._chain.token.balance_of(account) >= self._amount:
                return
            raise _build_refusal(f"the account {account} has had its test money for today", since=now - paid_at)
        self._check_daily_limits(client, now)
        self._payouts.append(_Payout(now, client.ip))
        amounts = {account: self._amount} if paid_at is None else {}  # A second payout in a day is only gas.
        self._fund(keys_low_on_gas, amounts)
        self._paid_at.setdefault(account, now)

    def _check_daily_limits(self, client: ClientAddress, now: float) -> None:
        client_payouts = [payout for payout in self._payouts if payout.ip == client.ip]
        if len(client_payouts) >= self._settings.faucet_address_payouts and not client.is_exempt:
            reason = f"your address has used the faucet {len(client_payouts)} times today"
            raise _build_refusal(reason, since=now - client_payouts[0].paid_at)
        if len(self._payouts) >= self._settings.faucet_payouts:
            raise _build_refusal(
                "the faucet has given all that it gives in a day", since=now - self._payouts[0].paid_at
            )

    def _fund(self, keys_low_on_gas: Sequence[str], amounts: dict[str, int]) -> None:
        try:
            self._minter.fund(self._chain.network, gas=keys_low_on_gas, amounts=amounts)
        except TransactionRejectedError:
            raise HTTPException(
                422, "the chain refuses a payment to these addresses; name those of your keys"
            ) from None
        except ChainMismatchError as error:
            log.error("The faucet cannot work: %s", error)
            raise HTTPException(503, "the faucet does not work on this chain; tell the operator") from None

    @cached_property
    def _minter(self) -> Minter:
        return Minter(self._chain.network.rpc)


def _build_refusal(reason: str, *, since: float) -> HTTPException:
    """Return the refusal for a daily limit whose oldest payout was `since` seconds ago."""
    seconds = math.ceil(DAY_SECONDS - since)
    hours, minutes = divmod(math.ceil(seconds / 60), 60)
    return HTTPException(429, f"{reason}; come again in {hours} h {minutes} min", {"Retry-After": str(seconds)})
