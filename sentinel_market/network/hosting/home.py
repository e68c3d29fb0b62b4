"""Tie the network of `sentinel network up` to a home directory, which runs one network at a time.

While the network runs, the home's network file points to it, so other commands use this network.
"""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import find_lock_holder, lock_file
from sentinel_market.utils.settings import Settings, child_environment

READY_TEXT: Final = "The network is up"
"""`sentinel network up` prints this, and `start_detached` waits for it in the log."""
_STOP_SECONDS: Final = 60
_LOG_LINE: Final = re.compile(r"^[0-9-]{10} [0-9:]{8} (.*)\n", re.MULTILINE)


def start_detached(
    settings: Settings, options: Sequence[str], secrets: Mapping[str, str], *, show_progress: Callable[[str], None]
) -> int:
    """Run `sentinel network up` in the background, wait until the network is up, and return the process id.

    Args:
        secrets: Variables for its environment. On the command line, other users of the machine could read them.
        show_progress: Is called with each message that the network logs until then.
    """
    log_file = settings.home / "logs" / "network.log"
    log_file.parent.mkdir(parents=True, exist_ok=True)
    with log_file.open("ab") as output:
        start = output.tell()
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "sentinel_market", "network", "up", *options],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            env=child_environment() | dict(secrets),
            start_new_session=True,
        )
    num_shown = 0
    while True:
        has_ended = process.poll() is not None
        text = log_file.read_bytes()[start:].decode(errors="replace")
        for message in _LOG_LINE.findall(text)[num_shown:]:
            show_progress(message)
            num_shown += 1
        if has_ended:
            reason = f"\n{text}".rpartition("\nError: ")[2].strip()
            raise ConfigError(reason or f"the network did not start; see {log_file}")
        if READY_TEXT in text:
            return process.pid
        time.sleep(0.1)


def stop_network(home: Path) -> int:
    """Stop a home's network, wait until it is gone, and return the id of its process."""
    pid = running_pid(home)
    if pid is None:
        raise ConfigError(f"no network of {home} is running")
    os.kill(pid, signal.SIGTERM)
    deadline = time.monotonic() + _STOP_SECONDS
    while running_pid(home) is not None:
        if time.monotonic() > deadline:
            raise ConfigError(f"process {pid} does not stop; end it with `kill -9 {pid}`")
        time.sleep(0.05)
    return pid


def running_pid(home: Path) -> int | None:
    """Return the pid of the process that runs a home's network, or None."""
    return find_lock_holder(home / "network.lock")


def lock_home(home: Path) -> AbstractContextManager[None]:
    """Take the lock that allows one network per home. Raises ConfigError if another process holds it."""
    return lock_file(
        home / "network.lock",
        refusal=lambda pid: ConfigError(
            f"a network of {home} is running already (pid {pid}); use it, stop it with `sentinel network down`, or "
            "choose another SENTINEL_HOME"
        ),
    )
