"""The HTTP server through which all clients reach the test chain. `anvil.py` answers its requests."""

import threading
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from sentinel_market.network.testnet.process import HOST
from sentinel_market.utils.errors import ChainUnavailableError


class RpcProxy(ThreadingHTTPServer):
    """Serves JSON-RPC on a free port of loopback, in threads of its own, until `close`.

    Args:
        answer: Maps a request body to a response body. ChainUnavailableError becomes status 503.
    """

    request_queue_size = 128

    def __init__(self, answer: Callable[[bytes], bytes]) -> None:
        super().__init__((HOST, 0), _Handler)
        self.answer = answer
        self.url = f"http://{HOST}:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.1,), name="rpc-proxy", daemon=True).start()

    def close(self) -> None:
        """Close the port."""
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: RpcProxy

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def do_POST(self) -> None:
        if "Origin" in self.headers:  # Refuse browsers, so that no web page can control the chain.
            self.send_error(403)
            return
        try:
            body = self.server.answer(self.rfile.read(int(self.headers["Content-Length"])))
        except ChainUnavailableError:
            self.send_error(503)
        except ValueError, TypeError, KeyError:
            self.send_error(400)
        else:
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Keep no access log."""
