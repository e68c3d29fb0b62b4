"""Pools whose job ends early: the commands of the organizer, the owner and the backers, and whole continued runs."""

import json
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from sentinel_market.engine.config.metrics import find_best
from sentinel_market.network.chain.reverts import format_chain_time
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.pool import CONTINUING_SECONDS, MAX_CONTINUING_SECONDS, STALL_SECONDS
from sentinel_market.protocol.signing import recover
from sentinel_market.submitter import Client, JobHandle, Options
from sentinel_market.submitter.results.receipt import read_receipt
from sentinel_market.submitter.results.verify import verify_result
from sentinel_market.utils.amounts import format_amount
from sentinel_market.utils.errors import ConfigError
from testbed.jobs_on_chain import accept_job
from testbed.market import Program
from tests.integration.submitter.test_client import FUNDS, Submitter, sam, sentinel  # noqa: F401
from tests.integration.submitter.test_pools import (  # noqa: F401
    OPEN,
    as_backer,
    fill,
    forget_network,
    organizer,
    read_pool,
    words,
)
from tests.unit.submitter.support import write_rows

# ruff: noqa: F811, T201
pytestmark = pytest.mark.chain
BACKERS = ("bea", "ben")
RECIPE: dict[str, Any] = OPEN | {"batch_size": 8, "eval_sequences": 8, "price": "0.01", "deadline_hours": 240}
ROUNDS: dict[str, Any] = {"replicas": 2, "local_steps": 4, "optimizer": "adamw", "timeout_seconds": 600}


@contextmanager
def as_owner(organizer: Submitter) -> Iterator[None]:
    """Within the block, commands run in the home of a new owner of the network."""
    with as_backer(organizer, "olga") as account:
        organizer.market.net.owner.cold_chain.registry.transfer_ownership(account)
        sentinel("network", "accept-ownership")
        yield


def refusal(*arguments: str, code: int = 2) -> str:
    """Return the one sentence with which `job continue 1` refuses."""
    sentence = words(sentinel("job", "continue", "1", "--yes", *arguments, code=code)).rpartition("rror: ")[2]
    assert ". " not in sentence
    return sentence


def accept_first_job(organizer: Submitter, **options: Any) -> None:
    quote = organizer.quote(Options(**RECIPE | options, steps=40, learning_rate=0.01))
    fill(organizer, quote)
    accept_job(organizer.post(quote).history().job.id, organizer.verifier)


def test_only_the_organizer_continues_and_only_the_same_run_and_only_in_time(organizer: Submitter) -> None:
    accept_first_job(organizer)
    assert "job close 1" in refusal()
    closing = words(sentinel("job", "close", "1"))
    assert f"job continue 1` until {format_chain_time(read_pool(organizer).continuing_ends_at)}" in closing
    for flag, value in (("--steps", "3"), ("--price", "1"), ("--data", "rows.jsonl")):
        assert f"{flag} cannot change" in refusal(flag, value)
    assert "0.001 to 0.01" in refusal("--learning-rate", "0.02")
    with as_backer(organizer):
        assert organizer.client.identity.account in refusal()

    organizer.market.net.advance_time(CONTINUING_SECONDS)
    assert "has ended" in refusal()
    assert (organizer.market.chain.market.job_count(), organizer.wallet()) == (1, FUNDS)


def test_a_successor_lowers_its_stake_to_its_pay_without_the_owner(organizer: Submitter) -> None:
    accept_first_job(organizer, price="0.1", stake="4")
    organizer.client.job(1).close()
    pool = organizer.client.pool(1)
    with pytest.raises(ConfigError, match="network approve"):
        pool.plan_successor(stake="2")
    plan = pool.plan_successor()
    assert pool.post_successor(plan, wait=False).number == pool.post_successor(plan, wait=False).number == 2
    first, successor = pool.read().jobs
    assert successor.terms.stake == successor.terms.steps * successor.terms.price < first.terms.stake


def test_an_approved_successor_is_posted_once_wherever_its_command_is_killed(organizer: Submitter) -> None:
    accept_first_job(organizer)
    organizer.client.job(1).close()
    other = organizer.add_verifier()
    assert f"network approve 1 --verifier {other.account}" in refusal("--verifier", other.account)
    assert "owner" in refusal("--verifier", other.account, "--approval", "11" * 65, code=3)
    with pytest.raises(ConfigError, match="owner"):
        organizer.client.pool(1).approve(verifier=other.account)
    with as_owner(organizer), Client() as owner:
        shown = sentinel("network", "approve", "1", "--verifier", other.account, "--yes")
        signature = owner.pool(1).approve(verifier=other.account)
    assert signature in shown
    assert organizer.verifier.account in shown
    digest = sentinel("network", "approve", "1", "--verifier", other.account, "--dry-run").split("0x")[-1]
    assert recover(bytes.fromhex(digest), bytes.fromhex(signature[2:])) == organizer.market.chain.registry.owner()
    command = [*shlex.split(shown.splitlines()[-1])[1:], "--learning-rate", "0.005", "--yes"]

    with patch("sentinel_market.submitter.pools.successor.upload_job", side_effect=KeyboardInterrupt):
        sentinel(*command, code=130)
    with patch.object(JobHandle, "follow", side_effect=KeyboardInterrupt):
        assert "already" in sentinel(*command, code=130)
    successor = read_pool(organizer).jobs[1]
    spec = organizer.client.coordinator.get_job_file(successor)
    assert spec is not None
    assert (spec.training.learning_rate, successor.terms.verifier) == (0.005, other.account)

    accept_job(successor.id, other)
    line = forget_network(organizer)
    assert "sentinel job close 2" in words(sentinel("job", "close", "1", "--network", line))
    organizer.client.job(2).close()
    assert "job 2 ended" in words(sentinel(*command, code=4))
    assert (organizer.market.chain.market.job_count(), organizer.wallet()) == (2, FUNDS)
    assert "1, 2" in sentinel("job", "list", "--pools")


def start_run(organizer: Submitter, **options: Any) -> tuple[Job, Program]:
    """Fund and post a run with the real programs. Return its job and its verifier."""
    market = organizer.market
    # A model that has learnt all of its data would fail the loss check by chance.
    paragraphs = (Path(__file__).parents[3] / "LICENSE").read_text().split("\n\n")
    write_rows(Path("rows.jsonl"), [{"text": words(paragraph)} for paragraph in paragraphs])
    quote = organizer.quote(Options(**RECIPE | ROUNDS | options, seq_len=32, verifier=organizer.verifier.account))
    verifier = market.start_verifier(organizer.verifier)
    market.start_worker(organizer.worker)
    organizer.client.open_pool(quote)
    for name, amount in zip(BACKERS, (quote.budget // 3, quote.budget), strict=True):
        with as_backer(organizer, name):
            sentinel("job", "pledge", "1", format_amount(amount), "--allow-high-prices", "--yes")
    return organizer.client.post(quote).history().job, verifier


def check_model(organizer: Submitter) -> None:
    """A backer who knows only the first job gets the whole run, which the same worker has finished."""
    with as_backer(organizer):
        assert "Job 2 is done" in sentinel("job", "watch", "1")
        sentinel("job", "pull", "1", "model")
        verified = words(sentinel("model", "verify", "model", "--chain"))
    receipt = read_receipt(Path("model"))
    assert receipt is not None
    (first,) = receipt.predecessors
    steps = first.steps + receipt.steps
    assert first.steps > 0
    assert f"{first.steps} steps of job 1" in verified
    assert "job 1 is no success" in verified
    assert "job 2 is a success" in verified
    assert "confirms the pay of job 1" in verified
    assert receipt.steps_by_account() == {organizer.worker.account: steps}
    assert f"| steps | {steps} of {steps} |" in Path("model/README.md").read_text()
    assert Path("model/loss.csv").read_text().splitlines()[1].startswith("0,")
    print(f"\nkept {first.steps} steps, and then {receipt.steps}\n{verified}")

    books = first.statement.books
    richer = replace(books, budget=books.budget + 1, unspent=books.unspent + 1)
    for forgery, problem in [
        ({"job_number": 7}, "other predecessors"),
        ({"statement": replace(first.statement, books=richer)}, "other pay"),
        ({"spec": replace(first.spec, start=replace(first.spec.start, steps=1))}, "does not go on"),
    ]:
        forged = receipt.model_copy(update={"predecessors": (first.model_copy(update=forgery),)})
        with patch("sentinel_market.submitter.results.verify.read_receipt", return_value=forged):
            assert problem in " ".join(verify_result(Path("model"), organizer.market.chain).problems)


def check_money(organizer: Submitter, *other_verifiers: str) -> None:
    """Refund the backers, and find every base unit of the pledges in a wallet or in the vault."""
    chain = organizer.market.chain
    pool = read_pool(organizer)
    refunds = 0
    for name in BACKERS:
        with as_backer(organizer, name) as account:
            before = chain.token.balance_of(account)
            sentinel("job", "refund", "1")
            refunds += chain.token.balance_of(account) - before
    block = chain.block_number()

    def funds(account: str) -> int:
        return chain.vault.get_account(account, block=block).balance + chain.token.balance_of(account, block=block)

    earners = (organizer.worker.account, organizer.verifier.account, *other_verifiers)
    pay = sum(funds(account) - chain.token.balance_of(account, block=pool.opened_block) for account in earners)
    fees = funds(chain.deployment.coordinator)
    # Held pay keeps its fees in escrow too. Until it is decided, the pool keeps what the shares have rounded down.
    held = chain.reader.call(chain.vault.functions.escrow(), block=block) + funds(pool.account)
    steps = [f"{job.recorded_steps}/{job.terms.steps}" for job in pool.jobs]
    print(f"\n{steps=} {pay=} {held=} {fees=} {refunds=} pledges={pool.target}")
    assert pay + held + fees + refunds == pool.target
    assert organizer.wallet() == FUNDS
    books = organizer.client.pool(1).books()
    assert (books.released + books.verifier, books.refunded, books.budget) == (pay, refunds, pool.target)
    assert bool(held) == bool(books.held + books.frozen)


@pytest.mark.live
@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_run_that_its_rate_has_damaged_finishes_from_a_healthy_checkpoint(organizer: Submitter) -> None:
    # The warm-up gives some healthy rounds, before the rate is ruinous.
    job, _ = start_run(organizer, steps=56, learning_rate=0.8, warmup_steps=56, eval_steps=4)
    organizer.market.wait_for_settlement(job.id)
    history = organizer.client.job(1).history()
    assert history.verdict.state == "damaged", history.validation

    print(sentinel("job", "continue", "1", "--learning-rate", "0.08", "--yes"))

    best = find_best(organizer.client.job(1).history().validation)
    assert best is not None
    assert organizer.client.job(2).history().validation[0].loss == best.loss
    check_model(organizer)
    check_money(organizer)


@pytest.mark.live
@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_run_that_loses_its_verifier_finishes_with_another(organizer: Submitter) -> None:
    market = organizer.market
    spare = market.verifier()
    job, verifier = start_run(organizer, steps=40, save_steps=8)
    market.wait_for_steps(job.id, 8)
    saved = next(record for record in market.records(job.id) if record.total_steps >= 8)
    market.wait_until(lambda: organizer.client.coordinator.has_blob(job.id, saved.checkpoint))
    # Without its verifier, the job may end as unreleased. The successor then needs a validated checkpoint.
    market.wait_until(lambda: organizer.client.job(1).history().report.best_steps)
    verifier.stop()
    other = market.start_verifier(spare).party.account
    with as_owner(organizer):
        sentinel("network", "remove", organizer.verifier.account, "--yes")
        approved = sentinel("network", "approve", "1", "--verifier", other, "--yes", "--json")

    print(sentinel(*shlex.split(json.loads(approved)["command"])[1:], "--yes"))

    check_model(organizer)
    check_money(organizer, other)


@pytest.mark.live
@pytest.mark.soak
@pytest.mark.timeout(900)
def test_the_backers_of_a_vanished_organizer_get_their_refunds(organizer: Submitter) -> None:
    market = organizer.market
    job, _ = start_run(organizer, steps=200)
    market.wait_for_steps(job.id, 8)
    for program in market.programs:
        program.stop()
    with as_backer(organizer):
        sentinel("job", "close", "1")
        market.net.advance_time(STALL_SECONDS)
        sentinel("job", "close", "1")
        market.net.advance_time(market.chain.deployment.grace_period)
        until = format_chain_time(read_pool(organizer).continuing_ends_at)
        assert until in words(sentinel("job", "refund", "1", code=3))
    market.net.advance_time(MAX_CONTINUING_SECONDS)
    check_money(organizer)
