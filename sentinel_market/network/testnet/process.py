"""Starts a single server, such as a chain node, under a `Supervisor` of its own, and waits until it answers."""

import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from sentinel_market.utils.errors import ConfigError, FatalError
from sentinel_market.utils.ports import port_error
from sentinel_market.utils.settings import child_environment
from sentinel_market.utils.supervisor import Program, Supervisor, read_tail

HOST: Final = "127.0.0.1"
BLOCKED_PORTS: Final = (6665, 6666, 6667, 6668, 6669, 6697, 6566, 4045, 3659, 10080)
"""Anvil listens on one of these, because browsers refuse them (the Fetch standard's "bad ports").

On another port, any web page that is open on this machine could send it commands.
"""
READY_SECONDS: Final = 120.0
_NAME: Final = "server"


class ServerProcess:
    """A server that ends with this process, also after kill -9. Its output goes to a log file.

    Without `env`, it gets this process's environment without the keystore's password.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        log_file: Path,
        cwd: Path | None = None,
        env: Mapping[str, str] | None = None,
    ) -> None:
        self.log_file = log_file
        self._is_stopped = False
        self._supervisor = Supervisor(log_file, child_environment() if env is None else env, cwd=cwd)
        try:
            self._supervisor.start(_NAME, Program(command=command, log=log_file))
        except BaseException:
            self.stop()
            raise
        self.pid = self._supervisor.pids()[_NAME]

    def alive(self) -> bool:
        """Tell whether it still runs."""
        try:
            return not self._is_stopped and self._supervisor.exit_code(_NAME) is None
        except FatalError:  # Its fork server was killed.
            return False

    def wait(self) -> int:
        """Wait until it ends by itself, and return its exit code."""
        while (exit_code := self._supervisor.exit_code(_NAME)) is None:
            time.sleep(0.05)
        return exit_code

    def tail(self) -> str:
        """Return the end of its output, for error messages."""
        return "\n".join(read_tail(self.log_file, 5))

    def stop(self) -> None:
        """End the process and its process group, and wait until the process is gone."""
        self._is_stopped = True
        self._supervisor.close()

    def __enter__(self) -> ServerProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def reserve_port() -> tuple[int, socket.socket]:
    """Return a free one of `BLOCKED_PORTS`, and a socket that reserves it until it is closed. Raises ConfigError.

    The TCP port is unused while a node starts or restarts. So the UDP port of the same number serves as a lock.
    """
    for port in BLOCKED_PORTS:
        reservation = socket.socket(type=socket.SOCK_DGRAM)
        with suppress(OSError):
            reservation.bind((HOST, port))
            if not port_error(HOST, port):
                return port, reservation
        reservation.close()
    raise ConfigError(f"the test chain needs one of the ports {BLOCKED_PORTS}; stop a program that uses one")


def wait_until_ready(child: ServerProcess, ready: Callable[[], bool], name: str) -> ServerProcess:
    """Return the child once it is ready. If it dies or stays silent, stop it and raise ConfigError with its output."""
    deadline = time.monotonic() + READY_SECONDS
    try:
        while not ready():
            if not child.alive():
                raise ConfigError(f"{name} did not start: {child.tail()}")
            if time.monotonic() > deadline:
                raise ConfigError(f"{name} was not ready in {READY_SECONDS:.0f} s: {child.tail()}")
            time.sleep(0.05)
    except BaseException:
        child.stop()
        raise
    return child
