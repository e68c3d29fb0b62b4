"""The quote of a swarm whose workers come and go: its one price, its deadline, and its fees when nearly empty."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from lab.bench.swarm_price import make_scaling_request
from sentinel_market.protocol.market import Terms
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import accepted_price, plan_terms, total_cost
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import format_duration
from tests.support.staffing import make_open_request, measure
from tests.unit.submitter.support import quote, summary_text

pytestmark = pytest.mark.slow

REQUEST = make_open_request(1e10)


@pytest.fixture(scope="module")
def plan() -> JobPlan:
    return plan_job(REQUEST)


def terms_of(plan: JobPlan, **options: Any) -> Terms:
    return plan_terms(plan, replace(REQUEST.options, **options), REQUEST.market)


def with_max_days(request: JobRequest, days: int) -> JobRequest:
    bounds = replace(request.market.bounds, max_duration=days * 86_400)
    return replace(request, market=replace(request.market, bounds=bounds))


@pytest.mark.parametrize("num_staffed", [8, 64])
def test_the_verifier_is_paid_and_the_job_ends_in_time(plan: JobPlan, num_staffed: int) -> None:
    found = measure(REQUEST, plan, num_staffed)
    assert found.verifier_pay > 1
    assert found.deadline > 1.3
    assert found.seconds == pytest.approx(plan.longest_seconds if num_staffed == 8 else plan.seconds, rel=0.15)


def test_the_deadline_is_one_and_a_half_times_the_time_with_an_eighth(plan: JobPlan) -> None:
    assert terms_of(plan).deadline == pytest.approx(1.5 * plan.longest_seconds, abs=1)


def test_a_swarm_that_an_eighth_could_not_finish_needs_a_given_deadline() -> None:
    request = make_scaling_request(9, [1.0], tokens=1e11, local_steps=400)
    with pytest.raises(ConfigError, match=r"only 2 of its 9 workers.*allows 100 days.*--deadline-hours"):
        plan_job(with_max_days(request, 100))
    plan = plan_job(with_max_days(replace(request, options=replace(request.options, deadline_hours=2400)), 100))
    assert plan.seconds < 100 * 86_400 < 1.5 * plan.longest_seconds


def test_a_swarm_has_one_price_also_with_a_budget_or_a_given_price(plan: JobPlan) -> None:
    plan = replace(plan, spec=plan.spec.by_class[-1])  # A mixed job has no margin that a budget could remove.
    usual = terms_of(plan)
    budget = total_cost(usual, usual.price, REQUEST.market.fee_bps) * 9 // 10**19
    reduced, given = terms_of(plan, budget=str(budget)), terms_of(plan, price="1")
    assert reduced.price < usual.price < given.price == 10**18


@pytest.mark.parametrize("num_online", [0, 1])
def test_a_swarm_that_is_quoted_before_its_workers_come_suits_cards_of_both_classes(num_online: int) -> None:
    request = make_open_request(1e10, num_online=num_online)
    plan = plan_job(request)
    terms = plan_terms(plan, request.options, request.market)
    assert terms.replicas == 64
    assert len(plan.spec.classes) == 2
    assert all(accepted_price(plan.spec, worker) <= terms.price for worker in REQUEST.market.list_online("worker"))


def test_the_summary_has_both_times_and_one_price() -> None:
    quoted = quote(replicas=16, local_steps=10, steps=3200, audit="all")
    text = summary_text(quoted)
    assert f"{format_duration(quoted.seconds)} after all have joined" in text
    assert f"{format_duration(quoted.plan.longest_seconds)} with only 2" in text
    assert "Every worker gets" in text
    assert quoted.cost.total == quoted.budget
