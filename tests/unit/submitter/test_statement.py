"""A job's verdict, and which statements of its pay a receipt may make."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.protocol.settlement import Outcome, Payroll, Sample
from sentinel_market.protocol.verdict import judge_job
from sentinel_market.submitter.statement import Statement, sum_samples
from testbed.small_job import make_spec

PENDING, PASSED, FAILED, SPOILED, DAMAGED, RETURNED, GRANTED = Outcome
SPEC = make_spec(replicas=2, stages=2, steps=4)
PRICE = 7


def make_statement(*outcomes: Outcome, is_over: bool = True, voted_damaged: bool = False) -> Statement:
    """Return the statement of a job in which each sample has a quarter of the planned steps."""
    fields: dict[str, Any] = {"worker": "", "steps": 2, "opened_at": 0, "opened_steps": 0, "is_excess": False}
    samples = [
        Sample(number=number, first_round=number, last_round=number, outcome=outcome, **fields)
        for number, outcome in enumerate(outcomes, start=1)
    ]
    steps = sum_samples(samples)
    paid = 11 + PRICE * (steps.released + steps.burnt)
    job = Mock(
        terms=Mock(steps=4, stages=2, price=PRICE),
        payroll=Payroll(steps=steps, damaged=DAMAGED in outcomes),
        recorded_steps=len(samples),
        is_over=is_over,
        budget=100,
        paid=paid,
        refund=5,
        spent=lambda _: paid + 3,
    )
    return Statement.from_job(job, samples, judge_job(job, voted_damaged=voted_damaged), fee_bps=0)


@pytest.mark.parametrize(
    ("outcomes", "options", "state"),
    [
        ((PASSED, PASSED, GRANTED, FAILED), {}, "success"),
        ((PASSED, PASSED, SPOILED, RETURNED), {}, "unreleased"),
        ((PASSED, FAILED), {}, "unreleased"),
        ((PASSED, PASSED, PASSED, PENDING), {}, "settling"),
        ((PENDING,) * 4, {}, "settling"),
        ((PASSED, PASSED, PASSED, DAMAGED), {}, "damaged"),
        ((PASSED,) * 4, {"voted_damaged": True}, "damaged"),
        ((PASSED,) * 3, {}, "unfinished"),
        ((), {}, "unfinished"),
        ((PASSED,) * 3, {"is_over": False}, "running"),
    ],
)
def test_a_success_is_settled_undamaged_and_over_half_released(
    outcomes: tuple[Outcome, ...], options: dict[str, bool], state: str
) -> None:
    statement = make_statement(*outcomes, **options)
    assert statement.verdict.state == state
    assert statement.find_contradictions(SPEC) == []


def test_one_base_unit_in_the_wrong_place_is_a_contradiction() -> None:
    statement = make_statement(PASSED, PENDING, FAILED, SPOILED)
    books = statement.books
    assert (books.verifiers, books.fees, books.unspent) == (11, 3, 25)
    forgeries = [replace(books, **{name: amount + 1}) for name, amount in vars(books).items()]
    forgeries.append(replace(books, released=books.released + 1, frozen=books.frozen - 1))
    forgeries.append(replace(books, fees=-1, unspent=29))
    for forged in forgeries:
        assert replace(statement, books=forged).find_contradictions(SPEC)


def test_a_verdict_must_follow_from_the_samples() -> None:
    success = make_statement(PASSED, PASSED, PASSED, FAILED).verdict
    for last in ([DAMAGED], [PENDING], []):
        forged = replace(make_statement(PASSED, PASSED, PASSED, *last), verdict=success, recorded_steps=4)
        assert forged.find_contradictions(SPEC)


def test_only_held_and_frozen_pay_can_change_later() -> None:
    changes = {PENDING: set(Outcome), FAILED: {RETURNED, GRANTED}, DAMAGED: {RETURNED, GRANTED}}
    for before in Outcome:
        possible = {after for after in Outcome if make_statement(before).can_precede(make_statement(after))}
        assert possible == {before, *changes.get(before, ())}


def test_only_a_running_job_gains_samples() -> None:
    later = make_statement(PASSED, FAILED)
    assert make_statement(PASSED, is_over=False).can_precede(later)
    assert not make_statement(PASSED).can_precede(later)
    assert not make_statement(PASSED, FAILED, PASSED, is_over=False).can_precede(later)
