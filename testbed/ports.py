"""Free TCP ports for the servers of the laboratory and the tests."""

import secrets

from sentinel_market.network.testnet.process import HOST
from sentinel_market.utils.ports import port_error

_chosen: set[int] = set()
"""No port is returned twice, because a caller may choose several ports before it binds any."""


def find_free_port() -> int:
    """Return a free port below the ephemeral range, so that no outgoing connection takes it before it is used."""
    while True:
        port = 20_000 + secrets.randbelow(12_000)
        if port not in _chosen and not port_error(HOST, port):
            _chosen.add(port)
            return port
