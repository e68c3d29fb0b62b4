"""Child processes of a local network, each running one verb in a home of its own, with its output in a log."""

from __future__ import annotations

import contextlib
import logging
import multiprocessing.forkserver
import os
import runpy
import secrets
import signal
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from multiprocessing.context import ForkServerProcess
from pathlib import Path

from sentinel_market.errors import UserError


@contextlib.contextmanager
def run_folder(parent: Path) -> Iterator[Path]:
    """A new folder for one run. While it lasts, SIGTERM and a closed terminal do as Ctrl-C."""
    folder = parent / f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}"
    try:
        folder.mkdir(parents=True, mode=0o700)
    except OSError as error:
        raise UserError(f"cannot write to {folder}: {error.strerror}; choose another folder") from None
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    if (hangup := signal.getsignal(signal.SIGHUP)) != signal.SIG_IGN:  # under nohup the run goes on
        signal.signal(signal.SIGHUP, _hang_up)
    try:
        yield folder
    finally:
        signal.signal(signal.SIGTERM, previous)
        signal.signal(signal.SIGHUP, hangup)


def _hang_up(*_: object) -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # it comes twice: from the shell and from the system
    raise KeyboardInterrupt


@dataclass
class Child:
    """A running verb. ``exit_code`` is None while it runs, negative for a signal."""

    name: str
    process: ForkServerProcess
    log: Path

    @property
    def exit_code(self) -> int | None:
        return self.process.exitcode

    def tail(self, lines: int = 6) -> str:
        text = self.log.read_text(encoding="utf-8", errors="replace") if self.log.exists() else ""
        return "\n".join(text.splitlines()[-lines:])


class Nursery:
    """Starts children from a fork server that has torch, transformers, gRPC and the agents loaded."""

    def __init__(self) -> None:
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload(["sentinel_market.cli.local.preload"])
        multiprocessing.forkserver.ensure_running()
        self.children: list[Child] = []

    def start(
        self,
        name: str,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        log: Path,
        program: str = "sentinel_market",
    ) -> Child:
        """Run ``python -m PROGRAM ARGUMENTS``."""
        log.parent.mkdir(parents=True, exist_ok=True)
        process = self._context.Process(
            target=_run, args=([program, *arguments], dict(environment), str(log)), name=name, daemon=False
        )
        process.start()
        child = Child(name, process, log)
        self.children.append(child)
        return child

    def stop_one(self, name: str, grace: float = 20.0) -> None:
        """Ask the newest process of this name to stop, as Ctrl-C does, and wait until it is gone."""
        child = next(one for one in reversed(self.children) if one.name == name)
        with contextlib.suppress(ProcessLookupError):
            os.kill(child.process.pid or 0, signal.SIGTERM)
        child.process.join(grace)

    def stop(self, grace: float = 8.0) -> None:
        """Ask everybody to stop, then insist. Returns when all are gone."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            alive = [c for c in self.children if c.process.is_alive()]
            for child in alive:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(child.process.pid or 0, number)
            until = time.monotonic() + grace
            for child in alive:
                child.process.join(max(0.0, until - time.monotonic()))
            if not any(c.process.is_alive() for c in self.children):
                return


def _end_with_command() -> None:
    """The system's signal for a dead parent does not help: that parent is the fork server, which stays."""
    command = multiprocessing.parent_process()
    assert command is not None
    command.join()
    os._exit(1)


def _run(command: list[str], environment: dict[str, str], log: str) -> None:
    """In the child: away from the terminal's Ctrl-C (the command stops its children in order), gone with its parent."""
    os.setsid()
    threading.Thread(target=_end_with_command, daemon=True).start()
    for name in [name for name in os.environ if name.startswith("SENTINEL_")]:
        del os.environ[name]
    os.environ.update(environment)
    out = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    os.dup2(out, 1)
    os.dup2(out, 2)
    sys.stdin = open(os.devnull)  # noqa: SIM115, PTH123
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s", force=True)
    logging.getLogger("httpx").setLevel(logging.WARNING)
    os.write(1, f"pid {os.getpid()}: {' '.join(command)}\n".encode())
    sys.argv = command
    runpy.run_module(command[0], run_name="__main__", alter_sys=True)
