"""Run `sentinel tune` on a network on this machine, and print the private memory of each role beside its quote.

All arguments go to `tune`. Private memory is what Linux calls Pss_Anon: the mapped base does not count, and processes
that were forked from one another divide the pages that they share. A role is a program with its child processes.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import psutil

from lab.bench.programs import process_tree
from lab.harness.network import SUBMITTER, LabNetwork
from sentinel_market.train.engine.memory import base_bytes, replay_bytes, stage_bytes
from sentinel_market.train.output.record import read_record

_POLL_SECONDS = 0.5


def private_bytes(pid: int) -> int:
    """Return a process's share of the resident memory that no file backs."""
    match = re.search(r"Pss_Anon:\s+(\d+) kB", Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="utf-8"))
    return 1024 * int(match[1]) if match else 0


def watch_peaks(command: subprocess.Popen[bytes]) -> dict[str, list[int]]:
    """Return the bytes of each role's processes, parents first, at the peak of their sum. A role has one log."""
    peaks: dict[str, list[int]] = defaultdict(list)
    while command.poll() is None:
        with suppress(OSError, psutil.Error):  # A process has just ended.
            sizes: dict[str, list[int]] = defaultdict(list)
            for process in process_tree(os.getpid())[1:]:
                output = Path(f"/proc/{process.pid}/fd/1").readlink()
                sizes[output.stem if output.parent.name == "logs" else "tune"].append(private_bytes(process.pid))
            for name, role_sizes in sizes.items():
                peaks[name] = max(peaks[name], role_sizes, key=sum)
        time.sleep(_POLL_SECONDS)
    return peaks


def main() -> None:
    """Run one job of one stage to its result folder."""
    parser = argparse.ArgumentParser(description=__doc__, usage="%(prog)s MODEL DATA [OPTIONS OF TUNE]")
    _, tune_arguments = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as directory, LabNetwork(Path(directory)) as network:
        network.start_verifiers()
        network.start_worker("worker-1")
        network.wait_until_listed()
        result = Path(directory, "result")
        arguments = [sys.executable, "-m", "sentinel_market", "tune", *tune_arguments, "--yes"]
        command = subprocess.Popen([*arguments, "--out", result], env=os.environ | network.get_environment(SUBMITTER))
        peaks = watch_peaks(command)
        if command.returncode:
            sys.exit(command.returncode)
        spec = read_record(result).spec
    base = base_bytes(spec)
    quoted = {"worker": stage_bytes(spec) - base, "verifier": replay_bytes(spec) - base}
    print(f"the shared base: {base / 1e9:.2f} GB")
    for name, sizes in sorted(peaks.items()):
        peak = sum(sizes)
        quote = quoted.get(name.partition("-")[0])
        line = f"{name}: {peak / 1e9:.2f} GB ({' + '.join(f'{size / 1e9:.2f}' for size in sizes)})"
        if quote:
            line += f", {peak / quote:.2f} of the quoted {quote / 1e9:.2f}"
        print(line)


if __name__ == "__main__":
    main()
