"""A job replays every update unless the user chooses otherwise, and the quote times and prices that."""

from dataclasses import replace

import pytest

from sentinel_market.protocol.costs.rates import planned_hourly_pay
from sentinel_market.submitter.quoting.audit_mode import plan_audited_job
from sentinel_market.submitter.quoting.job_time import verifier_seconds
from sentinel_market.submitter.quoting.pricing import plan_terms, total_cost
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import format_duration
from testbed.job_requests import GIGABIT, make_large_request, make_lora_request
from testbed.machines import MACHINES, market_of
from tests.unit.submitter.acceptance import require_accepted
from tests.unit.submitter.support import continue_from, listing, network, online_market, quote

pytestmark = pytest.mark.slow
CARD = MACHINES["24gb"]
SLOW = network(fp32_flops=10**9)
"""Machines on which the steps of the tiny model take longer than its records."""


def make_request(num_devices=1, host_gb=128, link=None, **options):
    card = CARD.model_copy(update=link)
    verifier = card.model_copy(update={"num_devices": num_devices, "host_bytes": host_gb * 10**9})
    request = make_lora_request("Llama-3.1-8B", compute_class="native", **options)
    market = market_of(card, num_workers=8)
    online = [
        item.model_copy(update={"machine": verifier.model_copy(update={"classes": item.machine.classes})})
        for item in market.list_online("verifier")
    ]
    return replace(request, market=replace(market, online=(*online, *market.list_online("worker"))))


def plan(**options):
    return plan_audited_job(make_request(**options))


def compute_budget(request):
    terms = plan_terms(plan_audited_job(request), request.options, request.market)
    return total_cost(terms, terms.price, request.market.fee_bps)


def test_replays_run_beside_the_steps_and_each_is_priced_once():
    full, sampled = plan(), plan(audit="sample")
    assert full.spec.audits_every_step
    assert sampled.seconds < full.seconds < 1.05 * sampled.seconds
    replaying = full.spec.training.steps * full.workload.replay_seconds
    assert replaying < verifier_seconds(full.spec, full.workload) < 1.1 * replaying


@pytest.mark.parametrize("shape", [{"replicas": 4}, {"stages": 4, "link": GIGABIT}])
def test_the_quote_stops_and_names_both_modes_if_the_time_would_double(shape):
    with pytest.raises(ConfigError, match="backdoor") as caught:
        plan(**shape)
    for line, audit in zip(str(caught.value).splitlines()[1:3], ("all", "sample"), strict=True):
        request = make_request(**shape, audit=audit)
        chosen = plan_audited_job(request)
        assert chosen.spec.verification.audit == audit
        for part in (f"--audit {audit}", format_duration(chosen.total_seconds), show_amount(compute_budget(request))):
            assert part in line
        require_accepted(request, chosen)


def test_a_swarm_that_cannot_replay_all_in_time_gets_both_prices():
    with pytest.raises(ConfigError) as caught:
        plan_audited_job(make_large_request("4B", compute_class="native", audit=None))
    _, full, sampled, _ = str(caught.value).splitlines()
    assert "days, for at most" in full
    assert "this network allows 365 days" in full
    assert "days, for at most" in sampled


def test_a_budget_that_suffices_only_for_sampling_never_chooses_it():
    with pytest.raises(ConfigError, match=r"--audit all .*use --budget .*\n  --audit sample"):
        plan(budget="3")


def test_replicas_take_turns_on_the_devices_for_which_the_verifier_has_memory():
    one, two, four = (plan(replicas=4, num_devices=count, audit="all") for count in (1, 2, 4))
    replaying = one.spec.training.steps * one.workload.replay_seconds
    assert replaying < one.seconds < 1.3 * replaying
    assert replaying / 2 < two.seconds < 0.7 * one.seconds
    assert four.seconds < 0.7 * two.seconds
    assert plan(replicas=4, num_devices=4).spec == four.spec
    cramped = plan(replicas=4, num_devices=4, host_gb=3, audit="all")
    assert cramped.workload.replay_devices == 3
    assert cramped.seconds == two.seconds


def test_the_planned_hourly_pay_counts_the_wait_for_replays():
    request = make_request(replicas=8, audit="all")
    waiting = plan_audited_job(request)
    price = plan_terms(waiting, request.options, request.market).price
    hourly_pay = price * waiting.spec.training.steps / 8 * 3600 / waiting.seconds
    assert planned_hourly_pay(waiting.spec, price) == pytest.approx(hourly_pay, rel=0.1)


def test_a_swarm_prefers_the_verifier_with_enough_devices():
    single, large = listing(0x11, role="verifier"), listing(0x22, role="verifier", num_devices=4)
    market = online_market(single, large, *(listing(number) for number in range(1, 5)))
    assert quote(market=market, replicas=4).terms.verifier == large.account
    assert quote(market=market, replicas=4, audit="sample").terms.verifier == single.account


def test_a_pool_replays_all_and_then_needs_no_judge():
    market = online_market(listing(0x11, role="verifier"), listing(1))
    assert quote(market=market, crowdfund="2d", title="Sums").spec.audits_every_step
    with pytest.raises(ConfigError, match="needs slashing"):
        quote(market=market, crowdfund="2d", title="Sums", audit="sample")


def test_a_whole_quote_stops_too():
    with pytest.raises(ConfigError, match="--audit sample"):
        quote(market=SLOW, replicas=8, steps=800)


def test_a_continued_job_keeps_sampling_until_the_user_says_otherwise():
    first = quote(steps=40, audit="sample")
    assert not continue_from(first).spec.audits_every_step
    assert continue_from(first, audit="all").spec.audits_every_step


def test_naming_the_default_mode_is_the_same_request():
    assert quote().fingerprint == quote(audit="all").fingerprint != quote(audit="sample").fingerprint
