"""Run a command, and write the CPU seconds of all its processes to a file. This needs Linux.

    python scripts/cpu_seconds.py FILE COMMAND...

`time` misses a process that outlives its parent, such as a fork server, and all children of that process. This script
adopts such orphans, so the kernel adds their time too. It exits with the command's status.
"""

import ctypes
import os
import resource
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
GRACE_SECONDS = 20
"""The longest wait for orphans after the command has ended."""


def wait_for(command: int) -> int:
    """Return the exit status of the process `command`. Orphans that end before it are reaped at once."""
    while True:
        process, status = os.wait()
        if process == command:
            return os.waitstatus_to_exitcode(status)


def wait_for_orphans() -> None:
    deadline = time.monotonic() + GRACE_SECONDS
    with suppress(ChildProcessError):  # No child is left.
        while time.monotonic() < deadline:
            process, _ = os.waitpid(-1, os.WNOHANG)
            if not process:
                time.sleep(0.05)
        print("Some processes are still running. Their CPU time is not counted.", file=sys.stderr)


def main(arguments: list[str]) -> int:
    if len(arguments) < 2:
        sys.exit("Usage: cpu_seconds.py FILE COMMAND...")
    file, *command = arguments
    if ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0))):
        sys.exit("This system does not let a process adopt orphans, so their CPU time cannot be counted.")
    with subprocess.Popen(command) as process:
        status = wait_for(process.pid)
    wait_for_orphans()
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    Path(file).write_text(f"{round(usage.ru_utime + usage.ru_stime)}\n")
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
