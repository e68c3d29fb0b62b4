"""Seats, slots, bans and cases of a job, folded from its events. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from sentinel_market.domain.violations import ViolationKind, accused_number

_SLOT_STATES: Final = {
    "SlotActivated": "active",
    "SlotExited": "exiting",
    "SlotEvicted": "evicted",
    "SlotReleased": "released",
    "SlotTerminated": "terminated",
}
_OUTCOMES: Final = {3: "Upheld", 4: "Overturned", 5: "Inconclusive"}
"""By the court's number of the state."""
_RULED_UPHELD: Final = 1


@dataclass(slots=True)
class SeatState:
    """A verifier seat; ``hot_key`` is the snapshot that signs for it."""

    seat: int
    account: str
    hot_key: str
    released: bool = False
    """Given back, or ended by a case: it signs no more."""


@dataclass(slots=True)
class Assignment:
    """A worker on a slot under one nonce."""

    slot: int
    nonce: int
    account: str
    hot_key: str
    state: str = "claimed"
    slashed: int = 0
    """Base units, by cases of this job."""


@dataclass(slots=True)
class CaseLine:
    """A case of the court."""

    case_id: str
    kind: ViolationKind = ViolationKind.NONE
    slot: int = 0
    """The number of a seat where ``kind.of_seat``."""
    nonce: int = 0
    accused: str = ""
    state: str = "Upheld"
    """An equivocation is upheld at once. Other cases get their state from a further event."""
    outcome: str = ""
    """Upheld, Overturned or Inconclusive once it is decided."""
    reporters: int = 0
    slashed: int = 0
    tx: str = ""


@dataclass(slots=True)
class JobMembers:
    """Everybody in a job."""

    seats: dict[int, SeatState] = field(default_factory=dict)
    assignments: dict[tuple[int, int], Assignment] = field(default_factory=dict)
    cases: dict[str, CaseLine] = field(default_factory=dict)

    def seat_of_key(self, hot_key: str) -> SeatState | None:
        """The seat that a hot key signs for, None when it holds none (any more)."""
        wanted = hot_key.lower()
        return next((one for one in self.seats.values() if one.hot_key.lower() == wanted and not one.released), None)

    def accounts(self) -> dict[str, str]:
        """Role by account: ``verifier`` or ``worker``."""
        roles = {one.account: "worker" for one in self.assignments.values()}
        return roles | {one.account: "verifier" for one in self.seats.values()}

    def slots_claimed(self) -> int:
        """Slots held right now."""
        return sum(one.state in ("claimed", "active", "exiting") for one in self.assignments.values())


def members_of(events: Iterable[Mapping[str, Any]]) -> JobMembers:
    """Fold the events of one job, in chain order."""
    result = JobMembers()
    for event in events:
        name, args = event["name"], event["args"]
        if name == "SeatTaken":
            seat = int(args["seat"])
            result.seats[seat] = SeatState(seat, args["account"], args["hotKey"])
        elif name == "SeatLeft":
            result.seats.pop(int(args["seat"]), None)
        elif name in ("SeatReleased", "SeatTerminated") and int(args["seat"]) in result.seats:
            result.seats[int(args["seat"])].released = True
        elif name == "SlotClaimed":
            slot, nonce = int(args["slot"]), int(args["nonce"])
            result.assignments[slot, nonce] = Assignment(slot, nonce, args["account"], args["hotKey"])
        elif name in _SLOT_STATES:
            held = result.assignments.get((int(args["slot"]), int(args["nonce"])))
            if held is not None:
                held.state = _SLOT_STATES[name]
        elif "caseId" in args:
            _case(result, event)
    return result


def _case(result: JobMembers, event: Mapping[str, Any]) -> None:
    name, args = event["name"], event["args"]
    case = result.cases.setdefault(args["caseId"], CaseLine(args["caseId"]))
    case.tx = event["tx"]
    if name == "CaseOpened":
        case.accused, case.kind = args["accused"], ViolationKind(int(args["kind"]))
        case.slot, case.nonce = accused_number(int(args["accusedId"])), int(args["nonce"])
    elif name == "ReportFiled":
        case.reporters += 1
    elif name == "CaseQuorum":
        case.state = "Appealable"
    elif name == "CaseArbitrating":
        case.state = "Arbitrating"
    elif name == "CaseRuled":
        case.state = case.outcome = "Upheld" if int(args["ruling"]) == _RULED_UPHELD else "Overturned"
    elif name == "CaseExecuted":
        case.state, case.outcome = "Executed", _OUTCOMES[int(args["outcome"])]
        case.slashed = int(args["slashed"])
        held = result.assignments.get((case.slot, case.nonce))
        if held is not None and not case.kind.of_seat:
            held.slashed += case.slashed
