"""Supervised programs end with their supervisor."""

import os
import time
from contextlib import suppress
from pathlib import Path

import psutil

from sentinel_market.utils.supervisor import Program, Supervisor


def test_closing_stops_a_program_whose_fork_server_was_killed(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path / "server.log", dict(os.environ))
    supervisor.start("sleeper", Program(command=["sleep", "30"], log=tmp_path / "sleeper.log"))
    child = psutil.Process(supervisor.pids()["sleeper"])
    while child.name() != "sleep":
        time.sleep(0.05)
    psutil.Process(child.ppid()).kill()
    supervisor.close()
    deadline = time.monotonic() + 5
    with suppress(psutil.NoSuchProcess):
        while child.status() != psutil.STATUS_ZOMBIE:
            assert time.monotonic() < deadline
            time.sleep(0.05)
