"""Transfer large blobs directly to and from S3, with presigned URLs from the coordinator.

`client.py` tries this first, and falls back to the coordinator. The access token is never sent to these URLs. A hostile
coordinator could name an address in the client's private network (SSRF), so `may_follow` checks each URL first.
"""

from __future__ import annotations

import ipaddress
import math
import re
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Final
from urllib.parse import urlsplit

from sentinel_market.network.transport.api import SIGNED_UPLOAD_HEADERS
from sentinel_market.network.transport.http import HttpClient
from sentinel_market.utils.errors import SentinelError
from sentinel_market.utils.settings import is_loopback

_PAUSE_SECONDS: Final = 600
_MAX_IDLE_SECONDS: Final = 20
_URL: Final = re.compile(r"(https?://(?:[A-Za-z0-9.-]{1,253}|\[[0-9a-fA-F:]{2,39}\])(?::[0-9]{1,5})?)(/[!-~]*)")


def may_follow(origin: str, coordinator_url: str) -> bool:
    """Return whether a client may send a request to an origin (`scheme://host:port`) that its coordinator has named.

    Three kinds are allowed: the coordinator's own origin, loopback if the coordinator is on loopback too, and HTTPS to
    a public address. DNS can give another address after this check, but the host must still show a valid certificate.
    """
    try:
        target = urlsplit(origin)
        coordinator = urlsplit(coordinator_url)
        host = target.hostname or ""
        if _is_same_origin(origin, coordinator_url) or (is_loopback(host) and is_loopback(coordinator.hostname or "")):
            return True
        if target.scheme != "https":
            return False
        addresses = socket.getaddrinfo(host, target.port, type=socket.SOCK_STREAM)
        return all(ipaddress.ip_address(address[0]).is_global for *_, address in addresses)
    except (OSError, ValueError):
        return False


def _is_same_origin(first: str, second: str) -> bool:
    return urlsplit(first)[:2] == urlsplit(second)[:2]


class SignedUrlClient:
    """A thread-safe client of presigned URLs, with a circuit breaker: after a failure, blobs use the coordinator.

    Args:
        tls: The trust store for the coordinator's own address. Other hosts need a certificate of a public authority.
    """

    def __init__(self, coordinator_url: str, *, timeout: float, tls: ssl.SSLContext | None) -> None:
        self._coordinator_url = coordinator_url
        self._timeout = min(timeout, _MAX_IDLE_SECONDS)
        self._tls = tls
        self._paused_until = -math.inf
        self._active_clients: set[HttpClient] = set()

    @property
    def is_paused(self) -> bool:
        """Whether presigned URLs have recently failed, or were not offered."""
        return time.monotonic() < self._paused_until

    def pause(self) -> None:
        """Disable presigned URLs for ten minutes."""
        self._paused_until = time.monotonic() + _PAUSE_SECONDS

    def close(self) -> None:
        """Abort the transfers that are in progress."""
        for client in list(self._active_clients):
            client.close()

    def transfer(
        self,
        method: str,
        url: str,
        *,
        body: bytes | None = None,
        max_bytes: int,
        pause: Callable[[int], None] | None = None,
    ) -> bytes | None:
        """Send a request and return the body of its answer. Return None if the URL is not allowed, or if it fails."""
        match = _URL.fullmatch(url)
        response = None
        if match is not None and may_follow(match[1], self._coordinator_url):
            origin, path = match.groups()
            tls = self._tls if _is_same_origin(origin, self._coordinator_url) else None
            headers = SIGNED_UPLOAD_HEADERS if method == "PUT" else {}
            with suppress(SentinelError), closing(HttpClient(origin, timeout=self._timeout, tls=tls)) as client:
                self._active_clients.add(client)
                try:
                    response = client.request(
                        method, path, headers=headers, body=body, max_bytes=max_bytes, pause=pause
                    )
                finally:
                    self._active_clients.discard(client)
        if response is None or response.status != 200 or response.body is None:
            self.pause()
            return None
        return response.body
