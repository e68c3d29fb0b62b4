"""The network file. It says how to reach a chain and a coordinator, and where the contracts are."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Final

from pydantic import AfterValidator, ConfigDict, Field, TypeAdapter, ValidationError, with_config

from sentinel_market.amounts import TEST_CURRENCY, Currency, use_currency
from sentinel_market.chain.abis import CONTRACTS
from sentinel_market.config.settings import Settings, host_of
from sentinel_market.errors import ConfigError
from sentinel_market.machine import write_whole
from sentinel_market.protocol.signing import checksum_address
from sentinel_market.text import escape_controls

MAX_FILE_BYTES: Final = 64 * 1024
SYMBOL_PATTERN: Final = r"^[A-Za-z0-9.$_-]{1,16}$"


def _require_all_contracts(contracts: dict[str, str]) -> dict[str, str]:
    if sorted(contracts) != sorted(CONTRACTS):
        raise ValueError(f"it must name {', '.join(CONTRACTS)}")
    return {name: checksum_address(bytes.fromhex(address[2:])) for name, address in contracts.items()}


_Url = Annotated[str, Field(pattern=r"^https?://[!-~]+$")]
_Address = Annotated[str, Field(pattern=r"^0x[0-9a-fA-F]{40}$")]


@with_config(ConfigDict(strict=True, extra="forbid"))
@dataclass(frozen=True, kw_only=True)
class Network:
    """One deployment of the contracts, and the ways to it.

    Attributes:
        rpc: The URLs of the chain's nodes. They may contain API keys.
        abi_version: The version of the contracts' interface that was deployed.
        deployed_block: The contracts have no events before this block.
        confirmations: A block counts when so many blocks follow it.
        poll_seconds: How often programs poll the chain. It is about the time of a block.
        local: Whether this is a throwaway chain, with a faucet and weak keystores.
    """

    rpc: Annotated[tuple[_Url, ...], Field(min_length=1)] = field(repr=False)
    chain_id: Annotated[int, Field(ge=1, lt=2**64)]
    contracts: Annotated[dict[str, _Address], AfterValidator(_require_all_contracts)]
    abi_version: str
    deployed_block: Annotated[int, Field(ge=0, lt=2**63)] = 0
    symbol: Annotated[str, Field(pattern=SYMBOL_PATTERN)] = TEST_CURRENCY.symbol
    decimals: Annotated[int, Field(ge=0, le=36)] = TEST_CURRENCY.decimals
    coordinator: _Url | None = None
    confirmations: Annotated[int, Field(ge=0, le=10_000)] = 0
    poll_seconds: Annotated[float, Field(ge=0.05, le=60)] = 2.0
    local: bool = False

    @property
    def currency(self) -> Currency:
        """The currency of stake and pay."""
        return Currency(self.symbol, self.decimals)

    def redacted(self) -> Network:
        """Return a copy that anybody may see. It keeps only the hosts of the RPC endpoints."""
        return replace(self, rpc=tuple(map(host_of, self.rpc)))

    def require_coordinator(self) -> str:
        """Return the coordinator's URL. Raises ConfigError if there is none."""
        if self.coordinator is None:
            raise ConfigError("no coordinator is known: set SENTINEL_COORDINATOR or name one in the network file")
        return self.coordinator

    def save(self, path: Path) -> None:
        """Write the network file."""
        write_whole(path, _ADAPTER.dump_json(self, indent=2) + b"\n")


_ADAPTER: Final = TypeAdapter(Network)


def parse_network(content: bytes, source: str) -> Network:
    """Parse a network file. The ConfigError names `source` and all that is wrong."""
    if len(content) > MAX_FILE_BYTES:
        raise ConfigError(f"{source} is too large for a network file")
    try:
        return _ADAPTER.validate_json(content)
    except ValidationError as error:
        problems = [
            f"{'.'.join(map(str, problem['loc'])) or 'the file'}: {problem['msg']}" for problem in error.errors()[:5]
        ]
        raise ConfigError(
            f"the network file {source} is wrong ({escape_controls('; '.join(problems))}); get it again from the "
            "network's operator, or start a local network with `sentinel network up`"
        ) from None


def load_network(path: Path) -> Network:
    """Read a network file. Raises ConfigError."""
    try:
        with path.open("rb") as file:
            return parse_network(file.read(MAX_FILE_BYTES + 1), str(path))
    except FileNotFoundError:
        raise ConfigError(
            f"there is no network file {path}; start a local network with `sentinel network up`, join one with "
            "`sentinel network join FILE`, or set SENTINEL_NETWORK"
        ) from None
    except OSError as error:
        raise ConfigError(f"cannot read the network file {path}: {error.strerror}") from None


def network_in_use(settings: Settings) -> Network:
    """Return the network with the overrides of the settings. Amounts are in its currency from now on."""
    network = load_network(settings.network_file)
    use_currency(network.currency)
    return replace(
        network,
        rpc=settings.rpc or network.rpc,
        coordinator=settings.coordinator or network.coordinator,
        confirmations=network.confirmations if settings.confirmations is None else settings.confirmations,
    )
