"""MarketParams: versioned parameter sets."""

from __future__ import annotations

from dataclasses import dataclass, fields

from sentinel_market.chain.abis import filled
from sentinel_market.chain.contract import Contract
from sentinel_market.domain.quote import QuoteParams


@dataclass(frozen=True, kw_only=True, slots=True)
class ParamSet:
    """What programs need of one set: times in seconds, shares in basis points, amounts in base units. Names as in
    ``IMarketParams``, which has more."""

    version: int
    evidence_tail: int
    standstill: int
    appeal: int
    arbitration: int
    unbonding: int
    objection_window: int
    fee_bps: int
    slash_bad_compute_bps: int
    slash_bad_aggregate_bps: int
    verifier_share_bps: int
    submitter_share_bps: int
    gamma_bps: int
    kappa_bps: int
    appeal_share_bps: int
    treasury: str
    arbitrator: str
    min_bond: int
    min_slot_stake: int
    min_seat_stake: int
    arbitration_fee: int

    def quote_params(self) -> QuoteParams:
        """The part that a quote is made of."""
        return QuoteParams(**{item.name: getattr(self, item.name) for item in fields(QuoteParams)})


class MarketParams(Contract):
    """Reads of the parameters."""

    NAME = "MarketParams"

    def latest(self) -> int:
        """The newest version."""
        return int(self._call("latest"))

    def get(self, version: int | None = None) -> ParamSet:
        """A set; the newest when no version is given."""
        number = self.latest() if version is None else version
        return filled(ParamSet, self._call("get", number), version=number)
