"""The books of one running job: its state, its records, and who has drawn what. See ``stake`` for how books work."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from sentinel_market.chain.job_market import JobTerms
from sentinel_market.chain.market_params import ParamSet
from sentinel_market.chain.reverts import JOB_STATES, RECORD_STATES, SEAT_STATES
from sentinel_market.domain.pay_math import ceil_div, fee_on, pace_limit, payable
from tests.differential.stake import require

JOB = 1
CLAIM_PERIOD = 180 * 86_400
NO_CAP = 2**96 - 1


@dataclass
class Record:
    """A step record. ``active_at`` is 0 until it is posted."""

    id: bytes
    step: int
    leaves: Mapping[str, int]
    last: bool
    signers: frozenset[int] = frozenset()
    active_at: int = 0

    @property
    def total(self) -> int:
        return sum(self.leaves.values())


@dataclass
class Pay:
    """Amounts are base units. Times are chain seconds, and 0 for what has not happened."""

    terms: JobTerms
    params: ParamSet
    started_at: int
    closed_at: int = 0
    settled_at: int = 0
    closes_at: int = 0
    """By a request that no newer record has answered."""
    records: dict[bytes, Record] = field(default_factory=dict)
    held_since: int = 0
    slashed_seats: set[int] = field(default_factory=set)
    voided_at: int = 0
    payout_limit: int = 0
    drawn: Counter[str] = field(default_factory=Counter)
    returned: Counter[str] = field(default_factory=Counter)
    """By convict. Under "": what nobody drew in time."""
    caps: dict[str, int] = field(default_factory=dict)
    convicts: set[str] = field(default_factory=set)
    fee: int = 0
    fee_drawn: int = 0
    refunded: int = 0

    # --- the job

    @property
    def state(self) -> str:
        return "settled" if self.settled_at else "closing" if self.closed_at else "active"

    @property
    def duty_end(self) -> int:
        return self.closed_at + self.params.evidence_tail if self.closed_at else 2**64 - 1

    def require_state(self, *states: str) -> None:
        require(self.state in states, "WrongJobState", JOB, JOB_STATES.index(self.state))

    def require_served(self, now: int) -> None:
        self.require_state("active", "closing")
        require(now < self.duty_end, "TooLate", self.duty_end, now)

    def close_job(self, now: int) -> None:
        self.require_state("active")
        self.closed_at = now

    def request_close(self, seat: int, now: int) -> None:
        self.require_state("active")
        require(seat not in self.slashed_seats, "WrongSeatState", JOB, seat, SEAT_STATES.index("terminated"))
        require(now >= self.terms.claim_deadline, "TooEarly", self.terms.claim_deadline, now)
        require(not self.closes_at, "CloseRequestOpen", JOB, self.closes_at)
        self.closes_at = now + self.params.standstill

    def push_timeout(self, open_cases: int, now: int) -> None:
        if self.state != "closing":
            overdue = now >= self.terms.claim_deadline + 3 * self.terms.planned_seconds or 0 < self.closes_at <= now
            require(self.state == "active" and overdue, "NothingDue", JOB)
            self.closed_at = now
            return
        require(now >= self.duty_end, "TooEarly", self.duty_end, now)
        require(not open_cases, "CasesOpen", JOB, open_cases)
        require(now >= self.settles_from, "RecordsWaiting", self.settles_from, now)
        self.settled_at, self.payout_limit = now, self.promised
        self.fee = fee_on(self.paid(now), self.params.fee_bps)

    # --- sums

    @property
    def settles_from(self) -> int:
        if self.voided_at:
            return self.voided_at + self.params.evidence_tail
        return max((record.active_at for record in self.records.values()), default=0)

    @property
    def promised(self) -> int:
        """After a void, only records count that somebody has claimed from."""
        return self.payout_limit if self.voided_at else max((one.total for one in self.records.values()), default=0)

    @property
    def spent(self) -> int:
        return self.drawn.total() + self.returned.total()

    def paid(self, now: int) -> int:
        expired = self.settled_at and now >= self.settled_at + CLAIM_PERIOD
        return self.drawn.total() if expired else self.promised - self.returned.total()

    def refund(self, now: int) -> int:
        return self.terms.budget - self.fee - self.paid(now) if self.settled_at else 0

    def allowance(self, now: int) -> int:
        pace = pace_limit(self.terms.budget, (self.closed_at or now) - self.started_at, self.terms.planned_seconds)
        return min(pace, payable(self.terms.budget, self.params.fee_bps))

    # --- records

    def record_state(self, record: Record, now: int) -> str:
        held = 0 < self.held_since < record.active_at
        if held and self.voided_at:
            return "void"
        return "waiting" if now < record.active_at else "held" if held else "active"

    def record_in(self, record_id: bytes, wanted: str, now: int) -> Record:
        require(record_id in self.records, "WrongRecordState", record_id, 0, 0)
        record = self.records[record_id]
        state = self.record_state(record, now)
        require(state == wanted, "WrongRecordState", record_id, RECORD_STATES.index(state), record.active_at)
        return record

    def post_record(self, record: Record, signers: Collection[int], now: int) -> None:
        require(len(signers) >= self.terms.quorum, "QuorumMissing", self.terms.quorum, len(signers))
        if known := self.records.get(record.id):
            require(not known.signers.issuperset(signers), "RecordKnown", record.id)
        else:
            self.require_served(now)
            require(not self.voided_at, "QuorumSlashed", JOB)
            require(record.total <= self.allowance(now), "RateExceeded", self.allowance(now), record.total)
            if all(record.step > other.step for other in self.records.values()):
                self.closes_at = 0
            self.records[record.id] = record
            cover = (self.terms.quorum - len(self.slashed_seats)) * self.terms.seat_stake
            record.active_at = now + max(1, ceil_div(self.promised - self.spent, cover)) * self.params.objection_window
        self.records[record.id].signers |= frozenset(signers)
        if record.last:
            self.closed_at = self.closed_at or now

    def seat_slashed(self, seat: int, now: int) -> None:
        self.slashed_seats.add(seat)
        if len(self.slashed_seats) >= self.terms.quorum and not self.voided_at:
            self.voided_at, self.held_since, self.closed_at = now, self.held_since or now, self.closed_at or now

    # --- payouts

    def claim(self, record_id: bytes, who: str, now: int) -> None:
        record = self.record_in(record_id, "active", now)
        if not self.settled_at:
            self.payout_limit = max(self.payout_limit, record.total)
        self.drawn[who] = max(self.drawn[who], min(record.leaves[who], self.caps.get(who, NO_CAP)))
        if who in self.convicts:
            self.returned[who] = max(self.returned[who], record.leaves[who] - self.drawn[who])
        require(self.spent <= self.payout_limit, "TotalExceeded", self.payout_limit, self.spent)

    def withdraw_refund(self, now: int) -> None:
        require(self.refund(now) > self.refunded, "NothingToPay")
        self.refunded = self.refund(now)
        self.returned[""] += self.promised - self.returned.total() - self.paid(now)

    def withdraw_fees(self) -> None:
        require(self.fee > self.fee_drawn, "NothingToPay")
        self.fee_drawn = self.fee
