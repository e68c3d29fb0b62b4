"""The jobs on which attacks are priced: the default one, and the corners of ``MarketParams`` and ``TermsLib``.

Most prices are linear in each share and each amount, so they are greatest at an end of its range. Rounding matters only
for tiny amounts, so the corners include the least stake under the least fee, and one base unit more.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from sentinel_market.domain.pay_math import BPS, ceil_div, dispute_stake, payable
from tests.economics.case_ends import CaseMoney, CaseRules

TOKEN = 10**18
MOST = 2**96 - 1
"""The greatest budget or stake."""
PUBLIC = json.loads((Path(__file__).parents[2] / "sentinel_market/chain/parameters/public.json").read_text())["params"]


@dataclass(frozen=True, kw_only=True)
class Job:
    """A job that spends its whole budget evenly. Amounts are base units."""

    slot: CaseMoney
    """A case about a worker."""
    seat: CaseMoney
    """A case about a verifier."""
    slots: int
    seats: int
    budget: int
    fee_bps: int
    steps: int

    @property
    def quorum(self) -> int:
        return self.seat.quorum

    @cached_property
    def reserve(self) -> int:
        """What a seat locks for bonds (``ViolationCourt.seatReserve``)."""
        return self.slots * self.slot.vote_bond + self.seat.vote_bond + self.seat.appeal_bond

    @property
    def quorum_locks(self) -> int:
        return self.quorum * (self.seat.stake + self.reserve)

    def pay(self, steps: int) -> int:
        """What so many steps pay to all accounts together."""
        return payable(self.budget, self.fee_bps) * min(steps, self.steps) // self.steps


def default_job() -> Job:
    """A small job under the parameters of a public network."""
    budget = 500 * TOKEN

    def case(severity: str, stake: int) -> CaseMoney:
        names = ("gammaBps", "verifierShareBps", "submitterShareBps", "appealShareBps", "minBond", "arbitrationFee")
        rules = CaseRules(*(int(PUBLIC[name]) for name in (severity, *names)))
        return CaseMoney(rules, stake, quorum=3, signers=2, drawn=budget)

    slot, seat = case("slashBadComputeBps", 100 * TOKEN), case("slashBadAggregateBps", 500 * TOKEN)
    return Job(slot=slot, seat=seat, slots=4, seats=4, budget=budget, fee_bps=PUBLIC["feeBps"], steps=1_000)


def _corner_rules() -> Iterator[CaseRules]:
    shares = [(0, 0), (7_000, 0), (3_000, 4_000), (0, 4_000)]  # of reporters and submitter
    bonds = [(BPS, 1), (50_000, TOKEN)]  # gamma and the least bond: both only raise the bond of a vote
    for (verifiers, submitter), (gamma, least), appeal, fee in itertools.product(shares, bonds, (1, BPS), (1, 2**64)):
        for severity in (1, (BPS**2 - 1) // (BPS + appeal)):
            yield CaseRules(severity, gamma, verifiers, submitter, appeal, least, fee)


def corner_jobs() -> Iterator[Job]:
    """What helps every attacker is fixed: no market fee, kappa 0, one step, and the submitter's full share."""
    for rules in _corner_rules():
        least = dispute_stake(rules.severity_bps, rules.appeal_share_bps, rules.submitter_share_bps, rules.fee)
        for stake, budget, (seats, quorum), signers in itertools.product(
            (least, least + 1, MOST), (1, MOST), ((1, 1), (4, 3), (32, 22)), (1, 32)
        ):
            slot = CaseMoney(rules, stake, quorum, signers, drawn=MOST)
            seat = CaseMoney(rules, max(least, ceil_div(budget, quorum)), quorum, signers, drawn=MOST)
            for slots in (1, 4_096 // seats):
                yield Job(slot=slot, seat=seat, slots=slots, seats=seats, budget=budget, fee_bps=0, steps=1)
