"""The books of the court, and through it all others. See ``stake`` for how books work."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from sentinel_market.chain.reverts import CASE_STATES, RULINGS, SEAT_STATES, SLOT_STATES
from sentinel_market.domain import pay_math
from sentinel_market.domain.violations import ViolationKind as Kind
from tests.differential.pay import JOB, NO_CAP, Pay
from tests.differential.stake import Lock, Vault, require

FIRST_SEAT_ID, SIGNERS_ID = 1 << 16, 1 << 17
JUDGES = 2
"""Members of the committee who sign each ruling."""


class Accusation(NamedTuple):
    """As the court takes it."""

    job_id: int
    accused_id: int
    nonce: int
    kind: Kind
    commitment: bytes

    @property
    def of_worker(self) -> bool:
        return self.accused_id < FIRST_SEAT_ID


@dataclass
class Bond:
    """Of an appeal or a complaint."""

    lock: Lock
    amount: int
    own_lock: bool


@dataclass
class Case:
    """``way``: "report", "complaint" or "equivocation". ``until``: the end of the present window."""

    id: bytes
    what: Accusation
    way: str
    locks: list[Lock]
    opened_at: int
    previous: Case | None
    state: str = "upheld"
    until: int = 0
    outcome: str = "none"
    ruling: str = ""
    bond: Bond | None = None
    voted: set[int] = field(default_factory=set)
    settled: set[int] = field(default_factory=set)
    reward: int = 0

    @property
    def accused(self) -> str:
        return "" if self.what.kind == Kind.FALSE_RECORD else self.locks[0].owner

    def state_at(self, now: int) -> str:
        after = {"appealable": "upheld", "arbitrating": "inconclusive"}
        return after.get(self.state, self.state) if now >= self.until else self.state

    def require_state(self, now: int, *states: str) -> None:
        require(self.state_at(now) in states, "WrongCaseState", self.id, CASE_STATES.index(self.state_at(now)))


class Books:
    """One job with all its seats, and one worker in each slot. ``court`` is the address that keeps the rewards."""

    def __init__(
        self, vault: Vault, pay: Pay, *, seats: Sequence[str], workers: Sequence[str], submitter: str, court: str
    ) -> None:
        self.vault, self.pay, self.submitter, self.court = vault, pay, submitter, court
        self.terms, self.params = pay.terms, pay.params
        reserve = len(workers) * self._vote_bond(Kind.BAD_COMPUTE) + self._vote_bond(Kind.BAD_AGGREGATE)
        reserve += self._appeal_bond(Kind.BAD_AGGREGATE)
        self.seats = [vault.lock(who, self.terms.seat_stake + reserve) for who in seats]
        self.slots = [vault.lock(who, self.terms.slot_stake) for who in workers]
        self.ended_slots: dict[int, str] = {}
        self.cases: dict[bytes, Case] = {}

    @property
    def open_cases(self) -> list[Case]:
        return [case for case in self.cases.values() if case.state != "executed"]

    # --- how a case begins

    def report(self, case_id: bytes, what: Accusation, keep: int, seats: Sequence[int], now: int) -> None:
        if case := self.cases.get(case_id):
            case.require_state(now, "appealable", "arbitrating")
            self._count_votes(case, seats, 1)
            return
        case = self._open(case_id, what, "report", now)
        for other in self.open_cases:
            if other is not case and other.way == "report":
                require(other.locks[0] is not case.locks[0], "EarlierReportOpen", other.id)
        case.state, case.until = "appealable", now + self.params.appeal
        self.pay.caps[case.accused] = min(keep, self.pay.caps.get(case.accused, NO_CAP))
        self._count_votes(case, seats, self.terms.quorum)

    def complain(self, case_id: bytes, what: Accusation, who: str, now: int) -> None:
        case = self._open(case_id, what, "complaint", now)
        require(all(lock.owner != who for lock in case.locks), "NotConcerned", JOB, who)
        bond = self._ask(what.kind) + self.params.arbitration_fee
        if what.kind == Kind.FALSE_RECORD:
            bond = self._appeal_bond(Kind.BAD_COMPUTE)
        seat = next((lock for lock in self.seats if lock.owner == who), None)
        self._arbitrate(case, self._pledge(who, bond, seat, self.terms.seat_stake), now)

    def report_equivocation(self, case_id: bytes, what: Accusation, seat: int, now: int) -> None:
        self._count_votes(self._open(case_id, what, "equivocation", now), [seat], 1)

    # --- how it goes on

    def appeal(self, case_id: bytes, who: str, now: int) -> None:
        case = self.cases[case_id]
        case.require_state(now, "appealable")
        untouched = self._ask(case.what.kind) if case.what.of_worker else self.terms.seat_stake
        lock = case.locks[0] if who == case.accused else None
        self._arbitrate(case, self._pledge(who, self._appeal_bond(case.what.kind), lock, untouched), now)

    def rule(self, case_id: bytes, ruling: str, now: int) -> None:
        case, window = self.cases[case_id], self.params.arbitration
        require(case.bond, "UnknownDispute", case_id)
        require(not case.ruling, "AlreadyRuled", case_id, RULINGS.index(case.ruling or "none"))
        case.require_state(now, "arbitrating")
        served = case.until - window + window // 4
        require(ruling != "unserved" or now >= served, "TooEarly", served, now)
        case.ruling, case.state = ruling, "upheld" if ruling == "upheld" else "overturned"

    def execute(self, case_id: bytes, now: int) -> None:
        case = self.cases[case_id]
        require(case.state_at(now) != "appealable", "TooEarly", case.until, now)
        case.require_state(now, "upheld", "overturned", "inconclusive")
        if case.previous:
            require(case.previous.state == "executed", "EarlierCaseOpen", case.previous.id)
        outcome, bond = case.state_at(now), case.bond
        if outcome == "upheld":
            self._convict(case, now)
        elif bond and outcome == "overturned" and case.way == "complaint":
            self._forfeit(case, bond.lock, bond.amount, self.params.arbitration_fee)
        if bond and bond.own_lock:
            self.vault.release(bond.lock)
        elif bond:
            bond.lock.pledged -= bond.amount
        case.state, case.outcome = "executed", outcome
        self._free_pay(case)
        if case.what.of_worker:
            self._free_slot(case)

    def settle_bond(self, case_id: bytes, seat: int, now: int) -> None:
        case, lock = self.cases[case_id], self.seats[seat]
        case.require_state(now, "executed")
        require(seat in case.voted - case.settled, "NoBond", case_id, seat)
        case.settled.add(seat)
        bond = self._vote_bond(case.what.kind)
        lock.pledged -= bond
        if case.outcome == "overturned":
            self._forfeit(case, lock, bond, self.params.arbitration_fee // len(case.voted))
        self._credit(0, (lock.owner, case.reward), (self.court, -case.reward))

    # --- stakes go back

    def release_slot(self, slot: int, now: int) -> None:
        self._require_serving(slot)
        require(now >= self.pay.duty_end, "TooEarly", self.pay.duty_end, now)
        self.ended_slots[slot] = "released"
        self.vault.release(self.slots[slot])

    def release_seat(self, seat: int) -> None:
        self.pay.require_state("settled")
        if seat not in self.pay.slashed_seats:
            require(self.seats[seat].live, "WrongSeatState", JOB, seat, SEAT_STATES.index("released"))
        self.vault.release(self.seats[seat])

    # --- inside

    def _ask(self, kind: Kind) -> int:
        return {
            Kind.EQUIVOCATION: self.terms.slot_stake,
            Kind.BAD_COMPUTE: pay_math.slash_ask(self.terms.slot_stake, self.params.slash_bad_compute_bps),
            Kind.BAD_AGGREGATE: pay_math.slash_ask(self.terms.seat_stake, self.params.slash_bad_aggregate_bps),
        }.get(kind, self.terms.seat_stake)

    def _vote_bond(self, kind: Kind) -> int:
        if kind not in (Kind.BAD_COMPUTE, Kind.BAD_AGGREGATE):
            return 0
        return pay_math.bond_of(self._ask(kind), self.params.gamma_bps, self.terms.quorum, self.params.min_bond)

    def _appeal_bond(self, kind: Kind) -> int:
        return pay_math.appeal_bond(self._ask(kind), self.params.appeal_share_bps, self.params.arbitration_fee)

    def _require_serving(self, slot: int) -> None:
        state = self.ended_slots.get(slot, "claimed")
        require(state == "claimed", "WrongSlotState", JOB, slot, SLOT_STATES.index(state))

    def _open(self, case_id: bytes, what: Accusation, way: str, now: int) -> Case:
        if case_id in self.cases:
            self.cases[case_id].require_state(now, "none")
        self.pay.require_state("active", "closing")
        locks = self._hold(what, now)
        queue = min(what.accused_id, FIRST_SEAT_ID)  # one for each slot, and one for all seats
        earlier = [case for case in self.cases.values() if min(case.what.accused_id, FIRST_SEAT_ID) == queue]
        self.cases[case_id] = Case(case_id, what, way, locks, now, earlier[-1] if earlier else None)
        return self.cases[case_id]

    def _hold(self, what: Accusation, now: int) -> list[Lock]:
        if what.kind == Kind.FALSE_RECORD:
            signers = self.pay.record_in(what.commitment, "waiting", now).signers
            self.pay.held_since = self.pay.held_since or now
            return [self.seats[seat] for seat in signers]
        if what.of_worker:
            self._require_serving(what.accused_id)
            self.pay.require_served(now)
            self.slots[what.accused_id].holds += 1
            return [self.slots[what.accused_id]]
        self.pay.require_served(now)
        seat = what.accused_id - FIRST_SEAT_ID
        require(seat not in self.pay.slashed_seats, "WrongAccused", what.kind, what.accused_id, 0)
        return [self.seats[seat]]

    def _count_votes(self, case: Case, seats: Sequence[int], needed: int) -> None:
        able = {seat for seat in seats if self.seats[seat].owner != case.accused} - case.voted - self.pay.slashed_seats
        new = {seat for seat in able if self.seats[seat].pledge(self._vote_bond(case.what.kind), self.terms.seat_stake)}
        require(len(new) >= needed, "VotesMissing", needed, len(new))
        case.voted |= new

    def _pledge(self, who: str, amount: int, lock: Lock | None, untouched: int) -> Bond:
        if lock and lock.pledge(amount, untouched):
            return Bond(lock, amount, own_lock=False)
        return Bond(self.vault.lock(who, amount), amount, own_lock=True)

    def _arbitrate(self, case: Case, bond: Bond, now: int) -> None:
        case.state, case.until, case.bond = "arbitrating", now + self.params.arbitration, bond

    def _slashed_elsewhere(self, case: Case, now: int) -> bool:
        same = [other for other in self.cases.values() if other.what == case.what]
        states = {other.outcome for other in same} | {other.state_at(now) for other in same if other.way == "report"}
        return case.way == "complaint" and bool(states & {"appealable", "arbitrating", "upheld"})

    def _convict(self, case: Case, now: int) -> None:
        params, fee_only, taken = self.params, self._slashed_elsewhere(case, now), 0
        ask = params.arbitration_fee if fee_only else self._ask(case.what.kind)
        for lock in case.locks:
            self.vault.accounts[lock.owner].banned = True
            taken += self.vault.slash(lock, min(ask, lock.amount - lock.pledged))
            if not case.what.of_worker:
                self.pay.seat_slashed(self.seats.index(lock), now)
        heads, drawn = max(1, len(case.voted)), self.pay.drawn[case.accused]
        shared = 0 if fee_only else taken
        parts = pay_math.split(shared, heads, params.verifier_share_bps, params.submitter_share_bps, drawn)
        winner, reward = self.court, parts.to_reporters
        fee = pay_math.even_part(params.arbitration_fee, JUDGES) if case.bond else 0
        if case.bond and case.way == "complaint":
            winner = case.bond.lock.owner
            taken += self.vault.slash(case.bond.lock, max(0, reward + parts.to_submitter + fee - taken))
        elif case.bond:
            taken += self.vault.slash(case.bond.lock, case.bond.amount)
            reward += pay_math.even_part(case.bond.amount - params.arbitration_fee, heads)
        case.reward = reward // heads
        self._credit(taken, (winner, reward), (self.submitter, parts.to_submitter), (params.arbitrator, fee))

    def _forfeit(self, case: Case, lock: Lock, bond: int, fee: int) -> None:
        parts = pay_math.forfeit(self.vault.slash(lock, bond), fee, JUDGES)
        wronged = case.accused or self.params.treasury
        self._credit(bond, (wronged, parts.to_accused), (self.params.arbitrator, parts.to_arbitrator))

    def _credit(self, taken: int, *shares: tuple[str, int]) -> None:
        for who, amount in (*shares, (self.params.treasury, taken - sum(amount for _, amount in shares))):
            self.vault.accounts[who].credits += amount

    def _free_pay(self, case: Case) -> None:
        pay = self.pay
        more = any((other.way, other.accused) == (case.way, case.accused) for other in self.open_cases)
        if case.what.kind == Kind.FALSE_RECORD and not pay.voided_at:
            pay.held_since = case.opened_at if more else 0
        elif case.way == "report" and case.outcome != "overturned":
            pay.convicts.add(case.accused)
        elif case.way == "report" and not more and case.accused not in pay.convicts:
            del pay.caps[case.accused]

    def _free_slot(self, case: Case) -> None:
        slot, lock = case.what.accused_id, case.locks[0]
        lock.holds -= 1
        if case.outcome == "upheld" or (case.way, case.outcome) == ("report", "inconclusive"):
            self.ended_slots[slot] = "terminated"
        if slot in self.ended_slots and not lock.holds:
            self.vault.release(lock)
