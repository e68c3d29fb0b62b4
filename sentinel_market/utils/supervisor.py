"""Starts, watches and stops programs, such as a chain node or a verifier. They end with this process."""

from __future__ import annotations

import logging
import os
import signal
import socket
import threading
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

from sentinel_market.utils.errors import FatalError
from sentinel_market.utils.fork_server import STOP_SECONDS, ForkServer
from sentinel_market.utils.text import escape_controls

log = logging.getLogger(__name__)

_MAX_RESTART_SECONDS: Final = 60.0
"""The pause before a restart doubles up to this. It is reset for a program that has run longer than this."""


@dataclass(frozen=True, kw_only=True)
class Program:
    """The entry point and environment of a supervised process.

    Attributes:
        command: An executable with its arguments. With a preload module, it is the words after `python -m`.
        log: The file that gets all its output.
        environment: Variables to add to the supervisor's environment.
        num_peers: With a preload module, how many processes share the cores, this one included.
    """

    command: Sequence[str]
    log: Path
    environment: Mapping[str, str] = field(default_factory=dict)
    num_peers: int = 1


@dataclass
class _Child:
    program: Program
    pid: int
    lifeline: socket.socket
    status: Connection
    exit_code: int | None = None
    started_at: float = field(default_factory=time.monotonic)
    was_stopped: bool = False
    pause: float = 0.5
    restart_at: float | None = None


class Supervisor:
    """Runs programs by name. Close it to stop them all. Its methods raise FatalError if the fork server has died.

    Args:
        log_file: The log of the fork server.
        environment: The environment of the fork server, which each child inherits.
        preload: A module that runs the commands without `exec`. The server calls its `load()` in the background,
            and each child calls its `prepare(num_peers)` and `run(command)`.
        cwd: The folder in which the children run.
    """

    def __init__(
        self, log_file: Path, environment: Mapping[str, str], *, preload: str = "", cwd: Path | None = None
    ) -> None:
        self._log = log_file
        self._preload = preload
        self._lock = threading.Lock()
        self._children: dict[str, _Child] = {}
        log_file.parent.mkdir(parents=True, exist_ok=True)
        with log_file.open("ab") as output:
            self._server = ForkServer(environment, output=output, cwd=cwd)
        if preload:
            self._server.preload(partial(_load, preload))

    def start(self, name: str, program: Program) -> None:
        """Start a child."""
        program.log.parent.mkdir(parents=True, exist_ok=True)
        program.log.touch(0o600)
        program = replace(program, log=program.log.absolute(), environment=dict(program.environment))
        with self._reporting_errors():
            lifeline, status = self._server.fork(partial(_run, program, self._preload))
            self._children[name] = _Child(program, pid=status.recv(), lifeline=lifeline, status=status)

    def restart(self, name: str) -> None:
        """Run the program of a child that has ended again."""
        self.start(name, self._children[name].program)

    def pids(self) -> dict[str, int]:
        """Return the process id of each name's newest child."""
        return {name: child.pid for name, child in self._children.items()}

    def exit_code(self, name: str) -> int | None:
        """Return None while the child runs. Death by signal N gives -N."""
        child = self._children[name]
        with self._lock, self._reporting_errors():
            if child.exit_code is None and child.status.poll():
                child.exit_code = child.status.recv()
                child.lifeline.close()
        return child.exit_code

    def stop(self, name: str, stop_signal: signal.Signals = signal.SIGTERM) -> None:
        """Send a signal, and wait until the child is gone. A child that does not stop in time is killed."""
        child = self._children[name]
        child.was_stopped = True
        for number in (stop_signal, signal.SIGKILL):
            if self.exit_code(name) is None:
                with suppress(ProcessLookupError):
                    os.kill(child.pid, number)
            deadline = time.monotonic() + STOP_SECONDS
            while self.exit_code(name) is None and time.monotonic() < deadline:
                time.sleep(0.05)

    def require_alive(self, *, except_for: Collection[str] = ()) -> None:
        """Raise FatalError, with the end of its log, if a child has failed that nobody stopped."""
        for name, child in list(self._children.items()):
            if not child.was_stopped and name not in except_for and (exit_code := self.exit_code(name)):
                raise FatalError(f"{name} has stopped with exit code {exit_code}. {describe_log(child.program.log)}")

    def restart_ended(self) -> None:
        """Start the children again that have ended, after a pause that grows while they keep ending."""
        now = time.monotonic()
        for name, child in list(self._children.items()):
            if child.restart_at is not None:
                if now >= child.restart_at:
                    self.restart(name)
                    self._children[name].pause = child.pause
            elif self.exit_code(name) not in (None, FatalError.exit_code):  # A removed verifier stays down.
                ran_long = now - child.started_at > _MAX_RESTART_SECONDS
                child.pause = 1.0 if ran_long else min(_MAX_RESTART_SECONDS, 2 * child.pause)
                child.restart_at = now + child.pause
                log.warning("%s has ended, and starts again in %.0f s. See %s.", name, child.pause, child.program.log)

    def close(self) -> None:
        """Stop all children, and wait until they are gone."""
        try:
            self._server.close(has_children=bool(self._children))
        finally:  # After a second Ctrl-C, this ends preloaded children at once.
            for name, child in self._children.items():
                child.lifeline.close()
                try:
                    self.exit_code(name)
                except FatalError:  # The fork server has died before this child, and so could not stop it.
                    with suppress(ProcessLookupError):
                        os.kill(child.pid, signal.SIGTERM)

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except (EOFError, ConnectionError):
            raise FatalError(f"the fork server has stopped. {describe_log(self._log)}") from None


def _load(preload: str) -> None:
    import_module(preload).load()


def _run(program: Program, preload: str, lifeline: socket.socket) -> None:
    """In a new child, run the program with all output in its log."""
    with program.log.open("ab") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    os.environ.update(program.environment)
    if not preload:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and the command would inherit that.
        os.execvp(program.command[0], list(program.command))
    module = import_module(preload)
    module.prepare(program.num_peers)
    threading.Thread(target=_end_with_owner, args=(lifeline,), daemon=True).start()
    module.run(program.command)


def _end_with_owner(lifeline: socket.socket) -> None:
    """Kill this process and its children when the supervisor is gone, even if the fork server has died before."""
    lifeline.recv(1)
    os.killpg(0, signal.SIGKILL)  # 0 means this process's own group.


def read_tail(log_file: Path, num_lines: int) -> list[str]:
    """Return the last lines of a log that are not empty, in a form that is safe to print."""
    text = log_file.read_text(encoding="utf-8", errors="replace").replace("\0", "") if log_file.exists() else ""
    return [escape_controls(line) for line in text.splitlines() if line.strip()][-num_lines:]


def describe_log(log_file: Path) -> str:
    """Return a sentence that names a log and quotes its end."""
    return "\n  ".join([f"Its log {log_file} ends:", *read_tail(log_file, 6)])
