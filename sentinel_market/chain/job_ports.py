"""The ports ``Roster``, ``Seating``, ``Slots``, ``Court`` and ``Escrow`` on the chain: what a job needs of it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import fields
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.duties import end_earlier_cases, release_due
from sentinel_market.chain.reverts import refused
from sentinel_market.domain.cheque import Cheque
from sentinel_market.domain.messages import SeatSigned, Signed, SlotEviction, Work
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import ConfigError, Fatal, Rejected
from sentinel_market.ports import (
    CaseInfo,
    Court,
    Deployment,
    Escrow,
    JobInfo,
    Money,
    Roster,
    SeatDraw,
    SeatInfo,
    Seating,
    SignedReport,
    SlotInfo,
    Slots,
    SlotState,
)

T = TypeVar("T")
_SLOT_STATES = {
    "vacant": SlotState.VACANT,
    "claimed": SlotState.CLAIMED,
    "active": SlotState.ACTIVE,
    "exiting": SlotState.EXITING,
    "cooling": SlotState.EXITING,
    "released": SlotState.RELEASED,
    "evicted": SlotState.TERMINATED,
    "terminated": SlotState.TERMINATED,
}
_WORKING = (SlotState.CLAIMED, SlotState.ACTIVE)


def key_in_use(client: ChainClient, addresses: Sequence[str], job_id: int | None, *, seats: bool) -> str | None:
    """Which of an identity's hot keys a slot (or a seat) names that is still served; the newest job's first.

    A rotated key goes on in what was taken with it, so whoever starts again there has to sign with that one.
    """
    jobs = range(client.market.job_count(), 0, -1) if job_id is None else [job_id]
    for number in jobs:
        if client.market.job(number).state not in ("open", "active"):
            continue
        taken: list[str] = (
            [one.hot_key for one in client.seats.of_job(number) if one.state == "seated"]
            if seats
            else [one.hot_key for one in client.market.slots(number) if one.state in ("claimed", "active")]
        )
        found = next((address for address in addresses if address in taken), None)
        if found is not None:
            return found
    return None


class ChainRoster:
    """All these ports over one client; with a hot key it also claims, sits and sends."""

    def __init__(self, client: ChainClient) -> None:
        self.client = client

    # --- Roster

    def deployment(self) -> Deployment:
        """Chain id and contract addresses: the signing domains are made of these."""
        return Deployment(chain_id=self.client.network.chain_id, contracts=self.client.network.contracts)

    def job(self, job_id: int) -> JobInfo:
        """A job. ConfigError when it was never posted."""
        found = self.client.market.job(job_id)
        if found.state == "none":
            raise ConfigError(f"there is no job {job_id} on this chain; see `sentinel job list`")
        return _part(JobInfo, found)

    def require_to_come(self, job_id: int) -> None:
        """Fatal where a job that somebody waits for will not begin any more, with who can do what about it. One that
        anybody may cancel is cancelled."""
        market, now = self.client.market, self.client.now()
        job = market.job(job_id)
        if job.is_understaffed(now):
            with suppress(Rejected):  # somebody else was faster
                market.push_timeout(job_id)
            job = market.job(job_id)
        if job.state not in ("open", "active"):
            when = " after the evidence tail" if job.state == "closing" else ""
            raise Fatal(f"job {job_id} is {job.state}: nothing is left to do, and stakes are free{when}")
        if why := job.stranded(now):
            raise Fatal(why)

    def seats(self, job_id: int) -> tuple[SeatInfo, ...]:
        """Taken seats in seat order."""
        return tuple(_part(SeatInfo, seat) for seat in self.client.seats.of_job(job_id))

    def endpoints(self, job_id: int, seats: Sequence[SeatInfo]) -> dict[str, str]:
        """Account -> host:port, for those of the job's ``seats`` that have announced one."""
        found = self.client.seats.endpoints(job_id)
        return {seat.account: found[seat.index] for seat in seats if seat.index in found}

    def slots(self, job_id: int) -> tuple[SlotInfo, ...]:
        """All slots by number."""
        return tuple(_part(SlotInfo, one, state=_SLOT_STATES[one.state]) for one in self.client.market.slots(job_id))

    def confirmed_slots(self, job_id: int) -> tuple[SlotInfo, ...]:
        """The same in the newest block that counts as final. Seats must use this: a record that pays a worker whose
        claim was undone by a reorganisation is false, and costs their stakes."""
        found = self.client.market.slots(job_id, self.client.confirmed_block())
        return tuple(_part(SlotInfo, one, state=_SLOT_STATES[one.state]) for one in found)

    # --- taking part

    def account(self) -> str:
        """The account that this client's hot key acts for."""
        found = self.client.vault.account_of(self.client.address)
        if found is None:
            raise ConfigError(
                f"the hot key {self.client.address} is registered with no account; `sentinel stake deposit` "
                "registers it, and `sentinel key rotate` grants a new one where it was revoked"
            )
        return found

    def held_slots(self, job_id: int) -> tuple[SlotInfo, ...]:
        """Slots of a job that this hot key holds: where to rejoin after a restart."""
        mine = self.client.address
        return tuple(slot for slot in self.slots(job_id) if slot.hot_key == mine and slot.state in _WORKING)

    def held_seat(self, job_id: int) -> SeatInfo | None:
        """The seat of a job that this hot key holds."""
        mine = self.client.address
        return next((seat for seat in self.seats(job_id) if seat.hot_key == mine), None)

    def claim_slot(self, job_id: int, slot: int | None = None) -> SlotInfo:
        """Claim ``slot``, or the first vacant one whose claim goes through. Rejected when none does."""
        if slot is not None:
            self._with_due_stake(lambda: self.client.market.claim_slot(job_id, slot))
            return self.slots(job_id)[slot]
        last: Rejected | None = None
        for candidate in _by_need(self.slots(job_id), self.job(job_id).replicas):
            try:
                self._with_due_stake(partial(self.client.market.claim_slot, job_id, candidate))
            except Rejected as exc:
                if exc.name not in ("SlotTaken", "StageHeld"):
                    raise
                last = exc  # somebody was faster, or this stage is ours already: try the next
            else:
                return self.slots(job_id)[candidate]
        if last is None and (idle := self._idle_claim(job_id)) is not None:
            self.client.market.expire_claim(job_id, idle)
            return self.claim_slot(job_id, idle)
        raise last or Rejected("NoVacantSlot", f"job {job_id} has no vacant slot; wait for one (`sentinel slot list`)")

    def require_within_limits(self, job_id: int, amount: int) -> None:
        """Rejected if the account has ``amount`` base units of free stake, but its limits do not let it lock them in
        this job. The contracts would say so only after a download, or the draw of seats."""
        vault, account = self.client.vault, self.account()

        def check() -> None:
            stake, limits = vault.stake_of(account), vault.limits_of(account)
            in_job = self.client.market.member(job_id, account).locked
            for name, locked, limit in (
                ("JobLimitExceeded", in_job, limits.per_job),
                ("TotalLimitExceeded", stake.locked, limits.total),
            ):
                if amount <= stake.free and locked + amount > limit:
                    raise refused(name, account=account, needed=locked + amount, limit=limit)

        self._with_due_stake(check)

    def _with_due_stake(self, send: Callable[[], T]) -> T:
        """Where no more can be locked, first release the locks of duties that are over, and try once more."""
        try:
            return send()
        except Rejected as exc:
            if exc.name not in ("InsufficientFreeStake", "SeatStakeMissing", "JobLimitExceeded", "TotalLimitExceeded"):
                raise
            if not release_due(self.client, self.account()):
                raise
        return send()

    def _idle_claim(self, job_id: int) -> int | None:
        """A slot that is claimed, though no seat has seen its worker at work in time."""
        now, market = self.client.now(), self.client.market
        claimed = (slot.slot for slot in self.slots(job_id) if slot.state == SlotState.CLAIMED)
        return next((slot for slot in claimed if market.activation_deadline(job_id, slot) <= now), None)

    # --- Seating

    def draw_of(self, job_id: int) -> SeatDraw:
        """The last draw of a job's free seats, as this client's account sees it. Times are those of ``now``."""
        applied, drawn = self.client.seats.candidacy(job_id, self.account())
        return _part(SeatDraw, self.client.seats.draw_of(job_id), applied=applied, drawn=drawn)

    def apply_seat(self, job_id: int) -> str:
        """Become a candidate for a free seat."""
        return self._with_due_stake(lambda: self.client.seats.apply(job_id)).hash

    def draw_seats(self, job_id: int) -> str:
        """Draw among the candidates."""
        return self.client.seats.draw(job_id).hash

    def rank_seat(self, job_id: int) -> str:
        """Show the rank of this account."""
        return self.client.seats.rank(job_id).hash

    def take_seat(self, job_id: int) -> SeatInfo:
        """Take a seat as one who is drawn."""
        index = self.client.seats.take(job_id).event("SeatTaken").args["seat"]
        return next(seat for seat in self.seats(job_id) if seat.index == index)

    def leave_seat(self, job_id: int, seat: int) -> str:
        """Leave a seat while others are still to be taken."""
        return self.client.seats.leave(job_id, seat).hash

    # --- Slots

    def assignment(self, job_id: int, slot: int, nonce: int) -> SlotInfo:
        """A slot under one nonce, present or past, in the newest block that counts as final."""
        found = self.client.market.assignment(job_id, slot, nonce, self.client.confirmed_block())
        return _part(SlotInfo, found, state=_SLOT_STATES[found.state])

    def activate(self, job_id: int, seat: int, slots: Sequence[int]) -> str:
        """Say as a seat that the workers on these slots work."""
        return self.client.market.activate_slots(job_id, seat, slots).hash

    def evict(self, eviction: SlotEviction, signatures: Sequence[tuple[int, bytes]]) -> str:
        """Evict a worker that is gone, with the seats' signatures."""
        return self.client.market.evict_slot(eviction, signatures).hash

    # --- Court

    def case_id(self, job_id: int, slot: int, nonce: int, kind: ViolationKind, commitment_hash: bytes) -> bytes:
        """Id of the case that an accusation opens or joins."""
        return self.client.court.case_id(job_id, slot, nonce, kind, commitment_hash)

    def report(
        self,
        job_id: int,
        slot: int,
        nonce: int,
        kind: ViolationKind,
        commitment_hash: bytes,
        keep: int,
        reports: Sequence[SignedReport],
    ) -> str:
        """Send all reports in one transaction; returns its hash."""
        return self.client.court.report(job_id, slot, nonce, kind, commitment_hash, keep, reports).hash

    def report_equivocation(self, first: Signed[Work], second: Signed[Work], report: SignedReport) -> str:
        """Convict by two messages under one number; returns the transaction's hash."""
        return self.client.desk.report_equivocation(first, second, report).hash

    def complain(
        self, job_id: int, slot: int, nonce: int, kind: ViolationKind, commitment_hash: bytes, evidence_hash: bytes
    ) -> bytes:
        """Accuse alone, unless this account has done so; returns the id of the case."""
        court, accusation = self.client.court, (job_id, slot, nonce, kind, commitment_hash)
        party = self.client.vault.account_of(self.client.address) or self.client.address
        case_id = court.complaint_id(*accusation, party)
        if court.case(case_id).state == "none":
            court.complain(*accusation, evidence_hash)
        return case_id

    def report_seat_equivocation(
        self, job_id: int, seat: int, first: Signed[SeatSigned], second: Signed[SeatSigned], report: SignedReport
    ) -> str:
        """Convict a seat of two messages under one number."""
        return self.client.desk.report_seat_equivocation(job_id, seat, first, second, report).hash

    def case(self, case_id: bytes) -> CaseInfo:
        """A case as it stands."""
        return _part(CaseInfo, self.client.court.case(case_id))

    def execute(self, case_id: bytes) -> str:
        """Execute a decided case, after the earlier cases that it waits for."""
        end_earlier_cases(self.client, self.client.court.case(case_id))
        return self.client.court.execute(case_id).hash

    def settle_bond(self, case_id: bytes, seat: int) -> str:
        """Get a seat's bond back after a case."""
        return self.client.court.settle_bond(case_id, seat).hash

    def now(self) -> int:
        """Chain time in seconds."""
        return self.client.now()

    # --- Escrow

    def money(self, job_id: int) -> Money:
        """What a seat must know to sign and post records."""
        escrow = self.client.escrow
        return Money(
            steps_posted=escrow.steps_posted(job_id),
            allowance=escrow.allowance(job_id),
            closes_at=self.client.market.closes_at(job_id),
            closed=self.client.market.job(job_id).state not in ("open", "active"),
        )

    def post(self, cheque: Cheque) -> str:
        """Post a record that a quorum signed."""
        return self.client.escrow.post(cheque).hash


def _part(cls: type[T], found: object, **others: Any) -> T:
    """What a port needs of something on chain, by the same names; ``others`` say it in another way."""
    names = {field.name for field in fields(cls)} - others.keys()  # type: ignore[arg-type]
    return cls(**{name: getattr(found, name) for name in names}, **others)


def _by_need(slots: Sequence[SlotInfo], replicas: int) -> list[int]:
    """Vacant slots, those of the emptiest stage first: a job runs only when every stage has a worker."""
    held = [0] * (len(slots) // replicas)
    for slot in slots:
        held[slot.slot // replicas] += slot.state != SlotState.VACANT
    vacant = [slot.slot for slot in slots if slot.state == SlotState.VACANT]
    return sorted(vacant, key=lambda slot: (held[slot // replicas], slot))


if TYPE_CHECKING:

    def _fills_the_ports(roster: ChainRoster) -> tuple[Roster, Seating, Slots, Court, Escrow]:
        return roster, roster, roster, roster, roster
