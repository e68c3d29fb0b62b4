"""`make demo-run` checks its own claims. Each of them can fail."""

from __future__ import annotations

from typing import Any

import pytest

from lab.demo.open_run.cast import BACKERS, SLOTS, VOLUNTEERS
from lab.demo.open_run.summary import BackerSummary, Summary, WorkerSummary, find_failures


def make_summary() -> Summary:
    """Return a run that meets all claims. Of pledges of 1,000, it spends 500."""
    workers = [
        WorkerSummary(
            name=volunteer.name,
            fate=volunteer.fate,
            classes=[volunteer.class_name],
            paid_leases=2,
            steps=20,
            best_update=int(9 / volunteer.step_seconds),
            stays_to_end=volunteer.fate != "leaves",
            released=30 if volunteer.fate == "cheats" else 60,
            held=0,
            returned=30 if volunteer.fate == "cheats" else 0,
            lost_stake=int(volunteer.fate == "cheats"),
            slashed=volunteer.fate == "cheats",
            banned=volunteer.fate == "cheats",
        )
        for volunteer in VOLUNTEERS
    ]
    return Summary(
        slots=SLOTS,
        steps=3000,
        recorded_steps=140,
        rounds=10,
        first_workers=2,
        losses=(5.0, 3.0),
        price=3,
        workers=workers,
        backers=[BackerSummary(name=name, pledge=200, refund=100) for name in BACKERS],
        verifier_pay=100,
        fees=10,
        remainder=0,
    )


@pytest.mark.parametrize(
    ("who", "changes", "failure"),
    [
        ("run", {"first_workers": 7}, "started with two workers"),
        ("run", {"losses": (5.0, 5.0)}, "the loss has fallen"),
        ("run", {"remainder": 1}, "add up to the pledges"),
        ("run", {"fees": 11}, "add up to the pledges"),
        ("worker-", {"classes": ["native"]}, "both compute classes"),
        ("worker-", {"best_update": 8}, "twice as fast"),
        ("worker-1", {"lost_stake": 1}, "worker-1 is honest"),
        ("worker-1", {"steps": 1}, "worker-1 was paid the one price"),
        ("worker-2", {"stays_to_end": True}, "worker-2 has left"),
        ("worker-3", {"paid_leases": 1}, "worker-3 has come back"),
        ("worker-4", {"paid_leases": 1}, "worker-4 has come back"),
        ("worker-5", {"slashed": False}, "worker-5 is slashed"),
        ("worker-5", {"released": 60, "returned": 0}, "worker-5 has lost its held pay"),
        ("worker-5", {"held": 3, "returned": 27}, "worker-5 is released or returned"),
        ("backer-1", {"refund": 99}, "backer-1 has got its share"),
    ],
)
def test_each_claim_can_fail(who: str, changes: dict[str, Any], failure: str) -> None:
    """`who` is the run, or the start of the names of those who change."""
    summary = make_summary()
    assert find_failures(summary) == []

    fields = summary.model_dump()
    for part in (fields, *fields["workers"], *fields["backers"]):
        if part.get("name", "run").startswith(who):
            part.update(changes)
    assert failure in "\n".join(find_failures(Summary.model_validate(fields)))
