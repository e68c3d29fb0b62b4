"""The module of the campaign's fork server. Like the lab's, it saves each program the import of torch."""

import ctypes
import os
import tempfile
from importlib import import_module
from pathlib import Path

from testbed import preload

run = preload.run


def load() -> None:
    preload.load()
    import_module("sentinel_market.cli.posting")


def prepare(num_peers: int) -> None:
    """Move a new child to its machine, before it has a thread or a child of its own."""
    with Path("/run/netns", os.environ["NETWORK_NAMESPACE"]).open("rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
            raise OSError(ctypes.get_errno(), "setns has failed")
    tempfile.tempdir = None  # TMPDIR is now on the machine's disk.
    preload.prepare(num_peers)
