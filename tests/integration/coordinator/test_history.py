"""The event index agrees with the chain. `tests/integration/services` runs these tests on PostgreSQL."""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.coordinator.database.database import Database
from sentinel_market.coordinator.history import indexer
from sentinel_market.coordinator.history.indexer import Indexer
from sentinel_market.coordinator.history.queries import History
from sentinel_market.coordinator.history.store import DAY
from sentinel_market.network.chain.client import ChainClient
from testbed.coordinator import index_all_blocks
from testbed.jobs_on_chain import close_round, make_report, post_job, slash
from testbed.localnet import UNIT, LocalNet, Party, TestNetwork
from testbed.small_job import make_spec
from tests.support.faulty_node import always, faulty_node, result, short_ranges

pytestmark = pytest.mark.chain

PRICE = 20 * UNIT + 1
"""It fits neither 64 bits nor a double."""


@dataclass(frozen=True, kw_only=True)
class Past:
    """In job 1, `honest` did 3 and 4 steps. In job 2, `cheat` did 2, and was dropped and slashed."""

    net: TestNetwork
    submitter: Party
    verifier: Party
    judge: Party
    honest: Party
    cheat: Party
    jobs: tuple[str, str]
    case: str


@dataclass(frozen=True)
class Index:
    indexer: Indexer
    history: History
    database: Database


OpenIndex = Callable[..., Index]


@pytest.fixture(scope="module")
def past(localnet: LocalNet) -> Past:
    net = localnet.deploy()
    submitter, verifier, judge = net.party(), net.verifier(), net.verifier()
    honest, cheat = net.party(10 * UNIT), net.party(10 * UNIT)
    first = post_job(net, submitter, verifier, price=PRICE, start_fee=5)
    claim = honest.chain.market.claim_slot(first, 0, honest.account)
    close_round(first, verifier, claim, 3)
    close_round(first, verifier, claim, 4, last=True)
    submitter.cold_chain.market.refund_job(first)
    second = post_job(net, submitter, verifier, price=1)
    claim = cheat.chain.market.claim_slot(second, 0, cheat.account)
    close_round(second, verifier, claim, 2, dropped=(claim,), faulty=(claim,), cursors=(2**32 - 1,))
    case = slash(make_report(second, verifier, claim), verifier, [judge])
    parties = {"submitter": submitter, "verifier": verifier, "judge": judge, "honest": honest, "cheat": cheat}
    return Past(net=net, jobs=(first, second), case=case, **parties)


@pytest.fixture
def location(tmp_path: Path) -> Path | str:
    return tmp_path / "database"


@pytest.fixture
def open_index(past: Past, location: Path | str) -> Iterator[OpenIndex]:
    """Each call starts another coordinator on the same database. Its arguments change the network."""
    with ExitStack() as stack:

        def open_index(**changes: Any) -> Index:
            chain = ChainClient.connect(replace(past.net.network, **changes))
            database = stack.enter_context(closing(Database(location)))
            return Index(
                Indexer(chain, database.engine), History(database, chain.domain, chain.network.shared_name), database
            )

        yield open_index


def assert_matches_chain(past: Past, history: History) -> None:
    """Nobody has withdrawn, so each balance is what its account has earned."""
    reader = past.net.reader
    accounts = [party.account for party in (past.verifier, past.judge, past.honest, past.cheat)]
    for account in (*accounts, reader.deployment.coordinator):
        balance = reader.vault.get_account(account).balance
        assert history.get_account(account).earned == balance
        assert sum(row.earned for row in history.list_account_jobs(account)) == balance
        assert sum(history.list_daily_earnings(account).values()) == balance
    jobs = history.list_jobs()
    assert len(jobs) == history.count_jobs() == reader.market.job_count()
    for job in jobs:
        actual = reader.market.get_job(job.id, block=job.block)
        assert replace(job, slots=()) == replace(actual, slots=())
        assert job.holders == actual.holders


def test_the_index_tells_who_did_what_and_was_paid_for_it(past: Past, open_index: OpenIndex) -> None:
    index = open_index()
    index_all_blocks(index.indexer)
    history, (first, second) = index.history, past.jobs
    assert_matches_chain(past, history)

    events = history.list_events(first)
    assert [event.kind for event in events] == [
        "refunded",
        *["pay_passed", "round"] * 2,
        "claimed",
        "accepted",
        "posted",
    ]
    assert events[-1].time == history.list_jobs()[-1].posted_at
    assert history.list_events(first, limit=2) == events[:2]
    assert [(entry.number, entry.steps) for entry in history.list_rounds(first)] == [(2, 7), (1, 3), (0, 0)]
    assert [job.id for job in history.list_jobs(before=3, limit=1)] == [second]
    assert [job.id for job in history.list_jobs(account=past.honest.account)] == [first]

    assert history.get_account(past.submitter.account).earned == 0  # A refund is no pay.
    assert history.get_account(past.cheat.account).burnt_deposits == past.net.reader.deployment.min_deposit
    assert [(drop.job, drop.reason) for drop in history.list_drops(past.cheat.account)] == [(2, "")]
    running = {job.id for job, _ in history.list_running()}
    assert first not in running
    assert second in running
    roles = [row.roles for row in history.list_account_jobs(past.verifier.account)]
    assert roles == [("verifier", "reporter"), ("verifier",)]
    assert [row.roles for row in history.list_account_jobs(past.net.reader.deployment.coordinator)][-1] == (
        "coordinator",
    )
    leaders = [(leader.account, leader.earned, leader.steps) for leader in history.list_leaders()]
    assert leaders == [(past.honest.account, 7 * PRICE, 7)]

    (found,) = history.list_cases(second)
    assert found.worker == past.cheat.account
    assert found.case.slash == past.net.reader.court.list_slashes(found.job)[0]
    assert history.find_case(past.case) == found
    assert history.find_case("0" * 64) is None
    assert (
        history.list_account_cases(past.cheat.account) == history.list_account_cases(past.verifier.account) == [found]
    )
    assert history.list_account_cases(past.honest.account) == []


def test_restarts_and_a_node_with_short_ranges_lose_nothing(
    past: Past, open_index: OpenIndex, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(indexer, "_MAX_READS", 2)
    open_index().indexer.step()
    with faulty_node(past.net.network.rpc[0]) as node:
        node.fault = short_ranges
        index = open_index(rpc=(node.url,))
        index_all_blocks(index.indexer)
    assert_matches_chain(past, index.history)


def test_of_two_coordinators_that_read_the_same_blocks_only_one_writes(past: Past, open_index: OpenIndex) -> None:
    with faulty_node(past.net.network.rpc[0]) as node:
        slow, fast = open_index(rpc=(node.url,)), open_index()
        node.fault = lambda request: index_all_blocks(fast.indexer) if request["method"] == "eth_getLogs" else None
        index_all_blocks(slow.indexer)
    assert_matches_chain(past, slow.history)


def test_logs_that_a_lagging_node_left_out_are_added_before_they_are_confirmed(
    past: Past, open_index: OpenIndex
) -> None:
    with faulty_node(past.net.network.rpc[0]) as node:
        index = open_index(rpc=(node.url,), confirmations=1000)
        node.fault = always(result([]), "eth_getLogs")
        index_all_blocks(index.indexer)
        assert index.history.count_jobs() == 0
        node.fault = None
        past.net.chain.rpc("evm_mine")
        index_all_blocks(index.indexer)
    assert_matches_chain(past, index.history)


def test_a_reorganization_takes_back_jobs_and_pay(past: Past, open_index: OpenIndex) -> None:
    net, index, job_id = past.net, open_index(), past.jobs[1]
    fork, snapshot = net.reader.block_number(), net.chain.rpc("evm_snapshot")
    post_job(net, past.submitter, past.verifier, accept=False)
    close_round(job_id, past.verifier, past.honest.chain.market.claim_slot(job_id, 0, past.honest.account), 1)
    net.advance_time(2 * DAY)
    index_all_blocks(index.indexer)
    assert_matches_chain(past, index.history)
    assert index.history.list_jobs()[1].has_ended

    depth = net.reader.block_number() - fork
    assert net.chain.rpc("evm_revert", snapshot)
    for _ in range(depth + 3):
        net.chain.rpc("evm_mine")
    index_all_blocks(index.indexer)
    assert_matches_chain(past, index.history)
    assert [job.number for job in index.history.list_jobs(account=past.honest.account)] == [1]


def test_a_withdrawal_is_indexed_after_a_lag_and_taken_back_by_a_reorganization(
    past: Past, open_index: OpenIndex
) -> None:
    net, account = past.net, past.honest.account
    with faulty_node(net.network.rpc[0]) as node:
        index = open_index(rpc=(node.url,), confirmations=3)
        index_all_blocks(index.indexer)
        snapshot = net.chain.rpc("evm_snapshot")
        past.honest.chain.vault.withdraw(account)
        node.fault = always(result([]), "eth_getLogs")
        index_all_blocks(index.indexer)
        node.fault = None
        net.chain.rpc("evm_mine")
        index_all_blocks(index.indexer)
        withdrawn = index.history.sum_withdrawals(account)

        assert net.chain.rpc("evm_revert", snapshot)
        for _ in range(5):
            net.chain.rpc("evm_mine")
        index_all_blocks(index.indexer)
    assert (withdrawn, index.history.sum_withdrawals(account)) == (7 * PRICE, 0)
    assert_matches_chain(past, index.history)


def test_the_settings_of_a_job_survive_a_new_protocol_version(open_index: OpenIndex) -> None:
    index, spec = open_index(), replace(make_spec(), version=1)
    index.database.jobs.get_or_create("job", "submitter")
    index.database.jobs.put_file("job", json.dumps(json.loads(spec.to_bytes()) | {"removed_since": 1}).encode())
    assert index.history.get_spec("job") == spec


def test_the_index_finds_short_ids_refunds_and_a_judges_cases(past: Past, open_index: OpenIndex) -> None:
    index = open_index()
    index_all_blocks(index.indexer)
    history, cheat = index.history, past.cheat.account

    assert history.find_accounts(f"{cheat[:8]}%{cheat[-4:]}".lower(), limit=5) == [cheat]
    assert history.find_job_numbers(f"{past.jobs[1][:12]}%", limit=5) == [2]
    transaction = history.list_events(past.jobs[0])[0].transaction
    assert history.find_job_numbers(f"{transaction[2:14]}%", limit=5) == [1]
    assert history.list_case_ids() == [past.case]
    assert [entry.case.id for entry in history.list_account_cases(past.judge.account)] == [past.case]
    assert history.sum_refunds(past.submitter.account) == past.net.reader.market.get_job(past.jobs[0]).refund > 0
    assert index.database.listings.find_named("%") == []
