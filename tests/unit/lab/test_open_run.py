"""`make demo-run` checks its own claims. Each of them can fail."""

import math
from typing import Any

import pytest

from lab.demo.open_run.cast import BACKERS, JOB_OPTIONS, SLOTS, VOLUNTEERS
from lab.demo.open_run.money import BackerSummary, Money
from lab.demo.open_run.summary import Summary, WorkerSummary, find_failures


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
            lost_stake=int(volunteer.fate == "cheats"),
            slashed=volunteer.fate == "cheats",
            banned=volunteer.fate == "cheats",
        )
        for volunteer in VOLUNTEERS
    ]
    pay = {worker.name: {"released": 60, "held": 0, "returned": 0} for worker in workers}
    pay["worker-5"] |= {"released": 30, "returned": 30}
    backers = [BackerSummary(name=name, pledge=200, refund=100) for name in BACKERS]
    money = Money(backers=backers, workers=pay, verifier_pay=100, fees=10, remainder=0)
    return Summary(
        slots=SLOTS,
        steps=3000,
        recorded_steps=140,
        rounds=10,
        first_workers=2,
        losses=(5.0, 3.0),
        price=3,
        workers=workers,
        money=money,
    )


@pytest.mark.parametrize(
    ("who", "changes", "failure"),
    [
        ("run", {"first_workers": 7}, "started with two workers"),
        ("run", {"losses": (5.0, 5.0)}, "the loss has fallen"),
        ("money", {"remainder": 1}, "add up to the pledges"),
        ("money", {"fees": 11}, "add up to the pledges"),
        ("worker-", {"classes": ["native"]}, "both compute classes"),
        ("worker-", {"best_update": 8}, "twice as fast"),
        ("worker-1", {"lost_stake": 1}, "worker-1 is honest"),
        ("worker-1", {"steps": 1}, "worker-1 was paid the one price"),
        ("worker-2", {"stays_to_end": True}, "worker-2 has left"),
        ("worker-3", {"paid_leases": 1}, "worker-3 has come back"),
        ("worker-4", {"paid_leases": 1}, "worker-4 has come back"),
        ("worker-5", {"slashed": False}, "worker-5 is slashed"),
        ("pay", {"released": 60, "returned": 0}, "worker-5 has lost its held pay"),
        ("pay", {"held": 3, "returned": 27}, "worker-5 is released or returned"),
        ("backer-1", {"refund": 98}, "backer-1 has got its share"),
    ],
)
def test_each_claim_can_fail(who: str, changes: dict[str, Any], failure: str) -> None:
    """`who` is the run, its money, the cheat's pay, or the start of the names of those who change."""
    summary = make_summary()
    assert find_failures(summary) == []

    fields = summary.model_dump()
    money = fields["money"]
    parts = {"run": fields, "money": money, "pay": money["workers"]["worker-5"]}
    parts |= {person["name"]: person for person in (*fields["workers"], *money["backers"])}
    for name, part in parts.items():
        if name.startswith(who):
            part.update(changes)
    assert failure in "\n".join(find_failures(Summary.model_validate(fields)))


def test_the_job_allows_the_step_of_every_volunteer() -> None:
    """A worker times a step before it claims, and the demo would wait in vain for one that is too slow."""
    assert all(JOB_OPTIONS["step-seconds"] in range(math.floor(item.step_seconds) + 1, 10) for item in VOLUNTEERS)
