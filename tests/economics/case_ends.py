"""Who pays whom when a case ends: ``CaseEnds.sol`` in integers, one method for each ending.

``tests/vectors/case_ends.json`` holds the court itself to these sums, account by account.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

from sentinel_market.domain import pay_math


class CaseRules(NamedTuple):
    """The parameters that divide money. Shares are in basis points, amounts in base units."""

    severity_bps: int
    gamma_bps: int
    verifier_share_bps: int
    submitter_share_bps: int
    appeal_share_bps: int
    min_bond: int
    fee: int
    """Of the committee, for one ruling."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Flow:
    """What each party has more or less after a case, in stake and credits."""

    accused: int = 0
    seats: int = 0
    """All seats that voted, or that signed the record. They share it equally."""
    party: int = 0
    """Who appealed or complained."""
    submitter: int = 0
    committee: int = 0

    @property
    def inside(self) -> int:
        """The sum for all who take part in the job."""
        return self.accused + self.seats + self.party + self.submitter

    @property
    def treasury(self) -> int:
        """The treasury gets what nobody else gets."""
        return -self.inside - self.committee


@dataclass(frozen=True, slots=True)
class CaseMoney:
    """The first case about one stake."""

    rules: CaseRules
    stake: int
    quorum: int
    signers: int
    """Members of the committee who sign the ruling."""
    drawn: int = 0
    """What the accused has drawn from the job. The submitter gets no more than this back."""

    @property
    def ask(self) -> int:
        """The slash for wrong work."""
        return pay_math.slash_ask(self.stake, self.rules.severity_bps)

    @property
    def vote_bond(self) -> int:
        return pay_math.bond_of(self.ask, self.rules.gamma_bps, self.quorum, self.rules.min_bond)

    @property
    def appeal_bond(self) -> int:
        """For a slot's stake, this is also the bond of a complaint about a record."""
        return pay_math.appeal_bond(self.ask, self.rules.appeal_share_bps, self.rules.fee)

    def report_upheld(self, votes: int) -> Flow:
        """Nobody appealed."""
        return self._slash(self.ask, votes, self.drawn)

    def appeal_lost(self, votes: int) -> Flow:
        """The bond of the appeal goes to the committee and the voters."""
        slash, fee = self.report_upheld(votes), self.rules.fee
        seats = slash.seats + pay_math.even_part(self.appeal_bond - fee, votes)
        return replace(slash, seats=seats, party=-self.appeal_bond, committee=pay_math.even_part(fee, self.signers))

    def appeal_won(self, votes: int) -> Flow:
        """Each voter loses its bond, which pays its part of the fee."""
        lost = pay_math.forfeit(self.vote_bond, self.rules.fee // votes, self.signers)
        return Flow(
            accused=votes * lost.to_accused, seats=-votes * self.vote_bond, committee=votes * lost.to_arbitrator
        )

    def complaint_upheld(self) -> Flow:
        return self._on_complaint(self._slash(self.ask, 1, self.drawn))

    def complaint_overturned(self) -> Flow:
        bond = self.ask + self.rules.fee
        lost = pay_math.forfeit(bond, self.rules.fee, self.signers)
        return Flow(accused=lost.to_accused, party=-bond, committee=lost.to_arbitrator)

    def equivocation(self) -> Flow:
        """The whole stake is slashed. One seat reports it."""
        return self._slash(self.stake, 1, self.drawn)

    def record_false(self, stakes: int) -> Flow:
        """The signers lose all their ``stakes``."""
        return replace(self._on_complaint(self._slash(stakes, 1, 0)), accused=0, seats=-stakes)

    def record_true(self) -> Flow:
        """The signers get no part of the lost bond."""
        return Flow(party=-self.appeal_bond, committee=pay_math.even_part(self.rules.fee, self.signers))

    def _slash(self, amount: int, votes: int, drawn: int) -> Flow:
        parts = pay_math.split(amount, votes, self.rules.verifier_share_bps, self.rules.submitter_share_bps, drawn)
        return Flow(accused=-amount, seats=parts.to_reporters, submitter=parts.to_submitter)

    def _on_complaint(self, slash: Flow) -> Flow:
        """The party gets the reward. The treasury's part pays the fee, and the party pays what that lacks."""
        fee = pay_math.even_part(self.rules.fee, self.signers)
        return replace(slash, seats=0, party=slash.seats - max(0, fee - slash.treasury), committee=fee)
