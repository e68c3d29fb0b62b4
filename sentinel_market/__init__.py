"""Sentinel Market: an open market for training neural networks on machines nobody has to trust."""

import sys
from typing import Final

if sys.platform == "win32":  # This comes first, because many modules import fcntl.
    sys.exit("Sentinel Market does not run on native Windows; run `wsl --install`, and install it inside WSL2.")

PROTOCOL_VERSION: Final = 13
"""Raise this whenever a signed message, the job file, the form of evidence or the coordinator's API changes."""
NUMERICS_VERSION: Final = 7
"""Raise this whenever a change of our own code changes a bit of any step. Every compute class then gets a new id."""

__version__ = f"0.{PROTOCOL_VERSION}.{NUMERICS_VERSION}"
