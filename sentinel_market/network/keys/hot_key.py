"""A hot key with its account as one line of text, `ACCOUNT:PRIVATE_KEY`, which is the value of SENTINEL_HOT_KEY.

The line names the account, because the contracts cannot look an account up by its hot key.
"""

import re
from dataclasses import dataclass
from typing import Final

from sentinel_market.protocol.signing import CURVE_ORDER, SigningKey, to_checksum_address
from sentinel_market.utils.errors import KeystoreError

_PATTERN: Final = re.compile(r"(0x[0-9a-f]{40}):0x([0-9a-f]{64})")


@dataclass(frozen=True)
class HotKey:
    """All that a machine needs to work for an account."""

    account: str
    key: SigningKey

    @classmethod
    def parse(cls, text: str) -> HotKey:
        """Parse the line. Raises a KeystoreError that never repeats it."""
        match = _PATTERN.fullmatch(text.strip().lower())
        if match is None or not 0 < int(match[2], 16) < CURVE_ORDER:
            raise KeystoreError(
                "SENTINEL_HOT_KEY is not of the form ACCOUNT:PRIVATE_KEY; copy its whole value from a file that "
                "`sentinel fleet` has written"
            )
        return cls(to_checksum_address(match[1]), SigningKey(bytes.fromhex(match[2])))

    @property
    def name(self) -> str:
        """The name of its files on a machine. Several workers can share a home, such as one for each GPU."""
        return f"hot-{self.key.address[2:18].lower()}"

    def export(self) -> str:
        """Return the line, which is a secret."""
        return f"{self.account}:0x{self.key.export_secret().hex()}"
