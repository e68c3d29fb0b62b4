"""The key from which the coordinator's faucet pays.

`sentinel network up` fills it from the operator's account at most once a day. The coordinator has no other key, so the
faucet can never cost more than this daily amount.
"""

from pathlib import Path
from typing import Final, Self

from pydantic import Field

from sentinel_market.protocol.signing import SigningKey
from sentinel_market.utils.blobs import JsonModel
from sentinel_market.utils.errors import ConfigError, MalformedError

FAUCET_FILE_NAME: Final = "faucet.json"
"""The file lies beside the coordinator's network file."""
DAY_SECONDS: Final = 86_400


class FaucetKey(JsonModel):
    """The faucet's key, and its last refill.

    Attributes:
        secret: The private key in hex.
        cap: The balance after the last refill, in wei.
        refilled_at: The chain's time at the last refill.
    """

    secret: str = Field(pattern="^[0-9a-f]{64}$", repr=False)
    cap: int = 0
    refilled_at: int = 0

    @classmethod
    def load(cls, path: Path) -> Self:
        """Read the file. Raises ConfigError or OSError."""
        try:
            loaded = cls.from_bytes(path.read_bytes())
            SigningKey(bytes.fromhex(loaded.secret))
        except MalformedError, ValueError:
            way_out = "restore it from a backup, or delete it, which loses its gas, and restart the network"
            raise ConfigError(f"{path} is damaged; {way_out}") from None
        return loaded

    @property
    def key(self) -> SigningKey:
        """The key that signs the payouts."""
        return SigningKey(bytes.fromhex(self.secret))
