"""Mints test tokens and gas through the development RPC methods of an Anvil or Hardhat node."""

import secrets
from collections.abc import Mapping, Sequence
from typing import Final

from web3 import Web3
from web3.exceptions import TimeExhausted
from web3.types import TxParams, Wei

from sentinel_market.network.chain.abis import bind_in_range, encode_call, load_contract
from sentinel_market.network.chain.reverts import decode_revert
from sentinel_market.network.chain.rpc import FallbackProvider, RevertError
from sentinel_market.network.manifest import Network
from sentinel_market.utils.errors import ChainMismatchError, ChainUnavailableError

GAS_GIFT_WEI: Final = 10 * 10**18
_MINING_SECONDS: Final = 20


class Minter:
    """Funds accounts on a test chain, at nobody's cost.

    Raises:
        ChainMismatchError: The node is neither Anvil nor Hardhat.
    """

    def __init__(self, urls: Sequence[str]) -> None:
        self.provider = FallbackProvider(urls, timeout=60)
        if not self.provider.w3.client_version.lower().startswith(("anvil", "hardhat")):
            raise ChainMismatchError(f"{self.provider.hosts} is not a local test chain, so it cannot mint test funds")

    def fund(self, network: Network, *, gas: Sequence[str] = (), amounts: Mapping[str, int] | None = None) -> None:
        """Send the native token to each address in `gas`, and mint `amounts` of TEST in base units.

        Raises:
            TransactionRejectedError: The chain refuses a payment.
        """
        token = load_contract("Token", network.contracts["Token"])
        try:
            for address in gas:
                self.give_gas(address)
            for account, amount in (amounts or {}).items():
                call = bind_in_range(token.functions.faucet, account, amount)
                self._send({"to": token.address, "data": encode_call(call)})
        except RevertError as error:
            raise decode_revert(error.data, intent="use the faucet", fallback=str(error)) from None

    def give_gas(self, address: str) -> None:
        """Fund an address with the native token."""
        self._send({"to": Web3.to_checksum_address(address), "value": Wei(GAS_GIFT_WEI)})

    def _send(self, fields: TxParams) -> None:
        """Send a transaction from a random address, so that no other thread shares its nonce."""
        sender = "0x" + secrets.token_hex(20)
        self.provider.request("hardhat_setBalance", sender, hex(2 * GAS_GIFT_WEI))  # Anvil has these methods too.
        self._send_as(sender, fields)

    def _send_as(self, sender: str, fields: TxParams) -> None:
        """Send a transaction without the sender's key, and return when it is mined."""
        eth = self.provider.w3.eth
        transaction: TxParams = {**fields, "from": Web3.to_checksum_address(sender)}
        eth.call(transaction)  # Anvil would mine a transaction that reverts.
        self.provider.request("hardhat_impersonateAccount", sender)
        tx_hash = eth.send_transaction(transaction)
        self.provider.request("hardhat_stopImpersonatingAccount", sender)
        try:
            eth.wait_for_transaction_receipt(tx_hash, timeout=_MINING_SECONDS, poll_latency=0.02)
        except TimeExhausted:
            raise ChainUnavailableError(
                f"the test chain has mined no block for {_MINING_SECONDS} s; try again"
            ) from None
