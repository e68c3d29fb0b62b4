"""The quote of a job whose workers come and go: its one price, its deadline, and its fees when nearly empty."""

from dataclasses import replace
from typing import Any

import pytest

from sentinel_market.protocol.costs.fees import record_cost, settling_cost
from sentinel_market.protocol.costs.rates import step_price
from sentinel_market.protocol.market import Terms
from sentinel_market.protocol.pay_waits import count_periods, count_replays, count_rounds
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import accepted_price, plan_terms, total_cost
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import format_duration
from testbed.job_requests import make_mixed_request, make_scaling_request
from tests.unit.submitter.support import quote, summary_text

pytestmark = pytest.mark.slow


def make_open_request(tokens: float, *, num_online: int = 64) -> JobRequest:
    """Return the request for 64 slots, with this many of the 64 cards online. The fastest are the first to be there."""
    request = make_mixed_request(64, 20, tokens=tokens)
    online = (*request.market.list_online("verifier"), *request.market.list_online("worker")[:num_online])
    return replace(request, market=replace(request.market, online=online))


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
def test_the_verifier_is_paid_and_the_job_ends_in_time_with_any_staffing(plan: JobPlan, num_staffed: int) -> None:
    terms, market = terms_of(plan), REQUEST.market
    for spec in plan.spec.by_class:
        workload = replace(plan.workload, spec=spec)
        num_rounds, num_periods = count_rounds(spec, num_staffed), count_periods(spec, num_staffed)
        seconds = count_replays(spec, num_staffed, 1) * spec.rounds.steps * workload.replay_seconds
        seconds += num_rounds * workload.merge_seconds(num_staffed)
        gas = num_rounds * record_cost(spec, market.gas_price, num_staffed=num_staffed)
        gas += settling_cost(spec, market.gas_price, num_transactions=num_periods)
        assert terms.verifier_price * terms.steps > gas + step_price(plan.verifier.hourly_price, seconds)
    assert 4 * plan.seconds < plan.longest_seconds < terms.deadline


def test_the_deadline_is_one_and_a_half_times_the_time_with_an_eighth(plan: JobPlan) -> None:
    assert terms_of(plan).deadline == pytest.approx(1.5 * plan.longest_seconds, abs=1)


def test_a_swarm_that_an_eighth_could_not_finish_needs_a_given_deadline() -> None:
    request = make_scaling_request(9, [1.0], tokens=1e11, local_steps=400)
    with pytest.raises(ConfigError, match=r"only 2 of its 9 workers.*allows 100 days.*--deadline-hours"):
        plan_job(with_max_days(request, 100))
    plan = plan_job(with_max_days(replace(request, options=replace(request.options, deadline_hours=2400)), 100))
    assert plan.seconds < 100 * 86_400 < 1.5 * plan.longest_seconds


def test_a_swarm_has_one_price_also_with_a_budget_or_a_given_price(plan: JobPlan) -> None:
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
    assert all(
        accepted_price(plan.spec, plan.workload, worker) <= terms.price
        for worker in REQUEST.market.list_online("worker")
    )


def test_the_summary_has_both_times_and_one_price() -> None:
    quoted = quote(replicas=16, local_steps=10, steps=3200, audit="all")
    text = summary_text(quoted)
    assert f"estimated {format_duration(quoted.seconds)} after all have joined" in text
    assert f"only 2 of them, the job takes about {format_duration(quoted.plan.longest_seconds)}" in text
    assert "Every worker gets" in text
    assert quoted.cost.total == quoted.budget
