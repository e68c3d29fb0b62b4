"""Run a coordinator under uvicorn."""

from __future__ import annotations

import contextlib
import socket

import uvicorn
from sqlalchemy.exc import DatabaseError

from sentinel_market.chain.client import ChainClient
from sentinel_market.coordinator.app import SECURITY_HEADERS, create_app
from sentinel_market.coordinator.chain_cache import ChainCache
from sentinel_market.coordinator.service import Coordinator
from sentinel_market.coordinator.settings import CoordinatorSettings
from sentinel_market.errors import ConfigError
from sentinel_market.transport.api import KEEP_ALIVE_SECONDS


class CoordinatorServer(uvicorn.Server):
    """A coordinator that listens already. Port 0 chooses a free port.

    Raises:
        ConfigError: The port is taken, or the folder cannot be used.
    """

    def __init__(self, chain: ChainClient, settings: CoordinatorSettings, *, host: str, port: int) -> None:
        cache = ChainCache(chain)
        chain.stop_waiting()  # The cache tries again by itself, and uses its last values in the meantime.
        self._socket = _listen(host, port)
        self.port: int = self._socket.getsockname()[1]
        try:
            self._coordinator = Coordinator(cache, settings)
        except (OSError, DatabaseError) as error:
            self._socket.close()
            reason = error.strerror if isinstance(error, OSError) else error.orig
            raise ConfigError(
                f"the coordinator cannot use the folder {settings.directory}: {reason}; choose another with --dir"
            ) from None
        config = uvicorn.Config(
            create_app(self._coordinator),
            ws="none",
            log_config=None,
            log_level="error",
            access_log=False,
            proxy_headers=False,
            server_header=False,
            headers=SECURITY_HEADERS,
            timeout_keep_alive=KEEP_ALIVE_SECONDS,
            timeout_graceful_shutdown=2,
        )
        super().__init__(config)

    def serve_until_stopped(self) -> None:
        """Serve until SIGTERM or Ctrl-C comes, or until another thread sets `should_exit`."""
        try:
            with contextlib.suppress(KeyboardInterrupt):
                self.run([self._socket])
        finally:
            self._coordinator.chain.close()
            self._coordinator.database.close()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Answer the long polls first, because uvicorn waits for all requests."""
        self._coordinator.end_long_polls()
        await super().shutdown(sockets)


def _listen(host: str, port: int) -> socket.socket:
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except (OSError, OverflowError) as error:
        raise ConfigError(
            f"the coordinator cannot listen on port {port} of {host}: {str(error).partition(' (while')[0]}; "
            "stop the program that uses it, or choose another with --port"
        ) from None
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # Connections inherit this.
    return listener
