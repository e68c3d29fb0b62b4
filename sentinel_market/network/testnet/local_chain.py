"""Control a Hardhat or Anvil node through its development RPC methods.

Local networks, the faucet and tests use it to deploy the contracts, fund accounts and advance the clock.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, Final

from web3 import Web3
from web3.contract.contract import ContractFunction
from web3.exceptions import TimeExhausted
from web3.types import TxParams, Wei

from sentinel_market.network.chain.abis import encode_call, load_contract, require_in_range
from sentinel_market.network.chain.deployer import (
    ACCEPTANCE_SECONDS,
    MIN_HOLD_SECONDS,
    DeploymentParameters,
    deploy_contracts,
)
from sentinel_market.network.chain.reverts import decode_revert
from sentinel_market.network.chain.rpc import FallbackProvider, RevertError
from sentinel_market.network.manifest import Network
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.utils.amounts import TEST_CURRENCY, Currency
from sentinel_market.utils.errors import ChainMismatchError, ChainUnavailableError

POLL_SECONDS: Final = 1.0
GAS_GIFT_WEI: Final = 10 * 10**18
_MINING_SECONDS: Final = 20


class LocalChain:
    """A test node, which can deploy for free, mint test funds and advance the clock.

    Raises:
        ChainMismatchError: The node is neither Hardhat nor Anvil.
    """

    def __init__(self, urls: Sequence[str]) -> None:
        self.provider = FallbackProvider(urls, timeout=60)
        self._eth = self.provider.w3.eth
        self._load_contract = lru_cache(maxsize=8)(partial(load_contract, self.provider.w3))
        version = str(self.provider.w3.client_version).lower()
        self._is_anvil = version.startswith("anvil")
        if not self._is_anvil and "hardhat" not in version:
            raise ChainMismatchError(f"{self.provider.hosts} is not a local test chain, so it cannot mint test funds")
        self.accounts = list(self._eth.accounts)

    def rpc(self, method: str, *params: Any) -> Any:
        """Send one raw request."""
        return self.provider.request(method, *params)

    def deploy(
        self,
        *,
        owner: str | None = None,
        coordinator: str | None = None,
        coordinator_account: str | None = None,
        decimals: int = TEST_CURRENCY.decimals,
        min_stake: int | None = None,
        min_deposit: int | None = None,
        countersignatures: int = 1,
        acceptance_period: int = ACCEPTANCE_SECONDS,
        min_hold_period: int = MIN_HOLD_SECONDS,
        grace_period: int = 20 * 60,
        slashable_period: int = 40 * 60,
    ) -> Network:
        """Deploy the contracts, with no verifier admitted yet. `deployment.Deployment` explains the arguments.

        Args:
            owner: The account that admits and removes verifiers. The default is an account of the node.
            coordinator: The coordinator's URL, for the network file.
            coordinator_account: The recipient of the coordinator's fee of 2 %. The default is an account of the node.
            min_stake: In base units. The default is 1 TEST.
            min_deposit: In base units. The default is 0.01 TEST.
        """
        parameters = DeploymentParameters(
            owner=owner or self.accounts[-2],
            min_stake=10**decimals if min_stake is None else min_stake,
            min_deposit=10**decimals // 100 if min_deposit is None else min_deposit,
            countersignatures=countersignatures,
            acceptance_period=acceptance_period,
            min_hold_period=min_hold_period,
            grace_period=grace_period,
            slashable_period=slashable_period,
            coordinator=coordinator_account or self.accounts[-1],
            coordinator_fee_bps=200,
            currency=Currency(TEST_CURRENCY.symbol, decimals),
        )
        key = SigningKey(secrets.token_bytes(32))
        self.give_gas(key.address)
        network = deploy_contracts(self.provider.urls, parameters, key=key)
        return replace(network, coordinator=coordinator, poll_seconds=POLL_SECONDS)

    def admit(self, network: Network, account: str) -> None:
        """Admit a verifier. The node impersonates the owner, so its key is not needed. The owner needs gas."""
        registry = self._load_contract("VerifierRegistry", network.contracts["VerifierRegistry"]).functions
        self._send_as(registry.owner().call(), _build_transaction(registry.admit(account)))

    def fund(self, network: Network, *, gas: Sequence[str] = (), amounts: Mapping[str, int] | None = None) -> None:
        """Send the native token to each address in `gas`, and mint `amounts` of TEST in base units."""
        for address in gas:
            self.give_gas(address)
        token = self._load_contract("Token", network.contracts["Token"])
        for account, amount in (amounts or {}).items():
            require_in_range(token.functions.faucet.abi, account, amount)
            self._send(_build_transaction(token.functions.faucet(account, amount)))

    def register_hot_key(self, network: Network, account: str, hot_key: str) -> None:
        """Register a hot key, which signs for the account, with a stake limit of zero.

        The node impersonates the account, so its key is not needed. The account needs gas.
        """
        vault = self._load_contract("StakeVault", network.contracts["StakeVault"])
        self._send_as(account, _build_transaction(vault.functions.setHotKey(hot_key, 0)))

    def advance_time(self, seconds: int) -> None:
        """Move the chain's clock, and mine a block with the new time."""
        self.rpc("evm_increaseTime", seconds)
        self.rpc("evm_mine")

    def give_gas(self, address: str) -> None:
        """Fund an address with the native token."""
        self._send({"to": Web3.to_checksum_address(address), "value": Wei(GAS_GIFT_WEI)})

    def _send(self, fields: TxParams) -> None:
        """Send a transaction from a prefunded or impersonated account, and wait until it is mined."""
        try:
            if self._is_anvil:
                # Anvil may have no accounts, so impersonate a random address. Then no other thread shares the nonce.
                sender = "0x" + secrets.token_hex(20)
                self.rpc("anvil_setBalance", sender, hex(2 * GAS_GIFT_WEI))
                self._send_as(sender, fields)
            else:
                self._eth.send_transaction({**fields, "from": secrets.choice(self.accounts)})
        except RevertError as error:
            raise decode_revert(error.data, intent="use the faucet", fallback=str(error)) from None

    def _send_as(self, sender: str, fields: TxParams) -> None:
        transaction: TxParams = {**fields, "from": Web3.to_checksum_address(sender)}
        self._eth.call(transaction)  # Anvil would mine a transaction that reverts.
        self.rpc("hardhat_impersonateAccount", sender)
        tx_hash = self._eth.send_transaction(transaction)
        self.rpc("hardhat_stopImpersonatingAccount", sender)
        try:
            self._eth.wait_for_transaction_receipt(tx_hash, timeout=_MINING_SECONDS, poll_latency=0.02)
        except TimeExhausted:
            raise ChainUnavailableError(
                f"the test chain has mined no block for {_MINING_SECONDS} s; try again"
            ) from None


def _build_transaction(call: ContractFunction) -> TxParams:
    return {"to": call.address, "data": encode_call(call)}
