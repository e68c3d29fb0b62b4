"""The audit draw: a secret random selection of the updates to replay.

Each pay period keeps one of its updates, by `replaces_kept`. All pay of the period waits for the replay of that update.
So a worker with k false steps among n can expect pay for at most n - k steps.
"""

import hmac
from typing import Final

_MIN_SECRET_BYTES: Final = 16
_RANGE: Final = 2**64


def replaces_kept(secret: bytes, record: str, replica: int, *, new_steps: int, earlier_steps: int) -> bool:
    """Return whether a pay period keeps its new update, which happens in `new_steps` of the period's steps.

    This is weighted reservoir sampling. All accounts of a replica share one coin, so their periods often keep the same
    update, and one replay serves all those periods. Each replica of each record has a coin of its own, which a restart
    does not change.

    Args:
        secret: Random bytes that only the verifier knows.
        record: The digest of the record that has the update.
        new_steps: The account's steps in that replica, summed over the account's stages. A draw for each stage would
            reuse the coin, and so overpay a cheat.
        earlier_steps: The steps of the period before this update.

    Raises:
        ValueError: The secret is shorter than 16 bytes.
    """
    if len(secret) < _MIN_SECRET_BYTES:
        raise ValueError(f"the secret for drawing audits needs at least {_MIN_SECRET_BYTES} bytes")
    coin = int.from_bytes(hmac.digest(secret, f"{record}/{replica}".encode(), "sha256")[:8], "big")
    return coin * (earlier_steps + new_steps) < new_steps * _RANGE
