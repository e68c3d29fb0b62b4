"""The health check of a coordinator."""

from contextlib import closing
from typing import Final

from sentinel_market.network.transport.http import HttpClient
from sentinel_market.network.transport.tls import client_context
from sentinel_market.utils.errors import ConfigError, CoordinatorUnavailableError, ProtocolMismatchError

_TIMEOUT_SECONDS: Final = 5


def find_coordinator_problem(url: str, certificate: str | None = None) -> str | None:
    """Run the health check, and return the error message or None. `certificate` is the pinned one (PEM)."""
    try:
        tls = client_context(certificate)
        with closing(HttpClient(url, timeout=_TIMEOUT_SECONDS, tls=tls, is_coordinator=True)) as http:
            response = http.request("GET", "/healthz", headers={})
    except (ConfigError, CoordinatorUnavailableError, ProtocolMismatchError) as error:
        return str(error)
    if response.status == 200:
        return None
    return f"the coordinator at {url} is unhealthy ({response.status}): {response.reason}"
