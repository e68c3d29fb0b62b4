"""Connect to the coordinator that a network's manifest names."""

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.signing import SigningKey


def connect_coordinator(
    chain: ChainClient, key: SigningKey | None = None, *, account: str | None = None
) -> CoordinatorClient:
    """Return a client of the network's coordinator that trusts only its certificate. Raises ConfigError."""
    url = chain.network.require_coordinator()
    certificate = chain.network.certificate
    return CoordinatorClient(
        url, chain.domain, key, account=account, certificate=certificate, store_url=chain.network.store_url
    )
