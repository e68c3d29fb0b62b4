"""When held pay is expected, and why it is late."""

from dataclasses import replace
from typing import Any

import pytest

from sentinel_market.protocol.held_pay import OVERDUE_SECONDS, explain_held_pay, is_overdue
from sentinel_market.protocol.messages import to_printable
from sentinel_market.protocol.settlement import NEVER, Payroll, Position, StepTotals
from tests.unit.protocol.support import JOB
from tests.unit.worker.support import CONTACT_SECONDS, accepted_job, verifier_status, worker_address

HOUR = 3600
DAY = 86_400
HELD = Position(
    job=JOB,
    worker=worker_address(0),
    steps=StepTotals(held=1),
    reserved=1,
    reserved_until=NEVER,
    held_since=1000,
    passes=0,
    slashed=False,
)
RELEASED = replace(HELD, steps=StepTotals(released=1), held_since=0)


@pytest.mark.parametrize(
    ("steps", "slots", "text"),
    [(10**6, [0], "within 3 days"), (130, [0], "within 3 hours"), (130, [1], "awaits its audit")],
    ids=["three days", "the job's end", "it has left"],
)
def test_the_wait_follows_from_the_pace_of_the_job(steps: int, slots: list[int], text: str) -> None:
    """The job records ten steps an hour."""
    job = accepted_job(slots, replicas=2, accepted_at=0, time=10 * HOUR, ends_at=10**6, recorded_steps=100)
    job = replace(job, terms=replace(job.terms, steps=steps))

    assert text in explain_held_pay(job, replace(HELD, held_since=job.time)).text
    assert explain_held_pay(job, RELEASED) is None


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize(
    ("statuses", "changes", "reason"),
    [
        ([verifier_status("working", age=CONTACT_SECONDS)], {}, None),
        (None, {}, None),
        ([verifier_status("working", age=CONTACT_SECONDS + 1)], {}, "out of contact"),
        ([verifier_status("working", account=worker_address(5))], {}, "out of contact"),
        ([verifier_status("refused", reason="it cannot replay " + "x" * 980)], {}, "it cannot replay"),
        (None, {"lacks_verifier": True}, "has removed"),
    ],
)
def test_late_pay_has_its_reason(replicas: int, statuses: Any, changes: Any, reason: str | None) -> None:
    job = accepted_job(replicas=replicas, **changes)
    wait = explain_held_pay(job, HELD, statuses=statuses, contact_seconds=CONTACT_SECONDS)

    assert wait.is_late == (reason is not None)
    assert (reason or "audit") in wait.text
    assert to_printable(wait.text) == wait.text  # It fits the coordinator's view of an account.


@pytest.mark.parametrize("replicas", [1, 2])
def test_the_chain_alone_shows_that_pay_is_overdue(replicas: int) -> None:
    job = accepted_job(replicas=replicas, time=HELD.held_since + 6 * DAY + 1, ends_at=10**7)
    assert is_overdue(job, HELD)
    assert explain_held_pay(job, HELD).is_late
    assert not is_overdue(replace(job, time=job.time - 1), HELD)
    assert not is_overdue(job, RELEASED)


def test_pay_is_late_a_day_after_the_end_unless_the_verifier_still_settles() -> None:
    job = accepted_job(replicas=2)
    ended = replace(job, time=job.ends_at + OVERDUE_SECONDS + 1)
    assert explain_held_pay(ended, HELD).is_late
    assert not explain_held_pay(replace(ended, payroll=Payroll(settled_at=job.ends_at + 1)), HELD).is_late
