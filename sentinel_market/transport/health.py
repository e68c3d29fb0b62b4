"""The health check of a coordinator."""

from __future__ import annotations

from contextlib import closing
from typing import Final

from sentinel_market.config.tls import client_context
from sentinel_market.transport.http import HttpClient
from sentinel_market.utils.errors import CoordinatorUnavailableError

_TIMEOUT_SECONDS: Final = 5


def coordinator_answers(url: str, certificate: str | None = None) -> bool:
    """Return whether a coordinator runs at a URL. If a certificate (PEM) is given, it must show that one.

    Raises:
        ConfigError: The URL or the proxy is not valid.
        ProtocolMismatchError: The coordinator has another version of the protocol.
    """
    with closing(HttpClient(url, timeout=_TIMEOUT_SECONDS, tls=client_context(certificate))) as http:
        try:
            return http.request("GET", "/healthz", headers={}).status == 200
        except CoordinatorUnavailableError:
            return False
