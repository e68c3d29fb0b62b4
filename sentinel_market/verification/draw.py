"""The audit draw: a random selection of steps to replay.

**A single replica** is drawn before its record, by `is_drawn`. The verifier draws each step of a slot independently,
with a secret. A worker can tell the past draws from the verifier's timing. So in any case, `verifier.rounds.solo`
audits one more uniformly chosen step before the record. A false step voids the round. So a worker that skips k of a
round's n steps is caught with a probability of at least k / n, and can expect pay for at most n - k steps.

**In a swarm,** each pay period keeps one of its updates, by `replaces_kept`. All pay of the period waits for the replay
of that update. So here too, a worker with k false steps among n can expect pay for at most n - k steps.
"""

from __future__ import annotations

import hmac
from typing import Final

_MIN_SECRET_BYTES: Final = 16
_RANGE: Final = 2**64


def is_drawn(secret: bytes, worker: str, step: str, *, rate: float) -> bool:
    """Return whether the verifier audits this step.

    Steps are drawn independently. With a fixed number of audits, a worker would be safe after seeing the last audit.
    The draw does not depend on the update, so signing a step again gives no second draw.

    Args:
        secret: Random bytes that only the verifier knows.
        worker: A name for the worker's lease.
        step: A name for the step that the worker cannot choose, such as its run and its cursor.

    Raises:
        ValueError: The secret is shorter than 16 bytes.
    """
    return _draw_uniform(secret, f"{step}/{worker}") < rate * _RANGE


def replaces_kept(secret: bytes, record: str, replica: int, *, new_steps: int, earlier_steps: int) -> bool:
    """Return whether a pay period keeps its new update, which happens in `new_steps` of all its steps.

    This is weighted reservoir sampling. All accounts of a replica share one coin, so they often keep the same update,
    and one replay serves them all. Each replica of each record has a coin of its own, which a restart does not change.

    Args:
        secret: Random bytes that only the verifier knows.
        record: The digest of the record that has the update.
        new_steps: The account's steps in that replica, summed over its stages. A draw for each stage would reuse the
            coin, and so overpay a cheat.
        earlier_steps: The steps of the period before this update.
    """
    return _draw_uniform(secret, f"{record}/{replica}") * (earlier_steps + new_steps) < new_steps * _RANGE


def _draw_uniform(secret: bytes, name: str) -> int:
    """Return a secret random integer below `_RANGE`, which depends only on the arguments."""
    if len(secret) < _MIN_SECRET_BYTES:
        raise ValueError(f"the secret for drawing audits needs at least {_MIN_SECRET_BYTES} bytes")
    return int.from_bytes(hmac.digest(secret, name.encode(), "sha256")[:8], "big")
