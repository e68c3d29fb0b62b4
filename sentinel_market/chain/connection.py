"""The HTTP connection over which `rpc.py` talks to one RPC endpoint. It limits the time and the size of each answer.

It uses `http.client`, because `httpx` takes several times the CPU for a request.
"""

from __future__ import annotations

import socket
import ssl
import threading
import weakref
import zlib
from base64 import b64encode
from contextlib import suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Final
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit

from sentinel_market.config.proxy import find_proxy, host_and_port
from sentinel_market.config.tls import client_context

FAILURES: Final = (OSError, HTTPException, ValueError, zlib.error)
"""The errors that a connection can raise. Their text may contain the URL."""
MAX_ANSWER_BYTES: Final = 32 << 20


class AnswerTooLargeError(ValueError):
    """An answer has more than MAX_ANSWER_BYTES."""


class Connection:
    """A connection for one thread. It stays open between requests, and follows no redirect.

    Args:
        certificate: The only TLS certificate (PEM) that the server may show. None trusts public authorities.
    """

    def __init__(self, url: str, certificate: str | None = None) -> None:
        target = urlsplit(url)
        self._path = (target.path or "/") + (f"?{target.query}" if target.query else "")
        self._headers = {"Content-Type": "application/json", "Accept-Encoding": "gzip", "User-Agent": "sentinel"}
        self._headers |= _build_auth_header(target, "Authorization")

        proxy = find_proxy(target)
        host = host_and_port(proxy or target)
        self._http: HTTPConnection
        if target.scheme == "https":
            self._http = HTTPSConnection(host, context=client_context(certificate))
            if proxy is not None:  # The proxy opens a tunnel (CONNECT), and TLS runs through it to the endpoint.
                self._http.set_tunnel(host_and_port(target), headers=_build_auth_header(proxy, "Proxy-Authorization"))
        else:
            self._http = HTTPConnection(host)
            if proxy is not None:  # The proxy forwards each request, so it needs the whole URL.
                self._path = f"http://{host_and_port(target)}{self._path}"
                self._headers |= _build_auth_header(proxy, "Proxy-Authorization")
        weakref.finalize(self, self._http.close)

    def post(self, body: bytes, timeout: float) -> tuple[int, bytes]:
        """Return the status and the content of the answer. If an old connection breaks, the request is sent again."""
        self._http.timeout = timeout
        was_open = self._http.sock is not None
        try:
            if not was_open:
                self._connect()
            return self._exchange(body, timeout)
        except BaseException as error:
            self._http.close()  # Otherwise the next request would get this answer.
            # Servers close idle connections. The retry opens a new connection, so there is at most one retry.
            if was_open and isinstance(error, (ConnectionError, ssl.SSLError)):
                return self.post(body, timeout)
            raise

    def _connect(self) -> None:
        try:
            self._http.connect()
        except TimeoutError:  # TimeoutError is reserved for a server that connects and does not answer.
            raise ConnectionError("timed out") from None

    def _exchange(self, body: bytes, timeout: float) -> tuple[int, bytes]:
        # The socket's timeout starts again with each byte, so a timer bounds the whole answer.
        expired = threading.Event()
        timer = threading.Timer(timeout, _interrupt, (self._http.sock, expired))
        timer.daemon = True
        timer.start()
        try:
            self._http.request("POST", self._path, body, self._headers)
            with self._http.getresponse() as answer:
                content = answer.read(MAX_ANSWER_BYTES + 1)
        finally:
            timer.cancel()
            if expired.is_set():
                raise TimeoutError("timed out")
        if len(content) <= MAX_ANSWER_BYTES and answer.getheader("Content-Encoding") == "gzip":
            # wbits=31 selects the gzip format. The limit keeps a small answer from unpacking to a huge one.
            content = zlib.decompressobj(wbits=31).decompress(content, MAX_ANSWER_BYTES + 1)
        if len(content) > MAX_ANSWER_BYTES:
            raise AnswerTooLargeError
        return answer.status, content


def _interrupt(connection: socket.socket, expired: threading.Event) -> None:
    expired.set()
    with suppress(OSError):
        # Bypass `SSLSocket.shutdown`, which is not thread-safe.
        socket.socket.shutdown(connection, socket.SHUT_RDWR)


def _build_auth_header(url: SplitResult, header: str) -> dict[str, str]:
    login = url.netloc.rpartition("@")[0]
    return {header: f"Basic {b64encode(unquote_to_bytes(login)).decode()}"} if login else {}
