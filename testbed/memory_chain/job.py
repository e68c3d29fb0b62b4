"""One job on the chain in memory: its leases, its reservations of stake, and its pay."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from sentinel_market.protocol.market import (
    MAX_IDLE_SECONDS,
    Job,
    Lease,
    LeaseId,
    RoundRecord,
    Slot,
    Terms,
    Work,
    coordinator_fee,
)
from sentinel_market.protocol.settlement import NEVER, Outcome, Payroll, Position, Settlement, StepTotals
from testbed.memory_chain.payroll import PAY_STATES, count_settlement, move_steps
from testbed.memory_chain.vault import require

if TYPE_CHECKING:
    from testbed.memory_chain.chain import MemoryChain

RECORDS_AFTER_LEAVING = 2
"""This many more records can have an update of a lease that has left."""


@dataclass
class Reservation:
    """The pay and the stake of one account in the job.

    Attributes:
        slots: The most slots that the account has held at once while the reservation has lasted.
        burnt_deposits: Their amount since the newest claim.
        locked_until: The end of the slashable period after a failed settlement or a faulty drop.
        left_at, awaited_round: When a lease last left, and the last record that can have an update of it.
    """

    steps: StepTotals = field(default_factory=StepTotals)
    held_since: int = 0
    passes: int = 0
    slots: int = 0
    open_leases: int = 0
    burnt_deposits: int = 0
    locked_until: int = 0
    left_at: int = 0
    awaited_round: int = 0
    slashed: bool = False


class PostedJob:
    """The state of a job. `MemoryChain` checks a transaction before it calls a method that changes the state.

    Attributes:
        closes_at, ends_at: Upper bounds, because the removal of the verifier can end the job earlier. See `find_end`.
        leases: As they are stored. `describe_lease` adds what follows from the job's end and from bans.
        settlements: Those that have applied, by their number and in the order of their transactions.
    """

    def __init__(self, chain: MemoryChain, job_id: str, terms: Terms, *, submitter: str) -> None:
        self.id, self.terms, self.submitter = job_id, terms, submitter
        self.number = len(chain.jobs) + 1
        self.posted_at = chain.head_time()
        self.closes_at = self.ends_at = min(self.posted_at + chain.deployment.acceptance_period, terms.deadline)
        self.budget = chain.compute_budget(terms)
        self.paid = self.fees = self.refund = 0
        self.accepted_at = 0
        self.recorded_steps = 0
        self.refunded = False
        self.records: list[RoundRecord] = []
        self.record_times: dict[int, int] = {}
        self.newest_record = job_id
        self.steps_by_stage: Counter[int] = Counter()
        self.leases: dict[LeaseId, Lease] = {}
        self.newest_leases: dict[int, LeaseId] = {}
        self.reservations: dict[str, Reservation] = {}
        self.payroll = Payroll()
        self.settlements: dict[int, Settlement] = {}
        self._chain = chain

    def find_end(self) -> int:
        """Return the time from which the job takes no more records."""
        return int(min(self.ends_at, self._chain.removed_at.get(self.terms.verifier, NEVER)))

    def describe(self) -> Job:
        now, ends_at = self._chain.head_time(), self.find_end()
        return Job(
            id=self.id,
            number=self.number,
            submitter=self.submitter,
            terms=self.terms,
            slots=tuple(self.describe_slot(slot) for slot in range(self.terms.stages * self.terms.replicas)),
            posted_at=self.posted_at,
            accepted_at=self.accepted_at,
            closes_at=min(self.closes_at, ends_at),
            ends_at=ends_at,
            lacks_verifier=ends_at < self.ends_at,
            claimed=bool(self.leases),
            refunded=self.refunded,
            refund=self.refund,
            budget=self.budget,
            paid=self.paid,
            payroll=self.payroll,
            recorded_steps=self.recorded_steps,
            rounds=len(self.records),
            newest_record=self.newest_record,
            newest_record_block=0,
            block=self._chain.block_number(),
            time=now,
        )

    def describe_slot(self, slot: int) -> Slot:
        if slot not in self.newest_leases:
            return Slot(vacant=True, newest=None)
        lease = self.describe_lease(self.newest_leases[slot])
        return Slot(vacant=self._chain.head_time() >= lease.ends_at, newest=lease)

    def describe_lease(self, lease_id: LeaseId) -> Lease:
        require(lease_id in self.leases, "UnknownLease")
        lease = self.leases[lease_id]
        ends_at = min(lease.ends_at, self.find_end(), self._chain.books.banned_at.get(lease.worker, NEVER))
        reservation = self.reservations[lease.worker]
        if reservation.slashed:
            slashable_until = 0
        elif reservation.steps.held:
            slashable_until = NEVER
        else:
            slashable_until = max(ends_at + self._chain.deployment.slashable_period, reservation.locked_until)
        return replace(lease, ends_at=ends_at, slashable_until=slashable_until)

    def describe_position(self, worker: str) -> Position:
        reservation = self.reservations.get(worker, Reservation())
        reserved_until = self._find_reservation_end(worker, reservation)
        is_reserved = self._chain.head_time() < reserved_until
        return Position(
            job=self.id,
            worker=worker,
            steps=reservation.steps,
            reserved=reservation.slots * self.terms.stake if is_reserved else 0,
            reserved_until=reserved_until if is_reserved else 0,
            held_since=reservation.held_since if reservation.steps.held else 0,
            passes=reservation.passes,
            slashed=reservation.slashed,
        )

    def count_slots_after_claim(self, worker: str) -> int:
        """Return the slots for which the account's stake is reserved once it has claimed another one."""
        if not self.describe_position(worker).reserved:
            return 1
        reservation = self.reservations[worker]
        return max(reservation.slots, reservation.open_leases + 1)

    def claim(self, slot: int, worker: str, key: str) -> LeaseId:
        slots = self.count_slots_after_claim(worker)
        reservation = self.reservations.setdefault(worker, Reservation())
        reservation.slots = slots
        reservation.burnt_deposits = 0
        reservation.open_leases += 1
        previous = self.newest_leases.get(slot, LeaseId(slot, 0))
        lease_id = self.newest_leases[slot] = LeaseId(slot, previous.lease + 1)
        self.leases[lease_id] = Lease(
            job=self.id,
            id=lease_id,
            worker=worker,
            key=key,
            ends_at=NEVER,
            claimed_at=self._chain.head_time(),
            earned=0,
            dropped=False,
            slashed=False,
        )
        self._schedule_close()
        return lease_id

    def leave(self, lease_id: LeaseId) -> None:
        self._end_lease(lease_id)
        reservation = self.reservations[self.leases[lease_id].worker]
        reservation.left_at = self._chain.head_time()
        reservation.awaited_round = len(self.records) + RECORDS_AFTER_LEAVING

    def append(self, record: RoundRecord) -> None:
        now, terms = self._chain.head_time(), self.terms
        self.records.append(record)
        self.record_times[len(self.records)] = now
        self.newest_record = record.digest()
        if len(self.records) == 1:
            self.accepted_at = now
            self._schedule_close()
            self._pay_verifier(terms.start_fee)
        if record.last:
            self.closes_at, self.ends_at = min(self.closes_at, now), now

        for work in record.work:
            self._record_work(work)
        self.recorded_steps = max([self.recorded_steps, *self.steps_by_stage.values()])
        self._pay_coordinator()
        for lease_id in record.dropped:
            self._drop(lease_id, is_faulty=lease_id in record.faulty)

    def settle(self, settlement: Settlement) -> None:
        self.settlements[settlement.number] = settlement
        self.payroll = count_settlement(self.payroll, settlement)
        reservation = self.reservations.get(settlement.worker, Reservation())
        steps = min(settlement.steps, reservation.steps.held)
        if not steps:
            return
        reservation.held_since = self._chain.head_time()
        if settlement.outcome == Outcome.PASSED:
            reservation.passes += 1
        if settlement.outcome == Outcome.FAILED:
            self._lock(settlement.worker)
        self._pay_for_verifying(steps)
        self.decide(settlement.worker, steps, source="held", target=PAY_STATES[settlement.outcome])

    def decide(self, worker: str, steps: int, *, source: str, target: str) -> None:
        """Move held or frozen pay. Returned pay stays in escrow until the next refund."""
        if not steps:
            return
        self._count(worker, steps, source=source, target=target)
        self.payroll = replace(self.payroll, settled_at=self._chain.head_time())
        pay = steps * self.terms.price
        if target == "released":
            self._pay(worker, pay)
        elif target == "burnt":
            self.paid += pay
            self._chain.books.burn(pay)
        self._pay_coordinator()

    def slash(self, lease_id: LeaseId) -> int:
        """Return the account's held and frozen pay to the submitter. The result is the stake to take."""
        lease = self.leases[lease_id] = replace(self.leases[lease_id], slashed=True)
        reservation = self.reservations[lease.worker]
        reservation.slashed = True
        self._pay_for_verifying(reservation.steps.held)
        self.decide(lease.worker, reservation.steps.held, source="held", target="returned")
        self.decide(lease.worker, reservation.steps.frozen, source="frozen", target="returned")
        return reservation.slots * self.terms.stake // 2

    def pay_refund(self) -> None:
        """Credit the submitter with all that the held and the frozen pay cannot claim."""
        held, frozen = self.payroll.steps.held, self.payroll.steps.frozen
        highest_pay = self.paid + (held + frozen) * self.terms.price + self._price_verifying(held)
        amount = self.budget - highest_pay - self._count_fees(highest_pay) - self.refund
        self.refund += amount
        self.refunded = held + frozen == 0
        self._chain.books.credit(self.submitter, amount)

    def _record_work(self, work: Work) -> None:
        lease = self.leases[work.worker]
        self.leases[lease.id] = replace(lease, earned=lease.earned + work.steps * self.terms.price)
        self.steps_by_stage[work.slot % self.terms.stages] += work.steps
        reservation = self.reservations[lease.worker]
        if reservation.slashed:
            self._pay_for_verifying(work.steps)
        elif not reservation.steps.held:
            reservation.held_since = self._chain.head_time()
        self._count(lease.worker, work.steps, source=None, target="returned" if reservation.slashed else "held")

    def _count(self, worker: str, steps: int, *, source: str | None, target: str) -> None:
        reservation = self.reservations[worker]
        reservation.steps = move_steps(reservation.steps, steps, source=source, target=target)
        self.payroll = replace(self.payroll, steps=move_steps(self.payroll.steps, steps, source=source, target=target))

    def _pay(self, account: str, amount: int) -> None:
        self.paid += amount
        self._chain.books.credit(account, amount)

    def _pay_verifier(self, amount: int) -> None:
        if self._chain.is_admitted(self.terms.verifier):
            self._pay(self.terms.verifier, amount)

    def _price_verifying(self, steps: int) -> int:
        """Return the verifier's pay for settling this many more steps. It is rounded on the running total."""
        price, stages = self.terms.verifier_price, self.terms.stages
        return price * (self.payroll.settled_steps + steps) // stages - price * self.payroll.settled_steps // stages

    def _pay_for_verifying(self, steps: int) -> None:
        self._pay_verifier(self._price_verifying(steps))
        self.payroll = replace(self.payroll, settled_steps=self.payroll.settled_steps + steps)

    def _count_fees(self, pay: int) -> int:
        storage_fee = self.terms.storage_fee * self.recorded_steps // self.terms.steps
        return storage_fee + coordinator_fee(pay, self._chain.deployment.coordinator_fee_bps)

    def _pay_coordinator(self) -> None:
        fees = self._count_fees(self.paid)
        self._chain.books.credit(self._chain.deployment.coordinator, fees - self.fees)
        self.fees = fees

    def _drop(self, lease_id: LeaseId, *, is_faulty: bool) -> None:
        lease = self.leases[lease_id]
        if lease.dropped:
            return
        burnt = is_faulty or lease.earned == 0
        self.leases[lease_id] = replace(lease, dropped=True, burnt=burnt)
        self._end_lease(lease_id)
        if is_faulty:
            self._lock(lease.worker)
        if burnt:
            self._burn_deposit(lease.worker)

    def _burn_deposit(self, worker: str) -> None:
        """Burn a deposit, but leave the half of the reserved stake that a slash takes."""
        reservation = self.reservations[worker]
        reserved = reservation.slots * self.terms.stake
        amount = min(self.terms.deposit, reserved - reserved // 2 - reservation.burnt_deposits)
        reservation.burnt_deposits += amount
        self._chain.books.burn(self._chain.books.seize(worker, amount))

    def _lock(self, worker: str) -> None:
        self.reservations[worker].locked_until = self._chain.head_time() + self._chain.deployment.slashable_period

    def _end_lease(self, lease_id: LeaseId) -> None:
        lease, now = self.leases[lease_id], self._chain.head_time()
        if lease.ends_at != NEVER:
            return
        self.leases[lease_id] = replace(lease, ends_at=now)
        self.reservations[lease.worker].open_leases -= 1
        if now < self.closes_at:
            self._schedule_close()

    def _schedule_close(self) -> None:
        self.closes_at = self.terms.deadline
        if not any(reservation.open_leases for reservation in self.reservations.values()):
            self.closes_at = min(self.closes_at, self._chain.head_time() + MAX_IDLE_SECONDS)
        self.ends_at = self.closes_at + self._chain.deployment.grace_period

    def _find_reservation_end(self, worker: str, reservation: Reservation) -> int:
        if reservation.slashed:
            return 0
        if reservation.steps.held:
            return NEVER
        period = self._chain.deployment.slashable_period
        ends = [reservation.locked_until]
        if reservation.open_leases:
            ends.append(min(self.find_end(), self._chain.books.banned_at.get(worker, NEVER) + period))
        if len(self.records) < reservation.awaited_round:
            ends.append(min(self.find_end(), reservation.left_at + period))
        return max(ends)
