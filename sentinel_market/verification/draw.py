"""The audit draw: a random selection of steps to replay.

**A single replica** is drawn before its record, by `is_drawn`. A verifier draws each step of a slot independently, with
a secret. A worker can tell the past draws from the verifier's timing. So whatever was drawn, `verifier.rounds.solo`
audits one more uniformly chosen step before the record. A false step voids the round. So a worker that skips k of a
round's n steps is caught with a probability of at least k / n, and can expect pay for at most n - k steps.

**A swarm** is drawn after its record, by `list_draws`, and the slash makes skipping a loss. Two values decide a
verifier's draws of record n:

1. Link n of the verifier's `HashChain` for this job. No worker knows the link before the record is confirmed.
2. The hash of the record's block. An honest verifier commits to its chain before that hash exists.
   A late commitment is not refused, as docs/security.md explains.

The verifier reveals link n once record n is confirmed. From then on, anybody can list the draws that the verifier owes.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from fractions import Fraction
from typing import Final

from sentinel_market.protocol.history import Round
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import GAP, LeaseId, RoundRecord, Work
from sentinel_market.utils.blobs import digest_blob

_MIN_SECRET_BYTES: Final = 16
_MIN_STATED_SHARE: Final = Fraction(1, 4)
"""A round is drawn as if it had at least this share of its workers' possible steps. A usual round has about half."""
_SPARE_LINKS: Final = 1024
"""A hash chain has a link for each step of its job, and this many more for records that pay no step."""
_MAX_LINKS: Final = 2**18
"""This limit bounds the time and the memory that an untrusted link can cost."""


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


class HashChain:
    """The known links of one verifier in one job. Each link is the digest of the next link (Lamport, 1981).

    A link therefore reveals all earlier links, and no later link. The verifier's first revealed link is its commitment.

    Attributes:
        last_number: The number of the chain's last link, which is the verifier's secret seed.
    """

    def __init__(self, spec: JobSpec) -> None:
        self.last_number = min(spec.training.steps + _SPARE_LINKS, _MAX_LINKS)
        self._links: list[str] = []  # Link n has the index n.
        self._is_broken = False

    def find(self, number: int) -> str | None:
        """Return the link with this number, or None if the link is unknown or lies beyond the chain's end."""
        return self._links[number] if number < len(self._links) else None

    def extend(self, number: int, link: str) -> bool:
        """Add an untrusted link, and return whether the link is new and continues the chain.

        After one false link, all further links are refused. So a hostile verifier can cause only one wasted check.
        """
        if self._is_broken or not len(self._links) <= number <= self.last_number:
            return False
        newest_first = []
        for _ in range(len(self._links), number + 1):
            newest_first.append(link)
            link = digest_blob(link.encode())
        if self._links and link != self._links[-1]:
            self._is_broken = True
            return False
        self._links += reversed(newest_first)
        return True


def list_draws(
    spec: JobSpec,
    record: RoundRecord | Round,
    block_hash: str,
    *,
    roster: Sequence[LeaseId],
    verifier: str,
    link: str | None,
) -> list[Work]:
    """Return the paid updates of a swarm's record that a verifier must audit.

    Each slot's update of n steps is drawn independently, with the probability n * num_audits * replicas / steps.
    `protocol.rounds.audit_rate` is that probability for an update with all its local steps.
    With `--audit all` every update is drawn, and the audits come before the record.

    An update moves the model by its share of the round, however few steps the round has. So if a round states under a
    quarter of its workers' possible steps, each n is scaled up until the round has that quarter.

    Args:
        block_hash: The hash of the block that holds the record, from `Market.iter_record_blocks`.
        roster: The roster of the parent record, which names the workers of this round.
        verifier: The verifier's checksummed account.
        link: The verifier's link for this record. Without a link, every update that any link could draw is drawn.
    """
    if spec.audits_every_step:
        return list(record.work)
    stated_steps = sum(work.steps for work in record.work)
    # A record does not show its workers' classes, so each worker of a mixed job counts with the portable class.
    possible_steps = sum(worker != GAP for worker in roster) * spec.by_class[-1].training.local_steps
    counted_steps = max(Fraction(stated_steps), _MIN_STATED_SHARE * possible_steps)
    draws_per_job = spec.verification.num_audits * spec.parallelism.replicas
    drawn = []
    for work in record.work:
        seed = f"{link}/{block_hash}/{record.parent}/{verifier}/{work.slot}"
        ticket = 0 if link is None else int(digest_blob(seed.encode()), 16) % spec.training.steps
        if ticket * stated_steps < work.steps * counted_steps * draws_per_job:
            drawn.append(work)
    return drawn
