"""The quote of a network uses the workers and verifiers that are online."""

from dataclasses import replace
from typing import Any

import pytest

from sentinel_market.protocol.costs import rates
from sentinel_market.protocol.listing import Listing
from sentinel_market.submitter import Options, Quote
from sentinel_market.submitter.quoting.job_time import (
    verifier_seconds,
    worker_seconds,
)
from sentinel_market.submitter.quoting.listings import Ranking, rank_workers
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.quote import make_quote
from sentinel_market.train.planning.prepare import prepare_run
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils import amounts
from sentinel_market.utils.errors import ConfigError
from testbed.job_requests import make_lora_request, make_portable_request
from testbed.localnet import UNIT
from testbed.machines import TEST_MARKET
from tests.unit.submitter.support import OFFLINE, chat_rows, listing, online_market, summary_text

CENT = UNIT // 100
VERIFIER = listing(99, role="verifier")


def quote(*listings: Listing, **options: Any) -> Quote:
    return make_quote(
        prepare_run(str(tiny_model()), chat_rows(40), Options(**options)), online_market(*listings, VERIFIER)
    )


def price_of(quoted: Quote, worker: Listing) -> int:
    return rates.step_price(
        worker.hourly_price, worker_seconds(quoted.spec, replace(quoted.workload, worker=worker.machine))
    )


@pytest.mark.slow
def test_the_one_price_suits_the_cheapest_worker_that_can_do_the_job() -> None:
    cheap, middle, small = listing(1, 10), listing(2, 50), listing(4, 1, host_bytes=10**6)
    quoted = quote(listing(3, 90), middle, cheap, small)
    assert quoted.plan.workers == (cheap,)
    assert quoted.cost.total == quoted.budget
    assert quoted.terms.price == int(1.25 * price_of(quoted, cheap))
    assert quoted.terms.verifier == VERIFIER.account
    seconds = 1.25 * verifier_seconds(quoted.spec, quoted.workload) / quoted.terms.steps
    assert quoted.terms.verifier_price == rates.step_price(10 * CENT, seconds)
    assert not quoted.warnings


@pytest.mark.slow
def test_each_stage_needs_a_worker_and_the_slower_of_two_sets_the_time() -> None:
    fast, slow = listing(1), listing(2, 11, fp32_flops=2 * 10**9)
    pair = quote(fast, slow, replicas=2, steps=400, audit="all")
    assert pair.terms.price >= price_of(pair, slow)
    assert pair.seconds > quote(fast, listing(2), replicas=2, steps=400, audit="all").seconds
    with pytest.raises(ConfigError, match="needs 2 workers, and 1 of those online could take it"):
        quote(fast, stages=2)


@pytest.mark.slow
def test_a_slow_uplink_gets_fewer_bits() -> None:
    assert quote(listing(1, uplink=10**10)).spec.training.bits == 8
    assert quote(listing(1, uplink=10**6)).spec.training.bits == 4


@pytest.mark.parametrize(
    ("workers", "options", "reason"),
    [
        ([], {}, "no worker is online.*--local"),
        ([listing(1, max_stake=1)], {}, "not able to reserve a stake of .*: 1"),
        ([listing(1)], {"allowed_workers": [listing(2).account]}, "not among --allow-workers: 1"),
        ([listing(1)], {"price": "0.000000001"}, "asking more than --price: 1"),
        ([listing(1, host_bytes=10**6)], {}, "GB of free main memory: 1.*--stages.*--seq-len"),
    ],
)
def test_if_nobody_could_take_the_job_it_is_refused_with_the_reason(
    workers: list[Listing], options: dict[str, Any], reason: str
) -> None:
    with pytest.raises(ConfigError, match=reason):
        quote(*workers, **options)


def test_a_busy_worker_counts_only_if_no_other_is_free() -> None:
    busy, free = listing(1, 1, is_busy=True), listing(2, 50)
    quoted = quote(busy, free)
    assert quoted.terms.price == int(1.25 * price_of(quoted, free))
    assert "are busy" in summary_text(quote(busy))


def test_only_verifiers_that_are_online_and_would_accept_are_chosen() -> None:
    with pytest.raises(ConfigError, match=OFFLINE):
        quote(listing(1), verifier=OFFLINE)
    with pytest.raises(ConfigError, match="--verifier-price"):
        quote(listing(1), verifier_price="0")


@pytest.mark.slow
def test_a_large_model_goes_to_the_cheapest_gpu_that_holds_it() -> None:
    verifier = listing(99, role="verifier", kind="24gb")
    right = listing(3, 75, kind="24gb")
    others = [listing(1, 1, kind="24gb", gpu_bytes=10**9), listing(4, 200, kind="24gb")]
    request = make_lora_request(
        "Llama-3.1-8B",
    )
    request = replace(request, market=online_market(*others, right, verifier))
    assert plan_job(request).workers == (right,)


@pytest.mark.parametrize("cents", [0, 10**9])
def test_one_false_listing_does_not_set_the_stake(cents: int) -> None:
    honest = [listing(number, is_busy=True) for number in (1, 2)]
    stake = quote(*honest, steps=5_000_000).terms.stake
    assert stake > TEST_MARKET.min_stake
    assert quote(*honest, listing(3, cents), steps=5_000_000).terms.stake == stake


@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize("cents", [0, 10**9])
def test_one_false_listing_neither_inflates_the_budget_nor_shuts_the_honest_worker_out(
    cents: int, is_busy: bool
) -> None:
    honest = listing(1, is_busy=is_busy)
    quoted = quote(honest, listing(2, cents))
    assert price_of(quoted, honest) <= quoted.terms.price <= 2 * price_of(quoted, honest)


@pytest.mark.slow
@pytest.mark.parametrize(("cents", "host_bytes"), [(0, 10**10), (1, 10**6)], ids=["free", "unfit"])
def test_many_false_listings_do_not_shut_out_a_worker_with_the_usual_price(cents: int, host_bytes: int) -> None:
    honest = listing(1)
    quoted = quote(honest, listing(2, 5), *(listing(number, cents, host_bytes=host_bytes) for number in range(3, 7)))
    assert quoted.terms.price >= price_of(quoted, honest)


def test_prices_count_in_a_currency_with_few_decimals(monkeypatch: pytest.MonkeyPatch) -> None:
    workload = quote(listing(1)).plan.workload
    monkeypatch.setattr(amounts, "_in_use", amounts.Currency(symbol="USD", decimals=6))
    honest = listing(1).model_copy(update={"hourly_price": 10**5})
    overpriced = listing(2).model_copy(update={"hourly_price": 10**9})
    busy = honest.model_copy(update={"is_busy": True})
    workers = Ranking(role="worker", needed=1, listings=[overpriced, busy])

    assert rank_workers(workers, workload.stepping, honest.machine.classes[0], honest.machine).take() == (busy,)


def test_a_typo_among_the_allowed_workers_is_named() -> None:
    with pytest.raises(ConfigError, match="foo"):
        quote(listing(1), allowed_workers=["foo"])


def test_a_very_slow_worker_is_not_chosen_even_if_it_is_free() -> None:
    assert quote(listing(1, 0, fp32_flops=10**7), listing(2)).plan.workers == (listing(2),)


@pytest.mark.slow
def test_a_few_false_speeds_do_not_block_the_quote() -> None:
    """The liar's speed calls for rounds in which the verifier cannot audit the given local steps."""
    request = make_portable_request(batch_size=7, local_steps=6)
    verifier, honest, *_ = request.market.online
    liar = listing(50, 0, kind="24gb", classes=honest.machine.classes, portable_flops=10**17, uplink=10**9)
    with pytest.raises(ConfigError, match="for an audit"):
        plan_job(replace(request, market=online_market(verifier, liar)))
    assert plan_job(replace(request, market=online_market(verifier, liar, honest))).workers == (honest,)

    second_liar = liar.model_copy(update={"account": listing(51).account})
    second_honest = honest.model_copy(update={"account": listing(52).account})
    plan = plan_job(replace(request, market=online_market(verifier, liar, second_liar, honest, second_honest)))
    assert plan.workers[0].machine == honest.machine


def test_of_two_equal_cards_the_one_with_the_faster_link_is_chosen() -> None:
    assert quote(listing(1, uplink=10**6), listing(2)).plan.workers == (listing(2),)
