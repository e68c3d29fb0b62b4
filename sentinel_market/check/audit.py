"""Who is looked at twice: a draw that neither the worker nor, later, the driver can steer.

The driver commits to a secret before the step; a frame is drawn when H(secret, commitment hash) falls below the
share. After the reveal anybody repeats the draw. Integers only.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

import blake3

from sentinel_market.check.frame import BACKWARD, FORWARD
from sentinel_market.check.policy import PPM, Policy

_AUDIT = b"sentinel-market audit 1"
_GRADIENT = b"sentinel-market gradient audit 1"
GRADIENT_DIVISOR = 4
"""Whole gradients are audited at this fraction of the share of frames: p_g = p / 4."""
_SPOT = b"sentinel-market spot check 1"
_SEQUENCE = b"sentinel-market spot check's sequence 1"
_STRAIGHT = b"sentinel-market straight to recompute 1"


def _below(purpose: bytes, secret: bytes, commitment_hash: bytes, share_ppm: int) -> bool:
    if len(secret) != 32 or len(commitment_hash) != 32:
        raise ValueError(f"secret and commitment hash have {len(secret)} and {len(commitment_hash)} bytes, not 32")
    digest = blake3.blake3(purpose + secret + commitment_hash).digest()
    return int.from_bytes(digest[:8], "big") * PPM < share_ppm << 64


def is_audited(secret: bytes, commitment_hash: bytes, share_ppm: int) -> bool:
    """Whether the answer under this commitment owes an audit. ``share_ppm`` from ``audit_share_ppm``."""
    return _below(_AUDIT, secret, commitment_hash, share_ppm)


def goes_straight_to_recompute(secret: bytes, commitment_hash: bytes, share_ppm: int = 250_000) -> bool:
    """Whether a confirmation or audit skips the replay: a random quarter, so that colluding replicas cannot clear
    each other for long. Independent of ``is_audited``."""
    return _below(_STRAIGHT, secret, commitment_hash, share_ppm)


def audit_share_ppm(policy: Policy, *, in_warmup: bool) -> int:
    """p, the share of answers to audit: one draw an answer, by its first commitment, though the last stage's is both
    passes. In warm-up the warm-up share."""
    return policy.share_ppm(in_warmup=in_warmup) if policy.audits else 0


def spot_check_share_ppm(
    policy: Policy, *, stage: int, num_stages: int, directions: Collection[int], in_warmup: bool
) -> int:
    """The share of answers of which one sequence is recomputed: of the activations that the first stage sends and the
    gradients that the last one sends. All others build on these, and the screen has the least to hold them against: so
    p times the number of stages, six at most. ``directions``: of the answer's commitments."""
    is_source = (stage == 0 and FORWARD in directions) or (stage == num_stages - 1 and BACKWARD in directions)
    if not policy.audits or not is_source or num_stages == 1:
        return 0
    return min(PPM, policy.share_ppm(in_warmup=in_warmup) * min(policy.source_factor, num_stages))


def is_spot_checked(secret: bytes, commitment_hash: bytes, share_ppm: int) -> bool:
    """Whether one sequence of the answer under this commitment is recomputed. Independent of ``is_audited``."""
    return _below(_SPOT, secret, commitment_hash, share_ppm)


@dataclass(frozen=True, kw_only=True, slots=True)
class Sampling:
    """What is asked for of one answer: an audit of all of it, the recompute of one sequence, or both."""

    audited: bool = False
    spot_checked: bool = False


def draw(
    policy: Policy,
    secret: bytes,
    commitment_hash: bytes,
    *,
    stage: int,
    num_stages: int,
    directions: Collection[int],
    in_warmup: bool,
) -> Sampling:
    """Both draws of an answer, by its first commitment."""
    share = audit_share_ppm(policy, in_warmup=in_warmup)
    spots = spot_check_share_ppm(policy, stage=stage, num_stages=num_stages, directions=directions, in_warmup=in_warmup)
    return Sampling(
        audited=is_audited(secret, commitment_hash, share), spot_checked=is_spot_checked(secret, commitment_hash, spots)
    )


def drawn_sequence(secret: bytes, commitment_hash: bytes, batch: int) -> int:
    """Which of the ``batch`` sequences. Whoever cheats in k of them is found in k / batch of all draws, and saves no
    larger part of the work."""
    return int.from_bytes(blake3.blake3(_SEQUENCE + secret + commitment_hash).digest()[:8], "big") % batch


def most_backward_replays(policy: Policy, *, frames: int, in_warmup: bool) -> int:
    """2p of the ``frames`` that a driver judges in a step, at least one: each is a duplicate in somebody's sum."""
    return max(1, 2 * policy.share_ppm(in_warmup=in_warmup) * frames // PPM)


def gradient_share_ppm(policy: Policy, *, in_warmup: bool) -> int:
    """p_g, the share of (replica, step) gradients that the keepers together recompute whole."""
    return audit_share_ppm(policy, in_warmup=in_warmup) // GRADIENT_DIVISOR


def is_gradient_audited(secret: bytes, commitment_hash: bytes, share_ppm: int) -> bool:
    """Whether the stage gradient under this commitment (digest of a ``StageGradient``) owes a whole recompute within
    its step. ``secret``: a keeper's. Independent of the draws of frames."""
    return _below(_GRADIENT, secret, commitment_hash, share_ppm)
