"""When held pay is expected, and why it is late."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from sentinel_market.protocol.held_pay import OVERDUE_RECORDS, OVERDUE_SECONDS, explain_held_pay, is_overdue
from sentinel_market.protocol.market import Settlement
from sentinel_market.protocol.messages import SettlementMessage, to_printable
from sentinel_market.protocol.settlement import Outcome, Payroll, Sample
from tests.unit.protocol.support import JOB
from tests.unit.worker.support import CONTACT_SECONDS, accepted_job, verifier_status, worker_address

HOUR = 3600
CLOSED = Sample(
    number=1,
    worker=worker_address(0),
    steps=1,
    first_round=3,
    last_round=3,
    opened_at=1000,
    opened_steps=0,
    is_excess=False,
    outcome=Outcome.PENDING,
)


def cannot_replay(sample: int, reason: str) -> SettlementMessage:
    settlement = Settlement(job=JOB, sample=sample, worker=CLOSED.worker, steps=1, outcome=Outcome.PENDING)
    return SettlementMessage(job=JOB, settlement=settlement, signature=None, reason=reason)


@pytest.mark.parametrize(
    ("steps", "number", "wait"),
    [(1000, 1, "12 hours"), (1000, 11, "22 hours"), (10**6, 1, "3 days"), (101, 1, "2 hours")],
    ids=["a tenth of the job", "a queue", "three days", "the job's end"],
)
def test_the_wait_follows_from_the_pace_of_the_job(steps: int, number: int, wait: str) -> None:
    """A round takes an hour, and has ten steps."""
    job = accepted_job(replicas=2, accepted_at=0, time=10 * HOUR, ends_at=10**6, rounds=11, recorded_steps=100)
    job = replace(job, terms=replace(job.terms, steps=steps))
    sample = replace(CLOSED, number=number, last_round=0, opened_at=job.time, opened_steps=100)

    assert f"about {wait}" in explain_held_pay(job, [sample]).text
    assert explain_held_pay(job, [replace(sample, outcome=Outcome.PASSED)]) is None


@pytest.mark.parametrize(
    ("statuses", "verdicts", "reason"),
    [
        ([verifier_status("working")], [cannot_replay(2, "no weights")], None),
        ([verifier_status("working")], [cannot_replay(1, "no weights")], "no weights"),
        ([verifier_status("working", age=CONTACT_SECONDS + 1)], [], "out of contact"),
        ([verifier_status("refused", reason="it crashes")], [], "it crashes"),
        ([verifier_status("queued", reason="no memory")], [], "no memory"),
    ],
)
def test_late_pay_has_its_reason(statuses: Any, verdicts: Any, reason: str | None) -> None:
    known = {"verdicts": verdicts, "contact_seconds": CONTACT_SECONDS}
    wait = explain_held_pay(accepted_job(replicas=2), [CLOSED], statuses=statuses, **known)
    assert wait.is_late == (reason is not None)
    assert (reason or "awaits its replay") in wait.text

    with_peers = [*statuses, verifier_status("working", 1), verifier_status("working", 2)]
    assert not explain_held_pay(accepted_job(replicas=2, verifiers=3), [CLOSED], statuses=with_peers, **known).is_late


def test_the_longest_reasons_fit_the_accounts_view() -> None:
    wait = explain_held_pay(accepted_job(replicas=2), [CLOSED], verdicts=[cannot_replay(1, "x" * 1000)] * 5)
    assert to_printable(wait.text) == wait.text


def test_the_chain_alone_shows_that_a_sample_is_overdue() -> None:
    job = accepted_job(replicas=2, time=2 * HOUR, rounds=CLOSED.last_round + OVERDUE_RECORDS)
    assert is_overdue(job, CLOSED)
    assert not is_overdue(replace(job, rounds=job.rounds - 1), CLOSED)
    assert not is_overdue(replace(job, time=HOUR), CLOSED)
    assert not is_overdue(job, replace(CLOSED, last_round=0))

    ended = replace(job, rounds=CLOSED.last_round, time=job.ends_at + OVERDUE_SECONDS + 1)
    assert is_overdue(ended, CLOSED)
    assert not is_overdue(replace(ended, payroll=Payroll(settled_at=job.ends_at + 1)), CLOSED)
