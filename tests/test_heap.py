"""Large buffers are taken from memory that the process has already."""

from __future__ import annotations

import subprocess
import sys

FAULTS = """
import resource
from sentinel_market.heap import keep_buffers

def faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(10):
        [bytearray(8 << 20) for _ in range(5)]
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

print(keep_buffers(), faults())
"""


THREADS = """
import resource, threading
from sentinel_market.heap import keep_buffers

def peak():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10

kept, before, end = keep_buffers(), peak(), threading.Event()
for _ in range(12):
    took = threading.Event()

    def take():
        [bytes(b"x" * (8 << 20)) for _ in range(5)]
        took.set()
        end.wait()

    threading.Thread(target=take, daemon=True).start()
    took.wait()
print(kept, peak() - before)
end.set()
"""


def _said(code: str) -> tuple[str, int]:
    """By a process of its own: the setting holds until the process ends."""
    kept, number = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    ).stdout.split()
    return kept, int(number)


def test_the_same_pages_serve_one_buffer_after_the_other() -> None:
    kept, faults = _said(FAULTS)
    pages = 50 * (8 << 20) // 4096
    assert kept == "False" or faults < pages / 4, f"{faults} page faults for 50 buffers, {pages} pages"


def test_threads_that_wait_keep_no_buffers_of_their_own() -> None:
    kept, megabytes = _said(THREADS)
    assert kept == "False" or megabytes < 100, f"{megabytes} MB for 12 threads that took 40 MB one after the other"


def test_large_work_gives_its_memory_back() -> None:
    code = """
from sentinel_market.heap import keep_buffers, trimmed
kept = keep_buffers()
with trimmed(%d):
    [b"x" * (20 << 20) for _ in range(10)]
print(kept, int(open("/proc/self/statm").read().split()[1]) if kept else 0)
"""
    (kept, small), (_, large) = _said(code % 1), _said(code % (20 << 20))
    assert kept == "False" or large < small / 4
