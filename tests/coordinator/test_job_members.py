"""Cases, folded from the court's events."""

from __future__ import annotations

from typing import Any

import pytest

from sentinel_market.coordinator.job_members import members_of

CASE = "0x" + "ab" * 32
WORKER = "0x" + "11" * 20


def event(name: str, **args: Any) -> dict[str, Any]:
    return {"name": name, "args": {"caseId": CASE, "jobId": 1, **args}, "tx": f"0x{name}"}


OPENED = [
    event("CaseOpened", accused=WORKER, accusedId=4, nonce=0, kind=2),
    event("ReportFiled"),
    event("ReportFiled"),
    event("CaseQuorum", accused=WORKER),
]


@pytest.mark.parametrize(
    ("events", "state", "outcome"),
    [
        ([], "Appealable", ""),
        ([event("CaseArbitrating", party=WORKER)], "Arbitrating", ""),
        ([event("CaseRuled", ruling=1)], "Upheld", "Upheld"),
        ([event("CaseRuled", ruling=2)], "Overturned", "Overturned"),
        ([event("CaseRuled", ruling=3)], "Overturned", "Overturned"),
        ([event("CaseExecuted", outcome=3, slashed=5)], "Executed", "Upheld"),
        ([event("CaseExecuted", outcome=4, slashed=0)], "Executed", "Overturned"),
        ([event("CaseExecuted", outcome=5, slashed=0)], "Executed", "Inconclusive"),
    ],
)
def test_a_case_keeps_its_outcome(events: list[dict[str, Any]], state: str, outcome: str) -> None:
    (case,) = members_of([*OPENED, *events]).cases.values()
    assert (case.state, case.outcome, case.accused, case.reporters) == (state, outcome, WORKER, 2)
    assert case.slot == 4


def slot_event(name: str, nonce: int = 0, **args: Any) -> dict[str, Any]:
    return {"name": name, "args": {"jobId": 1, "slot": 4, "nonce": nonce, "account": WORKER, **args}, "tx": "0x"}


@pytest.mark.parametrize(
    ("events", "states", "held"),
    [
        (["SlotClaimed"], ["claimed"], 1),
        (["SlotClaimed", "SlotActivated"], ["active"], 1),
        (["SlotClaimed", "SlotActivated", "SlotExited"], ["exiting"], 1),
        (["SlotClaimed", "SlotActivated", "SlotEvicted"], ["evicted"], 0),
        (["SlotClaimed", "SlotEvicted", "SlotReleased"], ["released"], 0),
    ],
)
def test_an_assignment_is_what_happened_to_it_last(events: list[str], states: list[str], held: int) -> None:
    people = members_of([slot_event(name, hotKey=WORKER) for name in events])
    assert [one.state for one in people.assignments.values()] == states
    assert people.slots_claimed() == held


def test_the_evicted_and_its_successor_stand_beside_each_other() -> None:
    events = [
        slot_event("SlotClaimed", hotKey=WORKER),
        slot_event("SlotEvicted"),
        slot_event("SlotClaimed", 1, hotKey=WORKER),
    ]
    people = members_of(events)
    assert {key: one.state for key, one in people.assignments.items()} == {(4, 0): "evicted", (4, 1): "claimed"}


def test_a_seat_that_a_case_ended_signs_no_more() -> None:
    taken = {"name": "SeatTaken", "args": {"jobId": 1, "seat": 2, "account": WORKER, "hotKey": WORKER}, "tx": "0x"}
    ended = {"name": "SeatTerminated", "args": {"jobId": 1, "seat": 2, "account": WORKER}, "tx": "0x"}
    assert members_of([taken]).seat_of_key(WORKER) is not None
    assert members_of([taken, ended]).seat_of_key(WORKER) is None


def test_a_seat_that_was_left_is_the_next_ones() -> None:
    other = "0x" + "33" * 20
    taken = event("SeatTaken", seat=0, account=WORKER, hotKey=WORKER)
    left = event("SeatLeft", seat=0, account=WORKER)
    assert members_of([taken, left]).seats == {}
    found = members_of([taken, left, event("SeatTaken", seat=0, account=other, hotKey=other)])
    assert found.accounts() == {other: "verifier"}


def test_a_case_of_a_seat_is_not_its_slots() -> None:
    seat = "0x" + "22" * 20
    found = members_of(
        [
            event("SlotClaimed", slot=0, nonce=0, account=WORKER, hotKey=WORKER),
            event("SeatTaken", seat=0, account=seat, hotKey=seat),
            event("CaseOpened", accused=seat, accusedId=1 << 16, nonce=0, kind=3),
            event("CaseExecuted", accused=seat, outcome=3, slashed=7),
            event("SeatTerminated", seat=0, account=seat),
        ]
    )
    assert found.assignments[0, 0].slashed == 0
    assert (found.cases[CASE].slot, found.cases[CASE].slashed) == (0, 7)
    assert found.cases[CASE].kind.label == "bad-aggregate"
    assert found.seats[0].released
    assert found.seat_of_key(seat) is None
