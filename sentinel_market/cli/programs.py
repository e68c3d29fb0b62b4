"""What the long-running programs share on the command line."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from sentinel_market.cli.common import App

if TYPE_CHECKING:  # It is slow to import.
    from sentinel_market.runtime.node import Node


@contextmanager
def running_node(app: App, name: str, device: str) -> Iterator[Node]:
    """Check the identity, the chain and the device, ask for the password, and log to the terminal."""
    from sentinel_market.runtime.node import open_node

    app.keystore.get(name)
    app.reader.block_number()
    if device != "cpu":
        from sentinel_market.models.device import require_device

        require_device(device)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s", datefmt="%H:%M:%S")
    logging.getLogger().setLevel(logging.INFO)
    for library in ("httpx", "httpx2"):
        logging.getLogger(library).setLevel(logging.WARNING)
    with open_node(app.settings, name, app.password(name), device=device) as node:
        yield node
