"""SeatRegistry: the seats of verifiers."""

from __future__ import annotations

import re
from dataclasses import dataclass

from sentinel_market.chain.abis import filled
from sentinel_market.chain.contract import Contract
from sentinel_market.chain.reverts import SEAT_STATES
from sentinel_market.chain.transaction import Receipt
from sentinel_market.ports import DrawPhase

ENDPOINT = re.compile(r"(?:[A-Za-z0-9.-]{1,253}|\[[0-9a-fA-F:.]{2,45}\]):([0-9]{1,5})")
"""A name, an IPv4 address or an IPv6 address in brackets, and a port."""


@dataclass(frozen=True, kw_only=True, slots=True)
class TakenSeat:
    """A taken seat."""

    index: int
    account: str
    hot_key: str
    state: str
    lock_id: int


@dataclass(frozen=True, kw_only=True, slots=True)
class DrawRound:
    """The last round in which free seats of a job were given away. Times in seconds of the contracts' clock."""

    phase: DrawPhase
    candidates: int
    places: int
    drawn: int
    applies_until: int
    ranks_until: int
    takes_until: int

    @property
    def until(self) -> int:
        """When the phase ends by itself; 0 where it does not."""
        ends = {
            DrawPhase.APPLYING: self.applies_until,
            DrawPhase.RANKING: self.ranks_until,
            DrawPhase.TAKING: self.takes_until,
        }
        return ends.get(self.phase, 0)


class SeatRegistry(Contract):
    """Reads and writes of the registry."""

    NAME = "SeatRegistry"

    # --- reading

    def of_job(self, job_id: int) -> tuple[TakenSeat, ...]:
        """Taken seats of a job, in seat order. A number can be missing: its seat is free again, or still."""
        raw = self._call("getSeats", job_id)
        return tuple(
            filled(TakenSeat, one, index=index, state=SEAT_STATES[one.state])
            for index, one in enumerate(raw)
            if one.state
        )

    def endpoints(self, job_id: int) -> dict[int, str]:
        """Seat number -> host:port where it listens. A seat that has announced anything else is left out."""
        found = (ENDPOINT.fullmatch(raw.decode("ascii", "replace")) for raw in self._call("getEndpoints", job_id))
        return {seat: match[0] for seat, match in enumerate(found) if match and 0 < int(match[1]) < 65_536}

    def seat_lock(self, job_id: int) -> int:
        """What a seat of a job locks, in base units: the seat stake and the reserve for its bonds."""
        return int(self._call("seatLock", job_id))

    def draw_of(self, job_id: int) -> DrawRound:
        """The last draw of a job, as it stands."""
        phase, raw = self._call("getDraw", job_id)
        return filled(DrawRound, raw, phase=tuple(DrawPhase)[phase])

    def candidacy(self, job_id: int, account: str) -> tuple[bool, bool]:
        """Whether an account is a candidate of the last draw, and whether it has a place among the drawn."""
        applied, drawn = self._call("candidacyOf", job_id, account)
        return applied, drawn

    # --- writing

    def apply(self, job_id: int) -> Receipt:
        """Become a candidate for a free seat; locks nothing."""
        return self._send("applySeat", job_id, intent=f"apply for a seat of job {job_id}")

    def draw(self, job_id: int) -> Receipt:
        """Name the block whose hash decides among the candidates, or take its hash."""
        return self._send("drawSeats", job_id, intent=f"draw the seats of job {job_id}")

    def rank(self, job_id: int) -> Receipt:
        """Show the rank of the sender's account."""
        return self._send("rankSeat", job_id, intent=f"show the rank for a seat of job {job_id}")

    def take(self, job_id: int) -> Receipt:
        """Take a seat as one who is drawn; the event SeatTaken says which."""
        return self._send("takeSeat", job_id, intent=f"take a seat of job {job_id}")

    def announce(self, job_id: int, seat: int, endpoint: str) -> Receipt:
        """Say at which host:port the sender's seat listens."""
        intent = f"announce {endpoint} for seat {seat} of job {job_id}"
        return self._send("announceEndpoint", job_id, seat, endpoint.encode(), intent=intent)

    def leave(self, job_id: int, seat: int) -> Receipt:
        """Leave a seat while others are still to be taken; its stake is free at once."""
        return self._send("leaveSeat", job_id, seat, intent=f"leave seat {seat} of job {job_id}")

    def release(self, job_id: int, seat: int) -> Receipt:
        """Give a seat's lock back when the job is over."""
        return self._send("releaseSeat", job_id, seat, intent=f"release seat {seat} of job {job_id}")
