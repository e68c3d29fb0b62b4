"""Which steps a verifier audits at random, and the chance that this catches a cheat."""

from __future__ import annotations

import hmac
from dataclasses import dataclass

CLEAN_STEPS_TO_FORGIVE = 8
# The screen flags about a tenth of honest steps. With 8 strikes, an honest job of 100 steps had 76 audits.
_MAX_STRIKES = 1
_MIN_SECRET_BYTES = 16


@dataclass(frozen=True)
class Strikes:
    """A worker's flags that are not forgiven yet, and its clean steps since the count last changed."""

    count: int = 0
    clean_steps: int = 0

    def after_step(self, *, flagged: bool) -> Strikes:
        """Return the strikes after one more step. A flag adds one, up to a limit. A run of clean steps forgives one."""
        if flagged:
            return Strikes(min(self.count + 1, _MAX_STRIKES))
        if self.clean_steps + 1 >= CLEAN_STEPS_TO_FORGIVE:
            return Strikes(max(self.count - 1, 0))
        return Strikes(self.count, self.clean_steps + 1)


def audit_rate(num_audits: int, total_steps: int, strikes: int = 0) -> float:
    """Return the chance that a step is drawn, so that a job has `num_audits` random audits on average.

    Each strike adds that chance once more. With `num_audits = total_steps`, every step is audited.
    """
    return min(1.0, num_audits * (1 + strikes) / total_steps)


def is_drawn(secret: bytes, worker: str, step: int, *, rate: float) -> bool:
    """Return whether a verifier audits this step. A worker's first step is always audited.

    Steps are drawn independently. With a fixed number of audits, a worker that saw them all happen would be safe
    afterwards. The draw does not depend on the update, so signing a step again gives no second draw.

    Args:
        secret: Random bytes that only this verifier knows.
        worker: A name for this worker's time in its slot, such as job, slot and generation.
        step: The number of steps that this worker did before.

    Raises:
        ValueError: The secret is shorter than 16 bytes.
    """
    if len(secret) < _MIN_SECRET_BYTES:
        raise ValueError(f"the secret for drawing audits needs at least {_MIN_SECRET_BYTES} bytes")
    digest = hmac.digest(secret, f"{step}/{worker}".encode(), "sha256")
    return step == 0 or int.from_bytes(digest[:8], "big") < rate * 2**64


def catch_probability(num_false_steps: int, rate: float) -> float:
    """Return the chance that one verifier draws at least one of a worker's false steps.

    This is a lower bound for the quote. The screen, strikes and further verifiers only raise it.
    """
    return 1.0 - (1.0 - rate) ** num_false_steps
