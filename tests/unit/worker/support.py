"""Accepted jobs with some slots held, and the statuses of their participants."""

from collections.abc import Collection
from dataclasses import replace
from typing import Any

from sentinel_market.protocol.market import Job, LeaseId, Slot
from sentinel_market.protocol.status import SeenStatus, Status
from tests.unit.protocol.support import first_leases, make_job, make_spec

CONTACT_SECONDS = 60
VERIFIER = "0x" + "a" * 40


def worker_address(number: int) -> str:
    return "0x" + f"{number + 1:02}" * 20


def accepted_job(held: Collection[int] = (), *, stages: int = 1, replicas: int = 1, **changes: Any) -> Job:
    """Return a job at time 1000 in which these slots are held, each by `worker_address(slot)`."""
    job = make_job(make_spec(stages=stages, replicas=replicas), first_leases(*range(stages * replicas)))
    slots = []
    for number, slot in enumerate(job.slots):
        assert slot.newest is not None
        holder = replace(slot.newest, worker=worker_address(number), key=worker_address(number), ends_at=9000)
        slots.append(replace(slot, newest=holder) if number in held else Slot(vacant=True, newest=None))
    terms = replace(job.terms, verifier=VERIFIER)
    times = {"time": 1000, "posted_at": 980, "accepted_at": 990, "closes_at": 8000, "ends_at": 9000}
    return replace(job, **({"terms": terms, "slots": tuple(slots), "rounds": 1} | times | changes))


def verifier_status(state: Any, *, account: str = VERIFIER, age: int = 0, **fields: Any) -> SeenStatus:
    return SeenStatus(status=Status(role="verifier", account=account, state=state, **fields), key=account, age=age)


def worker_status(state: Any, number: int = 0, *, age: int = 0, reason: str = "") -> SeenStatus:
    account = worker_address(number)
    return SeenStatus(status=Status(role="worker", account=account, state=state, reason=reason), key=account, age=age)


FIRST = LeaseId(0, 1)
