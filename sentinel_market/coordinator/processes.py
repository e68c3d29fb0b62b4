"""Runs several coordinator processes on one port, for `sentinel run coordinator --processes N`.

The parent opens the port, forks the processes and only watches them. They share the database, the rate limits and the
metrics. When one of them ends, all do, so that a service manager restarts the whole.
"""

from __future__ import annotations

import logging
import multiprocessing
import multiprocessing.connection
import signal
import tempfile
import threading
from functools import partial
from typing import Final

from sentinel_market.coordinator.gateway.metrics import share_metrics
from sentinel_market.coordinator.gateway.rate_limiter import allocate_buckets
from sentinel_market.coordinator.server import CoordinatorServer, open_port
from sentinel_market.coordinator.settings import CoordinatorSettings, GatewaySettings
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.utils.errors import ConfigError, SentinelError

log = logging.getLogger(__name__)

_STOP_SECONDS: Final = 10


class CoordinatorProcesses:
    """Like `CoordinatorServer`, in several processes. Use it from the main thread, before any other thread starts.

    Raises:
        ConfigError: The database is SQLite, or a single coordinator could not start either.
    """

    def __init__(
        self,
        chain: ChainClient,
        settings: CoordinatorSettings,
        *,
        host: str,
        port: int,
        gateway: GatewaySettings,
        num_processes: int,
    ) -> None:
        if settings.database is None:
            raise ConfigError(
                f"--processes {num_processes} needs PostgreSQL, because SQLite serves only one process; "
                "give --database, or leave out --processes"
            )
        self._network = chain.network
        self._num_processes = num_processes
        self._socket = open_port(host, port)
        self.port: int = self._socket.getsockname()[1]
        self._create_server = partial(
            CoordinatorServer,
            settings=settings,
            host=host,
            port=self._socket,
            gateway=gateway,
            buckets=allocate_buckets(),
        )
        self._create_server(chain).close()  # So a mistake is reported once, and the database is migrated once.

    def serve_until_stopped(self) -> None:
        """Serve until SIGTERM or Ctrl-C comes. Raises SentinelError if a process ends before that."""
        with tempfile.TemporaryDirectory(prefix="sentinel-metrics-") as metrics_directory:
            context = multiprocessing.get_context("fork")
            children = [
                context.Process(target=self._serve, args=(metrics_directory,), daemon=True)
                for _ in range(self._num_processes)
            ]
            for child in children:
                child.start()
            self._socket.close()
            signal.signal(signal.SIGTERM, signal.default_int_handler)
            try:
                multiprocessing.connection.wait([child.sentinel for child in children])
            except KeyboardInterrupt:
                return
            finally:
                for child in children:
                    child.terminate()
                for child in children:
                    child.join(_STOP_SECONDS)
                    child.kill()
        raise SentinelError("a process of the coordinator has ended, so all have stopped; start it again")

    def _serve(self, metrics_directory: str) -> None:
        share_metrics(metrics_directory)
        try:
            server = self._create_server(ChainClient.connect(self._network))  # It cannot use the parent's connections.
        except SentinelError as error:
            log.error("A process cannot start: %s", error)
            return
        except KeyboardInterrupt:
            return
        self._socket.close()

        def stop_with_parent() -> None:
            if (parent := multiprocessing.parent_process()) is not None:
                parent.join()
                server.should_exit = True

        threading.Thread(target=stop_with_parent, daemon=True).start()
        server.serve_until_stopped()
