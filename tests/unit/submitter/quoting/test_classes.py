"""A quote names a compute class that its verifier and workers have."""

from dataclasses import replace
from typing import Any

import pytest

from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.protocol.costs import rates
from sentinel_market.protocol.job import is_slashable
from sentinel_market.protocol.listing import Listing
from sentinel_market.submitter import Options, Quote
from sentinel_market.submitter.quoting.job_time import (
    worker_seconds,
)
from sentinel_market.submitter.quoting.quote import make_quote
from sentinel_market.train.planning.prepare import prepare_run
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.train.tune import plan_continuation
from sentinel_market.utils.errors import ConfigError
from testbed.models import cpu_class
from tests.unit.submitter.support import (
    CLASSES,
    PORTABLE,
    chat_rows,
    interrupt,
    listing,
    online_market,
    plan,
    summary_text,
)

pytestmark = pytest.mark.slow

CPU, GPU = CLASSES["cpu"], CLASSES["24gb"]
OTHER_CPU = ComputeClass(id="d" * 64, name="Other CPU", kind="cpu", threads=4)
VERIFIER = listing(99, role="verifier")
GPU_VERIFIER = listing(98, role="verifier", kind="24gb")
OTHER_VERIFIER = listing(97, role="verifier", classes=(OTHER_CPU, PORTABLE))
WORKER = listing(1)
OTHER_WORKER = listing(2, 1, classes=(OTHER_CPU, PORTABLE))
GPU_WORKER = listing(3, 75, kind="24gb")
TURING = ComputeClass(id="e" * 64, name="Tesla T4", kind="cuda", has_bf16=False)
TURING_MEMBERS = [
    listing(96, role="verifier", kind="24gb", classes=(TURING,)),
    listing(4, 75, kind="24gb", classes=(TURING,)),
]


def quote_online(*listings: Listing, slashing: tuple[str, ...] = (), test_token: bool = True, **options: Any) -> Quote:
    market = online_market(*listings, slashing_classes=slashing, test_token=test_token, grace_period=3 * 3600)
    return make_quote(prepare_run(str(tiny_model()), chat_rows(40), Options(**options)), market)


@pytest.mark.parametrize(
    ("listings", "options", "expected"),
    [
        ([VERIFIER, WORKER], {}, CPU),
        ([VERIFIER, listing(1, 20), OTHER_WORKER], {}, PORTABLE),
        ([GPU_VERIFIER, GPU_WORKER], {}, GPU),
        (TURING_MEMBERS, {}, TURING),
        ([*TURING_MEMBERS, GPU_VERIFIER, GPU_WORKER], {"precision": "bf16"}, GPU),
        ([VERIFIER, OTHER_WORKER], {}, PORTABLE),
        ([VERIFIER, WORKER, OTHER_WORKER], {"stages": 2}, PORTABLE),
        ([VERIFIER, OTHER_VERIFIER, WORKER], {"verifier": OTHER_VERIFIER.account}, PORTABLE),
        ([OTHER_VERIFIER, VERIFIER, WORKER], {}, CPU),
        ([VERIFIER, listing(1, 10**6), OTHER_WORKER], {}, PORTABLE),
        ([VERIFIER, WORKER], {"compute_class": "portable"}, PORTABLE),
        ([VERIFIER, WORKER], {"compute_class": "native"}, CPU),
        ([VERIFIER, WORKER], {"compute_class": CPU.id[:6]}, CPU),
        ([VERIFIER, WORKER], {"compute_class": CPU.name}, CPU),
    ],
)
def test_the_cheapest_class_that_can_be_served_is_chosen(
    listings: list[Listing], options: dict[str, Any], expected: ComputeClass
) -> None:
    quoted = quote_online(*listings, **options)
    assert quoted.spec.compute_class == expected
    assert str(expected) in summary_text(quoted)
    assert quoted.spec.training.precision == ("bf16" if expected == GPU else "fp32")


@pytest.mark.parametrize(("listings", "other"), [([WORKER], "portable"), ([listing(1, 20), OTHER_WORKER], "native")])
def test_the_other_class_would_cost_more(listings: list[Listing], other: str) -> None:
    chosen, named = (quote_online(VERIFIER, *listings, compute_class=name) for name in (None, other))
    assert chosen.cost.total < named.cost.total


def test_a_worker_of_another_class_is_not_chosen() -> None:
    assert quote_online(VERIFIER, WORKER, OTHER_WORKER, compute_class="native").plan.workers == (WORKER,)


@pytest.mark.parametrize("lie", [{"name": "A faster one"}, {"kind": "portable"}, {"threads": 64}])
def test_a_real_id_with_false_fields_is_another_class(lie: dict[str, Any]) -> None:
    liar = listing(5, 9, classes=(replace(CPU, **lie),))
    assert quote_online(VERIFIER, liar, WORKER).plan.workers == (WORKER,)


@pytest.mark.parametrize(
    ("listings", "options", "sentence"),
    [
        ([VERIFIER, OTHER_WORKER], {"compute_class": "dddd"}, "'dddd'.*--compute-class"),
        ([listing(99, role="verifier", classes=()), WORKER], {}, "no verifier .* compute class"),
        ([VERIFIER, OTHER_WORKER], {"compute_class": "native"}, "not of the compute class.*--compute-class portable"),
        ([VERIFIER, OTHER_WORKER], {"precision": "bf16"}, "no bf16.*--precision fp32"),
        (TURING_MEMBERS, {"precision": "bf16"}, "Tesla T4.*no bf16.*--precision fp32"),
        ([VERIFIER, WORKER], {"compute_class": "portable", "precision": "bf16"}, "--precision fp32"),
    ],
)
def test_a_class_that_cannot_be_served_is_refused_with_the_way_out(
    listings: list[Listing], options: dict[str, Any], sentence: str
) -> None:
    with pytest.raises(ConfigError, match=sentence):
        quote_online(*listings, **options)


@pytest.mark.parametrize("slowdown", [2, 5])
def test_the_price_of_the_portable_class_follows_its_listed_speed(slowdown: int) -> None:
    speed = WORKER.machine.fp32_flops // slowdown
    worker, verifier = listing(1, portable_flops=speed), listing(99, role="verifier", portable_flops=speed)
    native = quote_online(worker, verifier, batch_size=512, steps=100)
    portable = quote_online(worker, verifier, compute_class="portable", batch_size=512, steps=100)
    assert portable.workload.compute_seconds == pytest.approx(slowdown * native.workload.compute_seconds)
    terms, spec = portable.terms, portable.spec
    assert terms.price > native.terms.price
    assert terms.verifier_price > native.terms.verifier_price
    assert terms.price == int(1.25 * rates.step_price(worker.hourly_price, worker_seconds(spec, portable.workload)))


def test_an_audit_costs_one_step_and_the_quote_prices_auditing_all_of_them() -> None:
    sample, every = (quote_online(GPU_WORKER, GPU_VERIFIER, steps=200, audit=audit) for audit in ("sample", "all"))
    assert sample.workload.replay_seconds == sample.workload.step_seconds
    assert every.cost.total > sample.cost.total
    assert "5 audits in all" in summary_text(sample)
    assert "backdoor" not in summary_text(every)


def test_the_quote_says_when_a_cheat_is_not_slashed() -> None:
    gpus = (GPU_WORKER, GPU_VERIFIER, listing(95, role="verifier", kind="24gb"))
    assert "not slashed" in summary_text(quote_online(*gpus))
    assert "not slashed" not in summary_text(quote_online(*gpus, slashing=(GPU.id,)))
    assert "not slashed" in summary_text(quote_online(WORKER, VERIFIER, OTHER_VERIFIER))
    assert "not slashed" not in summary_text(quote_online(WORKER, VERIFIER, OTHER_VERIFIER, compute_class="portable"))


def test_with_a_real_token_the_operator_must_name_the_portable_class() -> None:
    mixed = (GPU_WORKER, VERIFIER, OTHER_VERIFIER)
    assert "not slashed" not in summary_text(quote_online(*mixed))
    assert "not slashed" in summary_text(quote_online(*mixed, test_token=False))
    assert "not slashed" not in summary_text(quote_online(*mixed, test_token=False, slashing=(PORTABLE.id,)))
    assert is_slashable(CPU, (), test_token=False)


def test_the_quote_says_what_a_slow_verifier_costs() -> None:
    usual = quote_online(GPU_WORKER, VERIFIER, OTHER_VERIFIER, steps=100, batch_size=8)
    speed = int(VERIFIER.machine.portable_flops * usual.workload.replaying.compute_seconds(8) / 400)
    verifiers = (listing(number, role="verifier", portable_flops=speed) for number in (98, 99))
    slow = quote_online(GPU_WORKER, *verifiers, steps=100, batch_size=8, audit="all")
    assert slow.seconds > 10 * 400 > usual.seconds
    assert "wait longest for the verifier's audits" in summary_text(slow)
    assert "not slashed" in summary_text(slow)


def test_a_local_run_has_the_class_of_this_process() -> None:
    assert plan().spec.compute_class == cpu_class()
    with pytest.raises(ConfigError, match="not 'Other CPU'"):
        plan(compute_class="Other CPU")


def test_a_run_goes_on_in_the_class_of_today() -> None:
    earlier = interrupt(plan(steps=40))
    earlier = replace(earlier, spec=replace(earlier.spec, compute_class=OTHER_CPU))
    assert plan_continuation(earlier, {}).spec.compute_class == cpu_class()


@pytest.mark.parametrize("speed", [0, 1])
def test_a_listing_without_a_portable_speed_does_not_offer_that_class(speed: int) -> None:
    hostile = Listing.from_bytes(listing(5, 1, classes=(OTHER_CPU, PORTABLE), portable_flops=speed).to_bytes())
    assert hostile.machine.classes == (OTHER_CPU,)
    assert quote_online(VERIFIER, OTHER_WORKER, hostile).plan.workers == (OTHER_WORKER,)
