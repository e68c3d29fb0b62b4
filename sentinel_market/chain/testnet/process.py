"""Starts the servers of a local network, such as a chain node, as child processes that end with this process.

Each command runs under `supervisor.py`, which kills it as soon as the pipe from this process closes.
"""

from __future__ import annotations

import secrets
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from sentinel_market.chain.testnet import supervisor
from sentinel_market.config.settings import child_environment
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.ports import port_error
from sentinel_market.utils.text import escape_controls

HOST: Final = "127.0.0.1"
READY_SECONDS: Final = 120.0


class ChildProcess:
    """A child process that ends with this process, also after kill -9. Its output goes to a log file.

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
        log_file.parent.mkdir(parents=True, exist_ok=True)
        self.log_file = log_file
        with log_file.open("ab") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-I", supervisor.__file__, *command],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
                cwd=cwd,
                env=child_environment() if env is None else dict(env),
                start_new_session=True,
            )

    @property
    def pid(self) -> int:
        """The process id of the supervisor. SIGTERM to it ends the command and all that the command has started."""
        return self.process.pid

    def alive(self) -> bool:
        """Tell whether it still runs."""
        return self.process.poll() is None

    def tail(self, lines: int = 5) -> str:
        """Return the end of its output, for error messages."""
        text = self.log_file.read_text(encoding="utf-8", errors="replace").replace("\0", "")
        return "\n".join([escape_controls(line) for line in text.splitlines() if line.strip()][-lines:])

    def stop(self) -> None:
        """End it and its group, and wait until it is gone."""
        if self.process.stdin is not None:
            self.process.stdin.close()
        try:
            # Wait long before killing the supervisor, because the command would then keep running.
            self.process.wait(supervisor.GRACE_SECONDS + 60)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()

    def __enter__(self) -> ChildProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def find_free_port() -> int:
    """Return a free port below the ephemeral range, so that no outgoing connection takes it before it is used."""
    while port_error(HOST, port := 20_000 + secrets.randbelow(12_000)):
        pass
    return port


def wait_until_ready(child: ChildProcess, ready: Callable[[], bool], name: str) -> ChildProcess:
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
