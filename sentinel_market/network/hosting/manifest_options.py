"""The options of `sentinel network up` that go into the manifest."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from sentinel_market.network.manifest import Network
from sentinel_market.utils.amounts import Currency, parse_amount
from sentinel_market.utils.errors import ConfigError

DEFAULT_CONTACT_SECONDS: Final = 60
DEFAULT_GAS_PRICE: Final = "0.03"
DEFAULT_STORAGE_PRICE: Final = "0.001"
"""A little more than object storage costs for a gigabyte and a day, in dollars."""
_MAX_AMOUNT: Final = 2**80


@dataclass(frozen=True, kw_only=True)
class ManifestOptions:
    """The fields of `Manifest` with these names. The prices are decimal numbers of the currency."""

    contact_seconds: int = DEFAULT_CONTACT_SECONDS
    gas_price: str = DEFAULT_GAS_PRICE
    storage_price: str = DEFAULT_STORAGE_PRICE

    def parse_prices(self, currency: Currency) -> tuple[int, int]:
        """Return the gas price and the storage price in base units. Raises ConfigError."""
        gas_price = parse_amount_option("--gas-price", self.gas_price, currency)
        return gas_price, parse_amount_option("--storage-price", self.storage_price, currency)

    def apply(self, network: Network) -> Network:
        """Return the network with these options. Raises ConfigError."""
        gas_price, storage_price = self.parse_prices(network.currency)
        return replace(network, contact_seconds=self.contact_seconds, gas_price=gas_price, storage_price=storage_price)


def parse_amount_option(flag: str, text: str, currency: Currency) -> int:
    """Return an option's amount in base units. The ConfigError names the flag."""
    try:
        amount = parse_amount(text, currency.decimals)
    except ValueError as error:
        raise ConfigError(f"{flag}: {error}; give a number of {currency.symbol}") from None
    if amount >= _MAX_AMOUNT:
        raise ConfigError(f"{flag} {text} is too large; choose less")
    return amount
