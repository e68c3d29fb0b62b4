"""The audit draw: a random selection of steps to replay.

**A single replica** is drawn before its record, by `is_drawn`. A verifier draws each step of a slot independently, with
a secret. A worker can tell the past draws from the verifier's timing. So whatever was drawn, `verifier.rounds.solo`
audits one more uniformly chosen step before the record. A false step voids the round. So a worker that skips k of a
round's n steps is caught with a probability of at least k / n, and can expect pay for at most n - k steps.

**In a swarm,** `draw_ticket` ranks the recorded updates. All pay of a sample waits for the update with the lowest
ticket. So here too, a worker with k false steps among n can expect pay for at most n - k steps.
"""

from __future__ import annotations

import hmac
from typing import Final

_MIN_SECRET_BYTES: Final = 16


def is_drawn(secret: bytes, worker: str, step: str, *, rate: float) -> bool:
    """Return whether a verifier audits this step.

    Steps are drawn independently. With a fixed number of audits, a worker would be safe after seeing the last audit.
    The draw does not depend on the update, so signing a step again gives no second draw.

    Args:
        secret: Random bytes that only this verifier knows.
        worker: A name for the worker's lease.
        step: A name for the step that the worker cannot choose, such as its run and its cursor.

    Raises:
        ValueError: The secret is shorter than 16 bytes.
    """
    if len(secret) < _MIN_SECRET_BYTES:
        raise ValueError(f"the secret for drawing audits needs at least {_MIN_SECRET_BYTES} bytes")
    # The first 8 bytes of the HMAC serve as a uniform random number below 2**64.
    digest = hmac.digest(secret, f"{step}/{worker}".encode(), "sha256")
    return int.from_bytes(digest[:8], "big") < rate * 2**64


def draw_ticket(secret: bytes, update: str, steps: int) -> bytes:
    """Return an update's secret ticket, which is the lowest of one random number for each of its steps.

    Among any updates, each therefore has the lowest ticket with a probability that is proportional to its steps.

    Args:
        secret: Random bytes that only this verifier knows.
        update: The digest of the update's message.
    """
    return min(hmac.digest(secret, f"{update}/{step}".encode(), "sha256") for step in range(max(1, steps)))
