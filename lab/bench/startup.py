"""Measure the CPU time until `sentinel network up` and `sentinel join` are ready, with all their descendants.

Each starts with the default settings, a new home and empty caches. To compare two versions, pass the `sentinel` program
of another checkout:

    python -m lab.bench.startup --program ../other/.venv/bin/sentinel
"""

from __future__ import annotations

import argparse
import math
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

NETWORK_READY = "The network is up"
WORKER_READY = "Waiting for a job"
ABSENT_VERIFIERS = (f"--verifier=0x{'1' * 40}", f"--verifier=0x{'2' * 40}")


@dataclass(frozen=True)
class Command:
    """A running command, and the file with its output."""

    process: psutil.Popen
    output: Path

    def cpu_seconds(self) -> float:
        """Return the CPU time of the process tree. Children that have ended count for the parent that reaped them."""
        total = 0.0
        with suppress(psutil.NoSuchProcess):
            for process in (self.process, *self.process.children(recursive=True)):
                times = process.cpu_times()
                total += times.user + times.system + times.children_user + times.children_system
        return total

    def wait_for(self, text: str, max_cpu_seconds: float = math.inf) -> str:
        """Wait until the command prints `text`, and return a sentence with its CPU time."""
        seconds = 0.0
        while self.process.poll() is None:
            is_ready = text in self.output.read_text()
            seconds = max(seconds, self.cpu_seconds())
            if is_ready:
                return f"ready after {seconds:.0f} CPU seconds"
            if seconds > max_cpu_seconds:
                return f"not ready after {seconds:.0f} CPU seconds"
            time.sleep(2)
        return f"failed after {seconds:.0f} CPU seconds:\n{self.output.read_text()}"


@contextmanager
def start_on_new_machine(program: Path, *arguments: str) -> Iterator[Command]:
    """Run a command without this user's settings and caches, and stop it at the end."""
    with tempfile.TemporaryDirectory() as home:
        output = Path(home, "output.txt")
        environment = {"PATH": os.environ["PATH"], "HOME": home, "TMPDIR": home}
        with output.open("w") as file:
            process = psutil.Popen(
                [program, *arguments], env=environment, cwd=home, stdout=file, stderr=subprocess.STDOUT
            )
        try:
            yield Command(process, output)
        finally:
            with suppress(psutil.NoSuchProcess):
                descendants = process.children(recursive=True)
                process.kill()
                psutil.wait_procs([process, *descendants], timeout=30)


def free_port_option() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"--port={server.getsockname()[1]}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--program", type=Path, default=Path(sys.executable).with_name("sentinel"))
    parser.add_argument("--max-cpu-seconds", type=float, default=math.inf, help="Give up on a command after this.")
    arguments = parser.parse_args()
    program = arguments.program.absolute()

    with start_on_new_machine(program, "network", "up", free_port_option()) as network:
        print("network up:", network.wait_for(NETWORK_READY, arguments.max_cpu_seconds), flush=True)
    with start_on_new_machine(program, "network", "up", free_port_option(), *ABSENT_VERIFIERS) as network:
        outcome = network.wait_for(NETWORK_READY)
        print("network up, without verifiers:", outcome, flush=True)
        join_line = re.findall(r"sentinel join (\S+)", network.output.read_text())[0]
        with start_on_new_machine(program, "join", join_line, "--yes") as worker:
            print("join:", worker.wait_for(WORKER_READY, arguments.max_cpu_seconds), flush=True)


if __name__ == "__main__":
    main()
