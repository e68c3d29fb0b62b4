"""The module that the fork server of a `LabNetwork` imports. Its children then have torch loaded already.

So they start at once, and share the memory of their libraries. See `forking.PreloadedSupervisor`.
"""

import logging
import os
import runpy
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Final

import torch

from sentinel_market.utils.isolation import fork_launcher, load_model_libraries
from sentinel_market.utils.startup import quick_exit, speed_up_imports

_PROGRAMS: Final = (
    "sentinel_market.utils.recursion",  # This must come before eth-account.
    "eth_account",
    "sentinel_market.cli.main",
    "worker.service",
    "verifier.service",
)


def load() -> None:
    """Import the children's modules in the fork server."""
    speed_up_imports()
    load_model_libraries()
    for name in _PROGRAMS:
        import_module(name)


def prepare(num_peers: int) -> None:
    """In a new child that has a single thread, take a share of the cores, and fork the launcher of job processes."""
    num_threads = max(1, torch.get_num_threads() // num_peers)
    torch.set_num_threads(num_threads)
    os.environ["OMP_NUM_THREADS"] = str(num_threads)
    fork_launcher()


@quick_exit()
def run(command: Sequence[str]) -> None:
    """In that child, run the command as `python -m` would."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s", force=True)
    logging.getLogger("httpx2").setLevel(logging.WARNING)  # The hub's client would log each request.
    sys.argv = list(command)
    os.write(1, f"pid {os.getpid()}: {' '.join(sys.argv)}\n".encode())
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
