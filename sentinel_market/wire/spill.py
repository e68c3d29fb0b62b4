"""Large tensors that are kept for a while and seldom read lie in mapped files. The system can take their memory back.

The files have no name, so they vanish with their last user, also when the process is killed.
"""

from __future__ import annotations

import logging
import mmap
import tempfile

import torch

from sentinel_market.models.base import store_folder
from sentinel_market.wire.tensors import Data

LEAST_BYTES = 1 << 20


def spilled(data: Data) -> Data:
    """The same bytes; do not write."""
    if len(data) < LEAST_BYTES:
        return data
    try:
        store_folder().mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=store_folder()) as file:  # the usual folder for these may itself be memory
            file.write(data)
            file.flush()
            return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
    except OSError as error:
        logging.getLogger("sentinel").warning("%d bytes stay in memory: %s", len(data), error)
        return data


def spilled_flat(flat: torch.Tensor) -> torch.Tensor:
    """The same tensor [N]; do not write."""
    return torch.frombuffer(spilled(flat.view(torch.uint8).numpy().data), dtype=flat.dtype)
