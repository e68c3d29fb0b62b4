"""Which chain a node is of, and whether it holds the deployment that a network file names."""

from __future__ import annotations

from functools import partial

from sentinel_market.chain.abis import artifact
from sentinel_market.chain.network import Network
from sentinel_market.chain.rpc import FallbackProvider, RpcError
from sentinel_market.errors import ChainMismatch, ChainUnavailable


def chain_id_of(provider: FallbackProvider) -> int:
    """Which chain a node is of; ChainMismatch when it is none."""
    try:
        return int(provider.patiently(partial(provider.ask, "eth_chainId")), 16)
    except RpcError as exc:
        raise ChainMismatch(f"{provider.hosts} is no Ethereum RPC endpoint: {exc}; set SENTINEL_RPC") from None
    except ChainUnavailable as exc:
        raise ChainMismatch(
            f"{exc}. Is the node running? Start a local network with `sentinel net up`, or set SENTINEL_RPC"
        ) from None


def require_ours(provider: FallbackProvider, network: Network) -> None:
    """Raise ChainMismatch unless this is the chain of the network file, with our contracts in our version."""
    _require_version(network)
    found = chain_id_of(provider)
    if found != network.chain_id:
        raise ChainMismatch(
            f"{provider.hosts} is chain {found}, the network file says {network.chain_id}; set SENTINEL_RPC to a node "
            f"of chain {network.chain_id}, or SENTINEL_NETWORK to the file of chain {found}"
        )
    missing = [
        f"{name} ({address})"
        for name, address in network.contracts.items()
        if provider.patiently(partial(provider.ask, "eth_getCode", address, "latest")) == "0x"
    ]
    if missing:
        raise ChainMismatch(
            f"chain {found} at {provider.hosts} holds no code of {', '.join(missing)}; the network file is of another "
            "or older chain: start it again (`sentinel net up`), or set SENTINEL_NETWORK"
        )


def _require_version(network: Network) -> None:
    """An existing token is no contract of ours: it has no version."""
    others = [
        name
        for name, one in network.manifest.contracts.items()
        if one.abi != artifact(name).digest and (name != "Token" or one.abi)
    ]
    if others:
        raise ChainMismatch(
            f"the network was deployed with another version of {', '.join(others)} than this program knows; use "
            "the version of sentinel that it was deployed with, or deploy this one (`sentinel deploy`; local "
            "network: `sentinel net up`)"
        )
