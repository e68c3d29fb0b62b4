"""The three version numbers. Programs with the same protocol and numerics work together, whatever their own version."""

from typing import Final

__version__ = "0.31.0"
"""The program's version. Every release raises it."""
PROTOCOL_VERSION: Final = 43
"""Raise this whenever a signed message, the job file, the merge, the evidence or the coordinator's API changes.

Raise it with the numerics too. A job file names its compute classes, and only its protocol tells that they are gone.
"""
NUMERICS_VERSION: Final = 21
"""Raise this whenever a bit of any step can change, or the pin of torch, transformers, peft or tokenizers does.

Every compute class then gets a new id.
"""
PINS: Final = {"transformers": "5.27.1", "peft": "0.22.0", "tokenizers": "0.23.3", "torch": "2.16.0"}
"""The packages whose versions are part of every compute class. pyproject.toml has the same pins."""
COMPATIBILITY_TAG: Final = f"p{PROTOCOL_VERSION}n{NUMERICS_VERSION}"
"""All programs of a network must have the same tag."""
VERSION_TEXT: Final = f"{__version__} (protocol {PROTOCOL_VERSION}, numerics {NUMERICS_VERSION})"
