"""``PayMath.sol`` in integers: every division of money that the contracts make, and which way it rounds.

One function here for each there, with the same arguments in the same order. ``tests/vectors/pay_math.json`` holds
both to the same results.
"""

from __future__ import annotations

from typing import Final, NamedTuple

BPS: Final = 10_000


class Forfeit(NamedTuple):
    """A bond that is lost because its case was overturned; the treasury gets the rest."""

    to_accused: int
    to_arbitrator: int


class Split(NamedTuple):
    """A slash; the treasury gets the rest."""

    to_reporters: int
    to_submitter: int


def ceil_div(numerator: int, denominator: int) -> int:
    """The quotient, rounded up."""
    return -(-numerator // denominator)


def fee_on(paid: int, fee_bps: int) -> int:
    """Fee on top of a paid amount, rounded up (``feeOf``)."""
    return ceil_div(paid * fee_bps, BPS)


def payable(budget: int, fee_bps: int) -> int:
    """The most that can be paid of a budget such that the fee on it still fits (``maxPaid``)."""
    return budget * BPS // (BPS + fee_bps)


def pace_limit(budget: int, elapsed: int, planned_seconds: int) -> int:
    """What may have been promised ``elapsed`` seconds after the first claim: twice the planned pace."""
    return 2 * budget * elapsed // planned_seconds


def slash_ask(lock_amount: int, severity_bps: int) -> int:
    """Slash of a lock by severity."""
    return lock_amount * severity_bps // BPS


def bond_of(ask: int, gamma_bps: int, quorum: int, min_bond: int) -> int:
    """Bond of a reporter; those of a quorum cover what is asked for."""
    return max(min_bond, ceil_div(ask * gamma_bps, BPS * quorum))


def appeal_bond(ask: int, share_bps: int, fee: int) -> int:
    """Bond of an appeal: the arbitration fee and a share of the slash asked for."""
    return fee + ceil_div(ask * share_bps, BPS)


def dispute_stake(severity_bps: int, share_bps: int, submitter_share_bps: int, fee: int) -> int:
    """The least stake about which a case can be fair: it holds slash and appeal bond, the slash pays the arbitrator."""
    kept = BPS * BPS - severity_bps * (BPS + share_bps)
    won = severity_bps * (BPS - submitter_share_bps)
    return ceil_div((fee + 3) * BPS * BPS, min(kept, won))


def even_part(amount: int, heads: int) -> int:
    """The part of an amount that ``heads`` can share evenly."""
    return amount - amount % heads


def forfeit(amount: int, fee_share: int, signers: int) -> Forfeit:
    """Divide a bond that is lost because its case was overturned."""
    to_arbitrator = even_part(min(amount, fee_share), signers)
    to_accused = min(amount // 2, amount - to_arbitrator)
    return Forfeit(to_accused, to_arbitrator)


def split(amount: int, reporters: int, verifier_share_bps: int, submitter_share_bps: int, submitter_cap: int) -> Split:
    """Divide a slash."""
    to_reporters = even_part(amount * verifier_share_bps // BPS, reporters)
    return Split(to_reporters, min(amount * submitter_share_bps // BPS, submitter_cap))
