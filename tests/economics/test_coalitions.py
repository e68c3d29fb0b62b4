"""The claims of ``docs/economics.md`` hold in every corner of the bounds, and each of their conditions is needed."""

from __future__ import annotations

from dataclasses import replace
from fractions import Fraction
from pathlib import Path

import pytest

from sentinel_market.domain.pay_math import ceil_div
from tests.economics import attacks
from tests.economics.attacks import Attack
from tests.economics.coalitions import PAGE, corners, page, tokens, worst
from tests.economics.jobs import default_job
from tests.vectors import make_case_ends


@pytest.mark.parametrize("attack", attacks.LOSING)
def test_an_attack_that_is_answered_loses_money(attack: Attack) -> None:
    assert worst(attack) < 0


def test_a_cheat_loses_though_the_coordinator_hides_the_evidence_of_the_report() -> None:
    assert worst(attacks.evidence_hidden) < 0


def test_the_honest_can_afford_to_answer() -> None:
    for job in corners():
        assert job.slot.ask + job.slot.appeal_bond <= job.slot.stake, job
        assert job.slot.complaint_upheld().party >= 0, job
        assert job.slot.record_false(job.quorum * job.seat.stake).party >= 0, job


def test_no_case_pays_out_more_than_it_takes() -> None:
    for case in {job.slot for job in corners()}:
        reports = (case.report_upheld(case.quorum), case.appeal_lost(case.quorum), case.appeal_won(case.quorum))
        others = (case.complaint_upheld(), case.complaint_overturned(), case.equivocation(), case.record_true())
        assert min(flow.treasury for flow in (*reports, *others)) >= 0, case


@pytest.mark.parametrize("attack", [attacks.equivocation_before_report, attacks.votes_withheld])
def test_a_cheat_without_a_cap_loses_while_its_pay_is_below_three_tenths_of_the_slash(attack: Attack) -> None:
    for job in corners():
        pay = ceil_div(3 * job.slot.ask, 10) - 1
        assert attack(replace(job, budget=pay * job.slots)).net < 0, job
    assert worst(attack) > 0, "the condition is not needed any more"


def test_in_the_default_job_only_more_than_f_verifiers_can_gain() -> None:
    gaining = [attack.__doc__ for attack in attacks.WITHOUT_QUORUM if attack(default_job()).net >= 0]
    assert gaining and all(str(one).startswith("f+1 verifiers") for one in gaining)


@pytest.mark.parametrize("attack", attacks.ON_BUDGET)
def test_a_quorum_takes_less_of_the_budget_than_it_has_locked(attack: Attack) -> None:
    assert 0 < worst(attack) < 1


@pytest.mark.parametrize("attack", attacks.ON_STAKES)
def test_reports_without_an_appeal_pay_but_less_than_the_quorum_has_locked(attack: Attack) -> None:
    assert 0 < worst(attack) < 1


def test_in_the_default_job_a_quorum_gains_less_than_it_has_locked_even_if_nobody_appeals() -> None:
    job = default_job()
    assert job.budget + sum(max(0, attack(job).net) for attack in attacks.ON_STAKES) < job.quorum_locks


def test_a_thief_gets_less_than_the_limit_of_the_key() -> None:
    assert Fraction(6, 10) < max(map(worst, attacks.STOLEN_KEY)) < 1


def test_the_page_has_the_tables() -> None:
    assert PAGE.read_text() == page(), "run python -m tests.economics.coalitions"


def test_the_figures_in_the_text_are_computed() -> None:
    job, text = default_job(), " ".join(PAGE.read_text().split())
    slot, won = job.slot, job.slot.report_upheld(job.quorum)
    gain = won.seats + won.submitter
    least = replace(job, seat=replace(job.seat, stake=ceil_div(job.budget, job.quorum)))
    for sentence in (
        f"a budget of {tokens(job.budget)}",
        f"{job.slots} slots with a stake of {tokens(slot.stake)}",
        f"{job.seats} seats with a stake of {tokens(job.seat.stake)}",
        f"has locked {tokens(job.quorum_locks)}",
        f"That brings it {tokens(slot.report_upheld(job.seats).seats // job.seats)}",
        f"the result is +{tokens(attacks.records_voided(least).net)}",
        f"fewer than {100 * gain // (gain + attacks.false_report(job).cost)} %",
        f"needs {tokens(slot.appeal_bond)} of free stake",
    ):
        assert sentence in text


def test_the_vectors_that_the_court_is_held_to_are_these_sums() -> None:
    written = Path(make_case_ends.__file__).with_name("case_ends.json").read_text()
    assert written == make_case_ends.text(), "run python -m tests.vectors.make_case_ends and read the difference"
