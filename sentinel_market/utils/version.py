"""The package's version, which is built from the protocol version and the numerics version."""

from __future__ import annotations

from typing import Final

PROTOCOL_VERSION: Final = 27
"""Raise this whenever a signed message, the job file, the form of evidence or the coordinator's API changes."""
NUMERICS_VERSION: Final = 12
"""Raise this whenever a change of our own code changes a bit of any step. Every compute class then gets a new id."""
__version__ = f"0.{PROTOCOL_VERSION}.{NUMERICS_VERSION}"
