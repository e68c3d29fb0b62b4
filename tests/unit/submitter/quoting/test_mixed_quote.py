"""The quote of a job that names a native and the portable class."""

from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from sentinel_market.coordinator.page.views.job import list_training_settings
from sentinel_market.estimates.memory import RESIDENT, vector_sizes
from sentinel_market.node.machine.judges import require_judges
from sentinel_market.node.machine.memory import memory_plans
from sentinel_market.submitter.quoting.job_time import (
    verifier_seconds,
)
from sentinel_market.submitter.quoting.listings import find_verifier_obstacle
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import accepted_price, choose_workers, plan_terms
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.submitter.quoting.summary import describe_job
from sentinel_market.utils.errors import ConfigError
from testbed.estimates import estimate_job, estimate_rent
from testbed.job_requests import LONGEST_DEADLINE
from testbed.job_requests import make_mixed_request as make_default_request
from tests.unit.submitter.acceptance import require_accepted
from tests.unit.submitter.support import CLASSES, PORTABLE, listing, online_market, quote

pytestmark = pytest.mark.slow

TOKENS = 1e11
make_mixed_request = partial(make_default_request, **LONGEST_DEADLINE)


@pytest.fixture(scope="module")
def crowd() -> JobRequest:
    return make_mixed_request(tokens=TOKENS)


@pytest.fixture(scope="module")
def mixed(crowd: JobRequest) -> JobPlan:
    return plan_job(crowd)


def list_kinds(plan: JobPlan) -> list[str]:
    return [compute_class.kind for compute_class in plan.spec.classes]


def without_judge(request: JobRequest, kind: str) -> JobRequest:
    """Return the request if the second verifier, which is the only judge, lacks a kind of class."""
    verifier, judge, *workers = request.market.online
    classes = tuple(item for item in judge.machine.classes if item.kind != kind)
    judge = judge.model_copy(update={"machine": judge.machine.model_copy(update={"classes": classes})})
    return replace(request, market=replace(request.market, online=(verifier, judge, *workers)))


def test_five_cards_of_the_verifiers_model_make_sixteen_half_again_as_fast(mixed: JobPlan) -> None:
    portable = plan_job(make_mixed_request(tokens=TOKENS, compute_class="portable"))

    assert (list_kinds(mixed), list_kinds(portable)) == (["cuda", "portable"], ["portable"])
    assert len(mixed.workers) == len(portable.workers) == 16
    assert portable.seconds > 1.5 * mixed.seconds


def test_every_step_has_the_native_price_and_every_default_worker_accepts_it(crowd: JobRequest, mixed: JobPlan) -> None:
    price = plan_terms(mixed, crowd.options, crowd.market).price

    native = plan_terms(replace(mixed, spec=mixed.spec.by_class[0]), crowd.options, crowd.market).price
    assert price == native
    require_accepted(crowd, mixed)


def test_64_mixed_cards_cost_about_twice_the_rent_at_most() -> None:
    request = make_default_request(64, 20, tokens=TOKENS)
    plan = plan_job(request)

    assert len(plan.workers) == 64
    assert estimate_job(request, plan).price <= 2.2 * estimate_rent(request).price


@pytest.mark.parametrize("num_firm", [1, 11])
def test_portable_workers_with_their_own_minimum_raise_the_price_only_as_a_majority(
    crowd: JobRequest, mixed: JobPlan, num_firm: int
) -> None:
    by_speed = sorted(mixed.workers, key=lambda worker: worker.machine.half_flops)
    firm = [worker.model_copy(update={"has_default_price": False}) for worker in by_speed[:num_firm]]
    workers, asked = choose_workers(mixed.spec, mixed.workload, (*firm, *by_speed[num_firm:]))
    plan = replace(mixed, workers=workers, asked_price=asked)
    price, native_price = (plan_terms(item, crowd.options, crowd.market).price for item in (plan, mixed))

    assert (price > 1.1 * native_price) == (num_firm == 11)
    assert len(plan.workers) > 8
    assert all(accepted_price(plan.spec, plan.workload, worker) <= price for worker in plan.workers)


def test_free_workers_do_not_set_a_price_that_shuts_out_later_ones(crowd: JobRequest, mixed: JobPlan) -> None:
    free = tuple(worker.model_copy(update={"hourly_price": 0}) for worker in mixed.workers)
    workers, asked = choose_workers(mixed.spec, mixed.workload, free)
    price = plan_terms(replace(mixed, workers=workers, asked_price=asked), crowd.options, crowd.market).price
    assert all(accepted_price(mixed.spec, mixed.workload, worker) <= price for worker in mixed.workers)


def test_one_fast_card_does_not_shut_out_a_slow_crowd() -> None:
    request = make_mixed_request(num_native=1, tokens=TOKENS)
    online = list(request.market.online)
    for index, item in enumerate(online[3:], start=3):
        speeds = {name: getattr(item.machine, name) // 2 for name in ("half_flops", "portable_flops")}
        online[index] = item.model_copy(update={"machine": item.machine.model_copy(update=speeds)})

    assert len(plan_job(replace(request, market=replace(request.market, online=tuple(online)))).workers) > 8


def test_the_summary_names_both_classes(crowd: JobRequest, mixed: JobPlan) -> None:
    terms = plan_terms(mixed, crowd.options, crowd.market)
    sentence, caveat = describe_job(crowd, mixed, terms, seconds=1)["Workers"]
    native, portable = mixed.spec.classes
    assert f"{native} and {portable}" in sentence
    assert "local run" in caveat


def test_no_update_outlasts_the_planned_audit_and_the_price_assumes_the_slower_class(mixed: JobPlan) -> None:
    native, portable = mixed.spec.by_class
    for spec in (native, portable):
        seconds = spec.training.local_steps * replace(mixed.workload, spec=spec).replay_seconds
        assert 0.9 * spec.rounds.audit_seconds < seconds < spec.rounds.audit_seconds + 1
    assert 2 * portable.training.local_steps < native.training.local_steps

    prices = [verifier_seconds(spec, mixed.workload) for spec in (native, portable, mixed.spec)]
    assert prices[0] < prices[1] == prices[2]


def test_a_verifier_whose_portable_replays_would_outlast_the_plan_is_not_chosen(
    crowd: JobRequest, mixed: JobPlan
) -> None:
    verifier = mixed.workload.verifier
    slow = verifier.model_copy(update={"portable_flops": verifier.portable_flops // 20})
    plan = replace(mixed, workload=replace(mixed.workload, verifier=slow))
    assert find_verifier_obstacle(crowd, replace(plan, spec=plan.spec.by_class[0])) is None
    assert "for an audit" in str(find_verifier_obstacle(crowd, plan))


def test_a_verifier_plans_the_weights_of_the_other_class_only_if_they_are_resident(mixed: JobPlan) -> None:
    spec, verifier = mixed.spec, mixed.workload.verifier
    both, one = (memory_plans(item, verifier, "verifier") for item in (spec, spec.by_class[1]))
    assert both[0].group == RESIDENT
    assert both[0].device_bytes == one[0].device_bytes + sum(vector_sizes(spec))
    assert both[1:] == one[1:] != ()


def test_cards_of_one_model_leave_the_swarm_open_at_their_own_speed() -> None:
    default = plan_job(make_mixed_request(num_native=16))
    native = plan_job(make_mixed_request(num_native=16, compute_class="native"))

    assert (list_kinds(default), list_kinds(native)) == (["cuda", "portable"], ["cuda"])
    assert default.seconds == pytest.approx(native.seconds, rel=0.05)


@pytest.mark.parametrize(
    ("options", "kinds"),
    [
        ({"num_native": 0}, ["portable"]),
        ({"replicas": 1, "num_native": 1, "name": "0.1B"}, ["cuda"]),
        ({"precision": "bf16"}, ["cuda"]),
    ],
)
def test_a_job_that_cannot_use_both_classes_names_one(options: Any, kinds: list[str]) -> None:
    plan = plan_job(make_mixed_request(tokens=1e10, **options))
    assert plan.spec.portable is None
    assert list_kinds(plan) == kinds


@pytest.mark.parametrize(("weak", "strong"), [("cuda", "portable"), ("portable", "cuda")])
@pytest.mark.parametrize("lacks", ["a judge", "slashing"])
def test_a_pool_leaves_out_a_class_that_cannot_slash(
    crowd: JobRequest, mixed: JobPlan, weak: str, strong: str, lacks: str
) -> None:
    slashing = tuple(item.id for item in mixed.spec.classes if item.kind == strong)
    request = replace(crowd, market=replace(crowd.market, slashing_classes=slashing, test_token=False))
    if lacks == "a judge":
        request = without_judge(crowd, weak)
    terms = plan_terms(mixed, crowd.options, crowd.market)

    request = replace(request, options=replace(request.options, crowdfund="14d", title="Open"))
    assert list_kinds(plan_job(request)) == [strong]
    with pytest.raises(ConfigError, match="needs slashing"):
        require_judges(mixed.spec, request.market.describe_court(mixed.spec), terms.verifier)


@pytest.mark.parametrize("options", [{"local_steps": 4}, {"local_steps": 4, "round_seconds": 20}, {"local_steps": 50}])
def test_a_small_swarm_with_given_local_steps_is_mixed_too(options: Any) -> None:
    other = replace(CLASSES["cpu"], id="d" * 64)
    serves = {"private_submitters": ("*",)}
    workers = [listing(1, **serves), *(listing(number, classes=(other, PORTABLE), **serves) for number in (2, 3))]
    market = online_market(*(listing(number, role="verifier", **serves) for number in (0x11, 0x22)), *workers)

    spec = quote(market=market, replicas=3, steps=3000, batch_size=2, **options).spec

    assert spec.classes == [CLASSES["cpu"], PORTABLE]


@pytest.mark.parametrize(("precision", "shown"), [("bf16", "bf16 and fp32"), ("fp32", "fp32")])
def test_the_page_names_each_precision_once(mixed: JobPlan, precision: str, shown: str) -> None:
    spec = replace(mixed.spec, training=replace(mixed.spec.training, precision=precision))
    assert dict(list_training_settings(spec))["Precision"] == shown
