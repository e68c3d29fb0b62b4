"""The quote of an open run, the comparison of its prices, and the tokenizer that its backers get."""

import json
from base64 import b64encode
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.protocol.costs.fees import storage_cost
from sentinel_market.protocol.costs.rates import planned_hourly_pay
from sentinel_market.protocol.costs.review import PriceComparison, compare_prices
from sentinel_market.protocol.costs.storage import KEEP_RESULT_SECONDS, checkpoint_bytes
from sentinel_market.protocol.listing import Listing
from sentinel_market.protocol.market import coordinator_fee
from sentinel_market.protocol.pool import MAX_ABOUT_LENGTH, POSTING_SECONDS, describe_architecture, find_unfundable
from sentinel_market.submitter import Options, Quote
from sentinel_market.submitter.pools.backing import PoolReview
from sentinel_market.submitter.posting.tokenizer import fetch_sources
from sentinel_market.submitter.quoting.opening import require_ended, require_lasting_checkpoint
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms, total_cost
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.tokenizer import load_tokenizer
from sentinel_market.train.output.folder import prepare_base, write_tokenizer
from sentinel_market.train.output.record import RunSources
from sentinel_market.utils.errors import ConfigError
from testbed.job_requests import CONFIGS, LONGEST_DEADLINE, make_scaling_request
from testbed.localnet import UNIT
from tests.support.hostile_tokenizers import holds_secret, run_code, steal_file
from tests.unit.submitter.support import (
    NETWORK,
    ROWS,
    SUBMITTER,
    listing,
    quote,
    sparse_model,
    summary_text,
    write_rows,
)

OPEN: dict[str, Any] = {"crowdfund": "14d", "title": "Sums"}
PRICED = replace(NETWORK, gas_price=3 * UNIT // 100, storage_price=UNIT // 1000)


@pytest.fixture(scope="module")
def opened() -> Quote:
    return quote(market=PRICED, steps=4000, **OPEN)


def compare(quoted: Quote, listings: tuple[Listing, ...] = PRICED.online, **terms: int) -> dict[str, PriceComparison]:
    pool = Mock(terms=replace(quoted.terms, **terms), target=quoted.budget)
    prices = compare_prices(pool, quoted.spec, listings, gas_price=PRICED.gas_price, storage_price=PRICED.storage_price)
    return {price.name: price for price in prices}


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"crowdfund": "14d"}, "--title"),
        ({"crowdfund": "14d", "title": "x" * 101}, "up to 100 characters"),
        ({"title": "Sums"}, "--crowdfund"),
        (OPEN | {"crowdfund": "two weeks"}, "two weeks"),
        (OPEN | {"crowdfund": "0d"}, "0d"),
        (OPEN | {"allowed_workers": [SUBMITTER]}, "--allow-workers"),
    ],
)
def test_options_that_a_pool_cannot_have_are_refused(options: dict[str, Any], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        Options(**options)


@pytest.mark.slow
def test_a_pool_that_cannot_be_opened_gets_no_quote(tmp_path: Path) -> None:
    long_text = tmp_path / "about.md"
    long_text.write_text("x" * (MAX_ABOUT_LENGTH + 1))
    for options, named in [
        ({"about": long_text}, "4,001 characters"),
        ({"about": "missing.md"}, "missing.md"),
        ({"crowdfund": "400d"}, "400d"),
        ({"model": sparse_model(tmp_path / "private")}, "strangers need the base model"),
    ]:
        with pytest.raises(ConfigError, match=named):
            quote(**OPEN | options)


@pytest.mark.slow
def test_the_proposal_names_the_sources_without_their_folders(tmp_path: Path) -> None:
    files = [write_rows(tmp_path / name, rows) for name, rows in (("a.jsonl", ROWS[:200]), ("b.jsonl", ROWS[200:]))]
    quoted = quote(rows=files, data_weights=[3, 1], **OPEN)
    assert quoted.pool is not None
    assert quoted.pool.proposal.sources == ("a.jsonl (weight 3)", "b.jsonl (weight 1)")
    assert str(tmp_path).encode() not in quoted.pool.proposal.to_bytes() + quoted.spec.to_bytes()
    assert "Backers pay that" in summary_text(quoted)


def test_the_coordinators_share_of_the_smallest_pledge_pays_for_a_download(opened: Quote) -> None:
    assert opened.pool is not None
    terms, spec = opened.terms, opened.spec
    income = terms.storage_fee + coordinator_fee(terms.price * terms.steps, PRICED.fee_bps)
    download = storage_cost((spec.data.size + checkpoint_bytes(spec)) * 10 * 86_400, PRICED.storage_price)
    assert income * opened.pool.min_pledge >= download * opened.budget > 0
    assert opened.pool.min_pledge < opened.budget // 20


def test_nobody_can_back_a_swarm_whose_cheats_cannot_be_slashed(opened: Quote) -> None:
    pool = Mock(state="funding", missing=1, min_pledge=1)
    sampled = replace(opened.spec, verification=replace(opened.spec.verification, audit="sample"))
    review = PoolReview(pool=pool, spec=sampled, proposal=Mock(), prices=(Mock(is_high=False),), can_slash=False)
    assert replace(review, spec=opened.spec).check_pledge(1) == replace(review, can_slash=True).check_pledge(1) == 1
    with pytest.raises(ConfigError, match="does not slash"):
        review.check_pledge(1)


def test_default_prices_are_not_called_high(opened: Quote) -> None:
    prices = compare(opened)
    assert not any(price.is_high for price in prices.values())
    assert {name for name, price in prices.items() if not price.is_refundable} == {"start fee"}


@pytest.mark.slow
@pytest.mark.parametrize("compute_class", ["native", "portable"])
def test_a_tiny_job_that_mostly_waits_is_called_high_only_if_it_is_inflated(compute_class: str) -> None:
    quoted = quote(steps=40, replicas=8, compute_class=compute_class)
    assert not any(price.is_high for price in compare(quoted).values())
    assert compare(quoted, price=6 * quoted.terms.price)["workers"].is_high


def test_needlessly_short_rounds_at_most_double_the_networks_price(opened: Quote) -> None:
    def usual_price(local_steps: int) -> int:
        spec = replace(opened.spec, training=replace(opened.spec.training, local_steps=local_steps))
        return compare(replace(opened, run=replace(opened.run, spec=spec)))["workers"].usual

    assert usual_price(4000) < usual_price(1) <= 2 * usual_price(4000)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "tokens", "compute_class"),
    [
        ("1.1B", 1e11, None),
        ("0.1B", 2e7, "native"),
        pytest.param("4B", 8e10, "native", marks=pytest.mark.soak),
        pytest.param("4B", 8e10, "portable", marks=pytest.mark.soak),
    ],
)
def test_the_default_quote_of_a_large_swarm_is_not_called_high(
    name: str, tokens: float, compute_class: str | None
) -> None:
    request = make_scaling_request(32, name=name, tokens=tokens, compute_class=compute_class, **LONGEST_DEADLINE)
    plan, market = plan_job(request), request.market
    terms = plan_terms(plan, request.options, market)
    pool = Mock(terms=terms, target=total_cost(terms, terms.price, market.fee_bps))
    rates = {"gas_price": market.gas_price, "storage_price": market.storage_price}
    prices = compare_prices(pool, plan.spec, market.online, **rates)
    assert [price.is_high for price in prices] == [False] * 4
    pool.terms = replace(terms, price=4 * terms.price)
    assert compare_prices(pool, plan.spec, market.online, **rates)[0].is_high


@pytest.mark.slow
@pytest.mark.parametrize("method", ["full", "lora"])
def test_the_architecture_is_described_without_adapters_or_hostile_names(method: Any) -> None:
    model = with_architecture(ModelSection(name="model", method=method, seq_len=64), CONFIGS["0.1B"])
    assert describe_architecture(model) == "llama, 12 layers of width 768, 124.6M parameters"
    hostile = replace(model, architecture=json.dumps({"model_type": "\x1b[2J", "tie_word_embeddings": True}))
    assert describe_architecture(hostile) == "unknown architecture, 12 layers of width 768, 100.1M parameters"


def test_the_run_plans_a_pace_at_which_a_worker_earns_about_what_it_asks(opened: Quote) -> None:
    assert opened.pool is not None
    estimate = opened.pool.proposal.worker
    assert estimate is not None
    assert estimate.gpu_bytes == 0 < estimate.host_bytes
    assert UNIT * 9 // 100 <= planned_hourly_pay(opened.spec, opened.terms.price) < UNIT // 5


@pytest.mark.parametrize(
    ("term", "name"),
    [
        ("price", "workers"),
        ("verifier_price", "verifier"),
        ("start_fee", "start fee"),
        ("storage_fee", "storage fee"),
    ],
)
def test_each_inflated_price_is_called_high(opened: Quote, term: str, name: str) -> None:
    prices = compare(opened, **{term: 10 * opened.budget})
    assert [key for key, price in prices.items() if price.is_high] == [name]


def test_an_organizer_cannot_raise_the_networks_price(opened: Quote) -> None:
    own_workers = tuple(listing(number, cents=10_000) for number in range(100, 200))
    rounds = replace(opened.spec.rounds, step_seconds=86_400, audit_seconds=600, record_seconds=600)
    data = replace(opened.spec.data, mean_length=131_072)
    padded = replace(opened, run=replace(opened.run, spec=replace(opened.spec, rounds=rounds, data=data)))
    usual = compare(opened)["workers"].usual
    assert compare(padded, PRICED.online + own_workers)["workers"].usual < 2 * usual
    assert compare(opened, own_workers) == {}


def test_no_pool_pays_for_scores_or_for_a_model_that_its_backers_cannot_use(opened: Quote) -> None:
    spec = opened.spec
    assert find_unfundable(spec) is None
    assert find_unfundable(replace(spec, tokenizer=None))
    assert find_unfundable(replace(spec, model=replace(spec.model, digest="a" * 64)))


def test_a_pool_closes_a_day_before_its_start_checkpoint_expires() -> None:
    ended, last = Mock(is_over=True, ends_at=1000, number=3), 1000 + KEEP_RESULT_SECONDS - POSTING_SECONDS
    require_lasting_checkpoint(ended, last)
    with pytest.raises(ConfigError, match="shorten --crowdfund"):
        require_lasting_checkpoint(ended, last + 1)
    with pytest.raises(ConfigError, match="job 3 has not ended"):
        require_ended(Mock(is_over=False, number=3))


def serve(opened: Quote, blob: bytes) -> Mock:
    """Return the history of a job whose coordinator sends this blob."""
    history = Mock()
    history.spec, history.job.number = opened.spec, 1
    history.coordinator.get_blob.return_value = blob
    return history


def test_a_backer_gets_the_tokenizer_and_the_chat_format(opened: Quote, tmp_path: Path) -> None:
    assert opened.pool is not None
    history = serve(opened, opened.pool.tokenizer)
    source = fetch_sources(history, tmp_path)
    assert (source.chat, source.saved_template) == (True, opened.run.source.saved_template)
    assert load_tokenizer(Path(source.model)).get_vocab() == load_tokenizer(Path(opened.run.source.model)).get_vocab()


@pytest.mark.parametrize("attack", [steal_file, run_code])
def test_an_organizer_reads_no_file_of_a_backer_and_runs_no_code(opened, tmp_path, monkeypatch, attack):
    monkeypatch.setattr("builtins.input", lambda _: "y")
    files = {name: b64encode(json.dumps(content).encode()).decode() for name, content in attack(tmp_path).items()}
    history = serve(opened, json.dumps({"chat": False, "saved_template": "", "files": files}).encode())
    out = tmp_path / "out"
    out.mkdir()
    with suppress(ConfigError):
        _, folder = prepare_base(opened.spec, fetch_sources(history, tmp_path), merge=False)
        write_tokenizer(out, folder, chat=False)
    assert not holds_secret(out)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("name", ["vocab", "tokenizer_class", "auto_map"])
def test_an_organizer_cannot_pass_a_setting_as_a_special_token(opened, tmp_path, name):
    shared = json.loads(opened.pool.tokenizer)
    shared["special_tokens"][name] = "AutoProcessor"
    folder = Path(fetch_sources(serve(opened, json.dumps(shared).encode()), tmp_path).model)
    assert list(folder.iterdir()) == [folder / "config.json"]


def test_a_shared_tokenizer_has_one_class_whatever_the_job_says(opened, tmp_path):
    history = serve(opened, opened.pool.tokenizer)
    architecture = json.dumps({"model_type": "qwen2", "tokenizer_class": "GPT2Tokenizer"})
    history.spec = replace(opened.spec, model=replace(opened.spec.model, architecture=architecture))
    tokenizer = load_tokenizer(Path(fetch_sources(history, tmp_path).model))
    original = load_tokenizer(Path(opened.run.source.model))
    assert type(tokenizer) is type(byte_tokenizer())
    assert tokenizer.special_tokens_map == original.special_tokens_map
    assert tokenizer.chat_template == original.chat_template


@pytest.mark.parametrize("revision", ["", "c" * 40])
def test_a_job_cannot_take_the_tokenizer_of_a_folder_that_it_names(opened, revision):
    model = replace(opened.spec.model, name=opened.run.source.model, revision=revision)
    with pytest.raises(ConfigError, match="--base"):
        prepare_base(replace(opened.spec, model=model), RunSources(), merge=False)


@pytest.mark.parametrize("blob", [b"", b'{"tokenizer_json": "{}"}'], ids=["withheld", "garbled"])
def test_a_backer_can_bring_its_own_tokenizer(opened: Quote, tmp_path: Path, blob: bytes) -> None:
    history = serve(opened, blob)
    byte_tokenizer().save_pretrained(fetch_sources(history, tmp_path).model)
    _, folder = prepare_base(opened.spec, fetch_sources(history, tmp_path), merge=False)
    assert len(load_tokenizer(folder)) == len(byte_tokenizer())


def test_the_quote_blames_a_long_round_time_and_not_the_verifier() -> None:
    summary = summary_text(quote(replicas=2, local_steps=4, steps=40, round_seconds=600, **OPEN))
    assert "wait longest for the fixed end of a pool's round" in summary
