"""A job's verdict, and which statements of its pay a receipt may make."""

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.engine.config.spec import StartSection
from sentinel_market.protocol.job import JobSpec, VerificationSection
from sentinel_market.protocol.settlement import Payroll, StepTotals
from sentinel_market.protocol.verdict import is_trusted
from sentinel_market.submitter.results.statement import AccountPay, Statement, sum_steps
from testbed.small_job import make_spec

STATES = HELD, RELEASED, FROZEN, BURNT, RETURNED = tuple(vars(StepTotals()))
SPEC = replace(make_spec(replicas=2, stages=2, steps=4), verification=VerificationSection(audit="sample"))
AUDIT_ALL = replace(SPEC, verification=VerificationSection(audit="all"))
TAINTED_START = replace(SPEC, start=StartSection(false_updates=2))
PRICE = 7
FALSE_UPDATE: dict[str, Any] = {"false_updates": 1, "first_suspect_round": 3}


def make_statement(*states: str, is_over: bool = True, spec: JobSpec = SPEC, **payroll: Any) -> Statement:
    """Return the statement of a job in which each account has a quarter of the planned steps, all in one state."""
    positions = [
        Mock(worker=f"account {index}", steps=StepTotals(**{state: 2}), passes=int(state == RELEASED))
        for index, state in enumerate(states)
    ]
    steps = sum_steps(position.steps for position in positions)
    paid = 11 + PRICE * (steps.released + steps.burnt)
    job = Mock(
        terms=Mock(steps=4, stages=2, price=PRICE),
        payroll=Payroll(steps=steps, **payroll),
        recorded_steps=len(positions),
        is_over=is_over,
        budget=100,
        paid=paid,
        refund=5,
        spent=lambda _: paid + 3,
    )
    return Statement.from_job(job, spec, positions, fee_bps=0)


def with_first_account(statement: Statement, **changes: Any) -> Statement:
    changed = replace(statement.positions["account 0"], **changes)
    return replace(statement, positions=statement.positions | {"account 0": changed})


@pytest.mark.parametrize(
    ("states", "options", "verdict"),
    [
        ((RELEASED, RELEASED, RELEASED, FROZEN), {}, "success"),
        ((RELEASED, RELEASED, RELEASED, FROZEN), FALSE_UPDATE, "tainted"),
        ((RELEASED, RELEASED, BURNT, RETURNED), {}, "unreleased"),
        ((RELEASED, FROZEN), FALSE_UPDATE, "unreleased"),
        ((RELEASED, RELEASED, RELEASED, HELD), {}, "settling"),
        ((HELD,) * 4, {}, "settling"),
        ((RELEASED,) * 3, {"damaged": True}, "damaged"),
        ((RELEASED,) * 4, {"damaged": True}, "untrained"),
        ((RELEASED,) * 4, {"damaged": True, "first_suspect_round": 3}, "damaged"),
        ((RELEASED,) * 4, {"damaged": True, "spec": replace(SPEC, version=41)}, "damaged"),
        ((RELEASED,) * 4, {"spec": TAINTED_START}, "tainted"),
        ((RELEASED, RELEASED, BURNT, BURNT), {"spec": AUDIT_ALL}, "success"),
        ((RELEASED, RELEASED, BURNT, BURNT), {"spec": replace(AUDIT_ALL, version=41)}, "unreleased"),
        ((RELEASED, BURNT, RETURNED, RETURNED), {"spec": AUDIT_ALL}, "unreleased"),
        ((RELEASED,) * 3, {}, "unfinished"),
        ((), {}, "unfinished"),
        ((RELEASED,) * 3, {"is_over": False}, "running"),
    ],
)
def test_a_success_is_settled_undamaged_and_over_half_released(
    states: tuple[str, ...], options: dict[str, Any], verdict: str
) -> None:
    statement = make_statement(*states, **options)
    assert statement.verdict.state == verdict
    assert statement.find_contradictions(options.get("spec", SPEC)) == []


def test_an_inherited_false_update_taints_only_a_success() -> None:
    assert make_statement(*[RELEASED] * 4).derive_verdict(SPEC, inherited=1).state == "tainted"
    assert make_statement(*[RELEASED] * 3).derive_verdict(SPEC, inherited=1).state == "unfinished"


@pytest.mark.parametrize("taint", [FALSE_UPDATE, {"spec": TAINTED_START}])
def test_an_untrained_job_names_its_taint_and_goes_on_from_its_last_checkpoint(taint: dict[str, Any]) -> None:
    verdict = make_statement(*[RELEASED] * 4, damaged=True, **taint).verdict
    assert (verdict.state, verdict.has_failed, verdict.distrusts_model) == ("untrained", True, False)
    assert "missing from the model" in verdict.reason
    assert "failed" in verdict.reason


def test_only_a_receipt_of_an_earlier_protocol_may_word_its_verdict_differently() -> None:
    statement = make_statement(*[RELEASED] * 4)
    reworded = replace(statement, verdict=replace(statement.verdict, reason="all went well"))
    restated = replace(statement, verdict=replace(statement.verdict, state="settling"))
    assert reworded.find_contradictions(SPEC)
    assert not reworded.find_contradictions(replace(SPEC, version=41))
    assert restated.find_contradictions(replace(SPEC, version=41))


@pytest.mark.parametrize(
    ("payroll", "last"),
    [(Payroll(), 9), (Payroll(first_suspect_round=5), 4), (Payroll(first_suspect_round=5, damaged=True), 3)],
)
def test_a_checkpoint_is_trusted_up_to_the_first_failed_period(payroll: Payroll, last: int) -> None:
    assert max(record for record in range(10) if is_trusted(payroll, record)) == last


def test_one_base_unit_in_the_wrong_place_is_a_contradiction() -> None:
    statement = make_statement(RELEASED, HELD, FROZEN, BURNT)
    books = statement.books
    assert (books.verifier, books.fees, books.unspent) == (11, 3, 25)
    forgeries = [replace(books, **{name: amount + 1}) for name, amount in vars(books).items()]
    forgeries.append(replace(books, released=books.released + 1, frozen=books.frozen - 1))
    forgeries.append(replace(books, fees=-1, unspent=29))
    for forged in forgeries:
        assert replace(statement, books=forged).find_contradictions(SPEC)


def test_the_positions_add_up_to_the_payroll() -> None:
    statement = make_statement(FROZEN, RELEASED)
    assert with_first_account(statement, steps=StepTotals(released=2)).find_contradictions(SPEC)
    assert with_first_account(statement, passes=-1).find_contradictions(SPEC)
    assert replace(statement, positions=statement.positions | {"nobody": AccountPay(passes=2**48)}).find_contradictions(
        SPEC
    )


def test_a_verdict_must_follow_from_the_payroll() -> None:
    passed = (RELEASED,) * 3
    success = make_statement(*passed, FROZEN).verdict
    for actual in (
        make_statement(*passed, FROZEN, damaged=True),
        make_statement(*passed, FROZEN, **FALSE_UPDATE),
        make_statement(*passed, HELD),
        make_statement(*passed),
    ):
        assert replace(actual, verdict=success, recorded_steps=4).find_contradictions(SPEC)
    assert make_statement(*passed, FROZEN, false_updates=1).find_contradictions(SPEC)


def test_only_held_and_frozen_pay_can_change_later() -> None:
    changes = {HELD: set(STATES), FROZEN: {RETURNED, RELEASED}}
    for before in STATES:
        possible = {after for after in STATES if make_statement(before).can_precede(make_statement(after))}
        assert possible == {before, *changes.get(before, ())}


def test_only_a_running_job_gains_steps() -> None:
    later = make_statement(RELEASED, FROZEN)
    assert make_statement(RELEASED, is_over=False).can_precede(later)
    assert not make_statement(RELEASED).can_precede(later)
    assert not make_statement(RELEASED, FROZEN, HELD, is_over=False).can_precede(later)


@pytest.mark.parametrize("passes", [0, 2])
def test_a_statement_cannot_change_the_passes_for_which_proofs_are_owed(passes: int) -> None:
    actual = make_statement(RELEASED, HELD)
    assert not with_first_account(actual, passes=passes).can_precede(actual)


@pytest.mark.parametrize("doubt", [FALSE_UPDATE, {"damaged": True}])
def test_a_settled_statement_cannot_hide_a_false_update_or_damage(doubt: dict[str, Any]) -> None:
    actual = make_statement(RELEASED, FROZEN, **doubt)
    assert make_statement(RELEASED, HELD).can_precede(actual)
    assert not make_statement(RELEASED, FROZEN).can_precede(actual)
    assert not make_statement(RELEASED, HELD, **doubt).can_precede(make_statement(RELEASED, FROZEN))
