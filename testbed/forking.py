"""Starts programs and job processes as forks of a process that has loaded torch, which saves each the imports."""

import os
import signal
import socket
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path

from sentinel_market.utils.supervisor import Program, Supervisor


@dataclass(frozen=True, kw_only=True)
class ModuleProgram(Program):
    """A program whose `command` is the words after `python -m`. `num_peers` processes share the cores, this one too."""

    num_peers: int = 1


class PreloadedSupervisor(Supervisor):
    """A supervisor that runs each `ModuleProgram` without `exec`.

    Args:
        preload: A module that runs the commands. The server calls its `load()` in the background, and each child calls
            its `prepare(num_peers)` and `run(command)`.
    """

    def __init__(
        self, log_file: Path, environment: Mapping[str, str], *, preload: str, cwd: Path | None = None
    ) -> None:
        super().__init__(log_file, environment, cwd=cwd)
        self._preload = preload
        self._lifelines: list[socket.socket] = []
        self._server.preload(partial(_load, preload))

    def close(self) -> None:
        if not self._children:
            self._server.process.kill()  # It may still be loading.
        try:
            super().close()
        finally:  # After a second Ctrl-C, this ends the children at once.
            for lifeline in self._lifelines:
                lifeline.close()

    def _fork(self, program: Program) -> Connection:
        assert isinstance(program, ModuleProgram)
        lifeline, status = self._server.fork(partial(_run, program, self._preload))
        self._lifelines.append(lifeline)
        return status


def _load(preload: str) -> None:
    import_module(preload).load()


def _run(program: ModuleProgram, preload: str, lifeline: socket.socket) -> None:
    program.enter()
    module = import_module(preload)
    module.prepare(program.num_peers)
    threading.Thread(target=_end_with_owner, args=(lifeline,), daemon=True).start()
    module.run(program.command)


def _end_with_owner(lifeline: socket.socket) -> None:
    """Kill this process and its children when the supervisor is gone, even if the fork server has died before."""
    lifeline.recv(1)
    os.killpg(0, signal.SIGKILL)  # 0 means this process's own group.
