"""The health check of a coordinator."""

from __future__ import annotations

from contextlib import closing
from typing import Final

from sentinel_market.network.transport.http import HttpClient
from sentinel_market.network.transport.tls import client_context
from sentinel_market.utils.errors import ConfigError, CoordinatorUnavailableError, ProtocolMismatchError
from sentinel_market.utils.text import escape_controls

_TIMEOUT_SECONDS: Final = 5


def find_coordinator_problem(url: str, certificate: str | None = None) -> str | None:
    """Run the health check, and return the error message or None. `certificate` is the pinned one (PEM)."""
    try:
        tls = client_context(certificate)
        with closing(HttpClient(url, timeout=_TIMEOUT_SECONDS, tls=tls, is_coordinator=True)) as http:
            response = http.request("GET", "/healthz", headers={})
    except (ConfigError, CoordinatorUnavailableError, ProtocolMismatchError) as error:
        return str(error)
    reason = escape_controls((response.body or b"").decode(errors="replace")[:300])
    return None if response.status == 200 else f"the coordinator at {url} is unhealthy ({response.status}): {reason}"


def coordinator_answers(url: str, certificate: str | None = None) -> bool:
    """Return whether the coordinator at a URL passes its health check."""
    return find_coordinator_problem(url, certificate) is None
