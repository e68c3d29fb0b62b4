"""HTTP to one RPC endpoint. ``requests`` and ``httpx`` take several times the CPU of ``http.client`` for a request."""

from __future__ import annotations

import gzip
import ssl
import weakref
import zlib
from base64 import b64encode
from functools import cache
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Final
from urllib.parse import unquote_to_bytes, urlsplit

import certifi

FAILURES: Final = (OSError, HTTPException, ValueError, EOFError, zlib.error)
"""What a connection raises. The text may hold the URL."""


class Connection:
    """Stays open between requests. For one thread. It uses no proxy and follows no redirect."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        login, _, host = parts.netloc.rpartition("@")
        self._http = HTTPSConnection(host, context=_tls()) if parts.scheme == "https" else HTTPConnection(host)
        weakref.finalize(self, self._http.close)
        self._path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        self._headers = {"Content-Type": "application/json", "Accept-Encoding": "gzip", "User-Agent": "sentinel"}
        if login:
            self._headers["Authorization"] = f"Basic {b64encode(unquote_to_bytes(login)).decode()}"

    def post(self, body: bytes, timeout: float) -> tuple[int, bytes]:
        """Status and content of the answer. The request may arrive twice."""
        self._http.timeout, was_open = timeout, self._http.sock is not None
        try:
            if not was_open:
                self._connect()
            self._http.request("POST", self._path, body, self._headers)
            with self._http.getresponse() as answer:
                content = answer.read()
        except BaseException as error:
            self._http.close()  # or the next request would get this one's answer
            if was_open and isinstance(error, (ConnectionError, ssl.SSLError)):  # servers close idle connections
                return self.post(body, timeout)
            raise
        return answer.status, gzip.decompress(content) if answer.getheader("Content-Encoding") == "gzip" else content

    def _connect(self) -> None:
        try:
            self._http.connect()
        except TimeoutError:  # that is kept for a server that is there and does not answer
            raise ConnectionError("timed out") from None


@cache
def _tls() -> ssl.SSLContext:
    return ssl.create_default_context(cafile=certifi.where())
