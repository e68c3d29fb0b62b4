"""Open runs on a real chain and coordinator: the organizer's and the backers' commands, and a backer's rights."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from sentinel_market.network.chain.plan import TransactionPlan
from sentinel_market.network.funds import require_funds
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.network.transport.client import RequestRefusedError
from sentinel_market.protocol.costs.storage import KEEP_RESULT_SECONDS
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.pool import (
    CONTINUING_SECONDS,
    MAX_CONTINUING_SECONDS,
    POSTING_SECONDS,
    STALL_SECONDS,
    Pool,
    Proposal,
)
from sentinel_market.submitter import Client, JobRefusedError, Options, Quote
from sentinel_market.submitter.quoting.pricing import terms_to_post
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.amounts import brief_amount, format_amount, show_amount
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError, CoordinatorUnavailableError, FatalError, TransactionRejectedError
from sentinel_market.utils.settings import load_settings
from testbed.jobs_on_chain import accept_job, close_round, make_report, slash
from testbed.localnet import UNIT, Party
from tests.integration.submitter.test_client import FUNDS, Submitter, sam, sentinel  # noqa: F401
from tests.support.open_runs import mining_only_on_transactions

pytestmark = pytest.mark.chain
DAY = 86_400
OPEN: dict[str, Any] = {"crowdfund": "2d", "title": "Sums", "audit": "sample", "allowed_workers": ["any"]}


@pytest.fixture
def organizer(sam: Submitter) -> Submitter:  # noqa: F811
    """The submitter, on a network with the judge that a pool's job needs. The judge is too dear to be chosen."""
    sam.publish(sam.market.verifier(), "verifier", cents=50)
    return sam


@contextmanager
def as_backer(organizer: Submitter, name: str = "bea") -> Iterator[str]:
    """Within the block, commands run in the home of a funded backer. Yield its account."""
    network_file = load_settings().network_file
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv("SENTINEL_HOME", str(Path(name).absolute()))
        keystore = Keystore(load_settings().keys_dir)
        if not keystore.has(name):
            account, net = keystore.create(name, "secret", light=True).account, organizer.market.net
            net.chain.fund(net.network, gas=[account], amounts={account: FUNDS})
            shutil.copy(network_file, load_settings().network_file)
        yield keystore.get(name).account


def forget_network(organizer: Submitter) -> str:
    """Make the current home forget the organizer's network, as if it were new. Return that network's join line."""
    load_settings().network_file.unlink()
    return organizer.market.net.network.join_line(organizer.market.coordinator.url)


def read_pool(organizer: Submitter, number: int = 1) -> Pool:
    return organizer.market.chain.pools.get_pool(number)


def fill(organizer: Submitter, quote: Quote) -> Party:
    """Open a quote's pool, and return the backer that has filled it."""
    backer, pool = organizer.market.party(), organizer.client.open_pool(quote).read()
    backer.cold_chain.pools.pledge(pool, pool.target)
    return backer


def words(text: str) -> str:
    return " ".join(text.split())


def test_a_pledge_is_reviewed_capped_and_can_be_taken_back_until_the_pool_is_full(organizer: Submitter) -> None:
    Path("about.md").write_text("For everybody.\nWARNING: \x1b[2Jforged")
    quote = organizer.quote(Options(**OPEN, about="about.md"))
    assert organizer.client.open_pool(quote).number == organizer.client.open_pool(quote).number == 1
    pool, token = read_pool(organizer), organizer.market.chain.token
    assert (pool.target, organizer.wallet()) == (quote.budget, FUNDS)
    with as_backer(organizer) as account:
        review = sentinel("job", "pledge", "1")
        assert "> WARNING: \\x1b[2Jforged\n> Data: rows.jsonl" in review
        assert "\nWARNING" not in review
        assert "trust the organizer for the data" in words(review)
        assert "trust the job's verifier with the budget" in words(review)
        assert f"Whoever stakes {show_amount(pool.terms.stake)}," in words(review)
        half = format_amount(pool.target // 2)
        assert "nothing was pledged" in sentinel("job", "pledge", "1", half, code=2)
        pledged = words(sentinel("job", "pledge", "1", half, "--yes"))
        assert f"It lacks {brief_amount(pool.target - pool.target // 2, is_needed=True)}" in pledged
        assert token.balance_of(account) == FUNDS - pool.target // 2
        line = forget_network(organizer)
        sentinel("job", "refund", "1", "--network", line)
        assert token.balance_of(account) == FUNDS
        result = json.loads(sentinel("job", "pledge", "1", "1000", "--yes", "--json"))
        assert (result["amount"], result["state"]) == (str(pool.target), "full")
        assert "may be posted until" in words(sentinel("job", "refund", "1", code=3))
        assert "full" in sentinel("job", "list", "--pools")

        organizer.market.net.advance_time(2 * DAY + POSTING_SECONDS)
        with Client() as client:
            assert client.pool(1).refund() == pool.target
    assert organizer.client.open_pool(quote).number == 2  # The first one has expired.


def test_an_interrupted_pledge_is_paid_once_and_can_be_made_again_after_its_refund(organizer: Submitter) -> None:
    organizer.client.open_pool(organizer.quote(Options(**OPEN)))
    half = read_pool(organizer).target // 2
    command = ("job", "pledge", "1", format_amount(half), "--yes")
    with as_backer(organizer):
        with patch.object(TransactionPlan, "acknowledge"):  # As if each command were killed before it has printed.
            sentinel(*command)
            sentinel(*command)
        assert read_pool(organizer).pledged == half
        sentinel("job", "refund", "1")
        sentinel(*command)
    assert read_pool(organizer).pledged == half


def test_a_refusal_of_the_faucet_names_what_is_missing(organizer: Submitter) -> None:
    chain, identity = organizer.client.chain, organizer.client.identity
    with (
        patch.object(chain, "network", replace(chain.network, faucet=True)),
        patch("sentinel_market.network.funds.use_faucet", side_effect=CoordinatorUnavailableError("come tomorrow")),
        pytest.raises(CoordinatorUnavailableError, match=f"come tomorrow; or send 1 TEST to {identity.account}"),
    ):
        require_funds(chain, identity, money=FUNDS + UNIT, needs_hot_key=False)


def test_a_pledge_that_cannot_succeed_sends_no_transaction(organizer: Submitter) -> None:
    client, chain = organizer.client, organizer.market.chain
    fill(organizer, organizer.quote(Options(**OPEN)))
    client.open_pool(organizer.quote(Options(**OPEN | {"crowdfund": "1h"}, name="closed")))
    quote = organizer.quote(Options(**OPEN, name="open"))
    client.open_pool(quote)
    # A forger shows a harmless job file, but its terms name another.
    terms = terms_to_post(quote.terms, job_file="11" * 32, now=0)
    organizer.worker.cold_chain.pools.open(
        terms, quote.spec, Proposal(title="Forged"), closes_at=chain.head_time() + DAY, min_pledge=quote.budget
    )
    organizer.market.net.advance_time(3600)
    client.open_pool(organizer.quote(Options(**OPEN, name="dear", steps=10, price="1")))
    with as_backer(organizer) as account:
        for number, amount, reason in [
            ("1", "1", "is full"),
            ("2", "1", "has closed"),
            ("3", "0", "too little"),
            ("3", format_amount(read_pool(organizer, 3).min_pledge - 1), "too little"),
            ("3", "many", "not an amount"),
            ("4", "1", "another job file"),
            ("5", "7", f"send 2 TEST to {account}"),
            ("6", "1", "no pool 6"),
        ]:
            assert reason in words(sentinel("job", "pledge", number, amount, "--allow-high-prices", "--yes", code=2))
            with Client() as backer, pytest.raises(ConfigError, match=reason):
                backer.pool(int(number)).pledge(amount, allow_high_prices=True)
        assert chain.reader.w3.eth.get_transaction_count(account) == 0  # type: ignore[arg-type]


def test_a_pool_takes_no_pledge_until_its_opening_is_confirmed(
    organizer: Submitter, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = organizer.market.net.chain
    quote, second = (organizer.quote(Options(**OPEN, name=name)) for name in ("first", "second"))
    with as_backer(organizer) as account, mining_only_on_transactions(node):
        organizer.client.open_pool(quote)
        monkeypatch.setenv("SENTINEL_CONFIRMATIONS", "2")
        assert "Sums" in sentinel("job", "pledge", "1")
        assert "2 more blocks" in words(sentinel("job", "pledge", "1", "1", "--yes", code=2))
        node.rpc("evm_mine")
        with Client() as client:
            with pytest.raises(ConfigError, match=r"1 more block\b"):
                client.pool(1).pledge("1")
            assert organizer.market.chain.reader.w3.eth.get_transaction_count(account) == 0  # type: ignore[arg-type]
            node.rpc("evm_mine")
            assert client.pool(1).review().check_pledge(UNIT) > 0

        # Without confirmations, the newest block is final, so a pledge needs no further block.
        monkeypatch.setenv("SENTINEL_CONFIRMATIONS", "0")
        organizer.client.open_pool(second)
        sentinel("job", "pledge", "2", "1", "--yes")
    assert (read_pool(organizer, 1).num_backers, read_pool(organizer, 2).num_backers) == (0, 1)


def test_high_prices_and_fees_are_named_and_get_a_pledge_only_by_name(organizer: Submitter) -> None:
    quote = organizer.quote(Options(**OPEN))
    greedy = replace(quote.terms, price=UNIT // 10, start_fee=UNIT, storage_fee=UNIT)
    assert quote.pool is not None
    organizer.client.open_pool(replace(quote, terms=greedy, pool=replace(quote.pool, min_pledge=UNIT)))
    with as_backer(organizer):
        review = words(sentinel("job", "pledge", "1"))
        assert "--allow-high-prices" in sentinel("job", "pledge", "1", "1", "--yes", code=2)
        with Client() as client:
            with pytest.raises(ConfigError, match="allow_high_prices"):
                client.pool(1).pledge("1")
            assert read_pool(organizer).pledged == 0
            with patch("sentinel_market.submitter.pools.backing.compare_prices", return_value=[]):
                assert "cannot be compared" in words(sentinel("job", "pledge", "1", "1", "--yes", code=2))
        sentinel("job", "pledge", "1", "1", "--allow-high-prices", "--yes")
        assert read_pool(organizer).pledged == UNIT
    assert [name for name in ("workers", "verifier", "start fee", "storage fee") if f"for the {name} is" in review] == [
        "workers",
        "start fee",
        "storage fee",
    ]
    assert "fee of 1.00 TEST is never refunded" in review


def test_a_rejected_job_is_posted_again_and_its_backers_only_read(organizer: Submitter) -> None:
    market, quote = organizer.market, organizer.quote(Options(**OPEN))
    backer, network_file = fill(organizer, quote), load_settings().network_file
    assert organizer.post(quote).number == organizer.post(quote).number == 1
    market.net.advance_time(market.chain.deployment.acceptance_period)
    with pytest.raises(JobRefusedError, match="back to pool 1"):
        list(organizer.client.job(1).follow(interval=0.1))
    assert organizer.post(quote).number == 2
    job = organizer.client.job(2).history().job
    accept_job(job.id, organizer.verifier)
    worker = organizer.worker
    worker.chain.market.claim_slot(job.id, 0, worker.account)
    unpaid = b"an update that no record has paid"
    assert quote.spec.tokenizer is not None
    with market.connect(worker) as client:
        client.put_blob(job.id, unpaid)
    with market.connect(backer) as client:
        assert client.get_blob(job.id, quote.spec.data.digest, max_bytes=1 << 20) == quote.run.data
        assert client.get_blob(job.id, quote.spec.tokenizer.digest, max_bytes=1 << 20)
        client.read_feed(job.id, after=0)
        client.get_statuses(job.id)
        for attempt in (
            lambda: client.get_blob(job.id, digest_blob(unpaid), max_bytes=100),
            lambda: client.put_blob(job.id, b"junk"),
            lambda: client.put_job_file(job.id, quote.spec.to_bytes()),
        ):
            with pytest.raises(RequestRefusedError) as refusal:
                attempt()
            assert refusal.value.status == 403
    with market.connect(market.party()) as client, pytest.raises(RequestRefusedError):
        client.get_blob(job.id, quote.spec.data.digest, max_bytes=1 << 20)
    with as_backer(organizer), Client() as stranger, pytest.raises(ConfigError, match="who posted job 2"):
        stranger.job(2).close()
    with as_backer(organizer):
        for command in (("pull", "2", "model"), ("watch", "2", "--once"), ("continue", "2", "--budget=1")):
            assert "or its backers, can read it" in words(sentinel("job", *command, code=2))
    with patch.dict(os.environ, SENTINEL_HOME=str(Path("empty").absolute()), SENTINEL_NETWORK=str(network_file)):
        for command in (("watch", "2"), ("close", "2"), ("refund", "1")):
            message = words(sentinel("job", *command, code=2))
            assert "set SENTINEL_HOME" in message
            assert "key import" in message


def test_the_budget_of_a_job_whose_data_is_refused_goes_back_to_its_pool(organizer: Submitter) -> None:
    quote = organizer.quote(Options(**OPEN))
    fill(organizer, quote)
    organizer.coordinator.stop()
    organizer.coordinator.settings = replace(organizer.coordinator.settings, max_blob_bytes=1000)
    organizer.coordinator.start()
    with pytest.raises(ConfigError, match="back to pool 1"):
        organizer.post(quote)
    assert read_pool(organizer).state == "full"


def test_anybody_closes_the_stalled_job_of_a_vanished_organizer(organizer: Submitter) -> None:
    market, quote = organizer.market, organizer.quote(Options(**OPEN, deadline_hours=24 * 20))
    organizer.client.open_pool(quote)
    with as_backer(organizer) as account, Client() as client:
        assert "closes in" in client.pool(1).close_if_stalled()  # There is no job to check yet.
        sentinel("job", "pledge", "1", "5", "--yes")
    job = organizer.post(quote).history().job
    accept_job(job.id, organizer.verifier)
    organizer.worker.chain.market.claim_slot(job.id, 0, organizer.worker.account)
    with as_backer(organizer):
        assert "0 steps are noted" in words(sentinel("job", "close", "1"))
        assert "try again after" in words(sentinel("job", "close", "1", code=3))
        close_round(job.id, organizer.verifier, LeaseId(0, 1), 1)
        market.net.advance_time(STALL_SECONDS)
        with Client() as client:
            assert "1 steps are noted" in client.pool(1).close_if_stalled()
        market.net.advance_time(STALL_SECONDS)
        assert "sentinel job refund 1" in words(sentinel("job", "close", "1"))
        with Client() as client, pytest.raises(TransactionRejectedError, match="only after the run"):
            client.pool(1).refund()
        market.net.advance_time(market.chain.deployment.grace_period + CONTINUING_SECONDS)
        sentinel("job", "refund", "1")
    spent = market.job(job.id).spent(market.chain.deployment.coordinator_fee_bps)
    assert market.chain.token.balance_of(account) == FUNDS - spent
    with pytest.raises(ConfigError, match="has paid for an identical job"):
        organizer.post(quote)


def test_a_backer_gets_another_refund_when_held_pay_is_returned(organizer: Submitter) -> None:
    judge = organizer.add_verifier()
    quote = organizer.quote(Options(**OPEN, steps=4, replicas=2, local_steps=1, verifier=organizer.verifier.account))
    organizer.client.open_pool(quote)
    with as_backer(organizer) as backer:
        sentinel("job", "pledge", "1", "5", "--yes")
    job_id = organizer.post(quote).history().job.id
    chain, verifier = organizer.market.chain, organizer.verifier
    accept_job(job_id, verifier)
    lease = organizer.worker.chain.market.claim_slot(job_id, 0, organizer.worker.account)
    close_round(job_id, verifier, lease, 1, last=True)
    organizer.market.net.advance_time(MAX_CONTINUING_SECONDS)

    with as_backer(organizer):
        assert "job refund 1` again" in words(sentinel("job", "refund", "1"))
        slash(make_report(job_id, verifier, lease), verifier, [judge])
        assert "again" not in sentinel("job", "refund", "1")

    spent = chain.market.get_job(job_id).spent(chain.deployment.coordinator_fee_bps)
    assert chain.token.balance_of(backer) == FUNDS - spent


def test_an_organizer_who_continues_at_its_own_cost_closes_the_pools_job(organizer: Submitter) -> None:
    quote = organizer.quote(Options(**OPEN))
    fill(organizer, quote)
    job = organizer.post(quote).history().job
    accept_job(job.id, organizer.verifier)
    second = organizer.client.quote_continuation(organizer.client.job(1).fetch_checkpoint())
    assert "job 1 is closed" in words(str(second))
    assert organizer.post(second).number == 2
    assert read_pool(organizer).state == "interrupted"


def test_the_organizers_command_ends_when_the_pool_expires(organizer: Submitter) -> None:
    reports = organizer.client.open_pool(organizer.quote(Options(**OPEN))).follow(interval=0)
    assert next(reports).state == "funding"
    organizer.market.net.advance_time(2 * DAY)
    with pytest.raises(FatalError, match="closed without a job"):
        list(reports)


def test_the_review_of_a_pool_does_not_import_torch(organizer: Submitter) -> None:
    organizer.client.open_pool(organizer.quote(Options(**OPEN)))
    script = (
        "import sys; from sentinel_market.cli.main import cli\n"
        "try: cli(['job', 'pledge', '1'])\n"
        "except SystemExit as end: sys.exit(end.code or 'torch' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", script], check=True, capture_output=True)


@pytest.mark.live
@pytest.mark.timeout(600)
def test_a_backer_gets_the_model_without_the_organizer_and_funds_the_next_stage(organizer: Submitter) -> None:
    market, config = organizer.market, shutil.copytree(tiny_model(), "config")
    quote = organizer.client.quote(config, "rows.jsonl", Options(**OPEN, steps=4))
    market.start_verifier(organizer.verifier)
    market.start_worker()
    organizer.client.open_pool(quote)
    with as_backer(organizer) as account:
        sentinel("job", "pledge", "1", format_amount(quote.budget // 4), "--yes")
    other = fill(organizer, quote)
    job = organizer.client.post(quote).history().job
    organizer.client.close()
    shutil.rmtree(config)
    market.wait_for_settlement(job.id)

    with as_backer(organizer):
        assert "sentinel job refund 1" in words(sentinel("job", "watch", "1"))
        sentinel("job", "pull", "1", "model")
        sentinel("model", "verify", "model", "--chain")
        card = Path("model/README.md").read_text()
        assert f"| funded by {account} | 25.00 % |" in card
        assert f"| funded by {other.account} | 75.00 % |" in card
        sentinel("generate", "model", "What is 1 + 1?", "--max-tokens", "2")
        refunds = int(json.loads(sentinel("job", "refund", "1", "--json"))["amount"]) + other.cold_chain.pools.refund(1)
        assert refunds + market.job(job.id).spent(market.chain.deployment.coordinator_fee_bps) == quote.budget

        with Client() as client:
            earlier = client.job(1).fetch_checkpoint()
            long_pool = OPEN | {"crowdfund": f"{KEEP_RESULT_SECONDS // DAY}d"}
            with pytest.raises(ConfigError, match="would be deleted"):
                client.quote_continuation(earlier, dry_run=True, steps=2, **long_pool)
            too_long = client.quote_continuation(earlier, steps=2, **long_pool)
            with pytest.raises(ConfigError, match="would be deleted"):
                client.open_pool(too_long)
            second = client.quote_continuation(earlier, steps=2, **OPEN)
            assert client.open_pool(second).pledge("5") == second.budget
            assert client.open_pool(too_long).number == 2  # A repeated command finds its pool, however late it is.
            list(client.post(second).follow(interval=0.5))
            assert client.job(2).result("second").end.steps == 6
