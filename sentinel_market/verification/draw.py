"""The audit draw: a secret, random selection of steps to replay.

With `--audit sample`, a verifier draws each step of a slot independently, by a secret that no worker can predict. A
worker can tell the past draws from the verifier's timing. So whatever was drawn, `verifier.solo` audits one more
uniformly chosen step before the round record.

A false step voids the round of its replica. So a worker that skips k of a round's n steps is caught with a probability
of at least k / n, and can expect pay for at most the n - k steps that it has computed.

A swarm's round has no last audit, because all replicas would wait for it. There the slash makes skipping a loss.
"""

from __future__ import annotations

import hmac
from typing import Final

_MIN_SECRET_BYTES: Final = 16


def is_drawn(secret: bytes, worker: str, step: str, *, rate: float) -> bool:
    """Return whether a verifier audits this step.

    Steps are drawn independently, because with a fixed number of audits a worker that saw them all happen would be safe
    afterwards. The draw does not depend on the update, so signing a step again gives no second draw.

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
