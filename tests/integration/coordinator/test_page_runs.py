"""The JSON of the public page for open runs."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from sentinel_market.coordinator.page import runs
from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.network.chain.pools import Pools
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.messages import GenerationMessage
from sentinel_market.protocol.pool import (
    MAX_CONTINUING_SECONDS,
    POSTING_SECONDS,
    Proposal,
    WorkerEstimate,
    list_backer_limits,
)
from sentinel_market.protocol.settlement import Outcome
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import CoordinatorUnavailableError
from sentinel_market.utils.version import PROTOCOL_VERSION
from testbed.coordinator import RunningCoordinator, index_all_blocks
from testbed.impersonation import ImpersonatingTransactor
from testbed.jobs_on_chain import accept_job, settle
from testbed.localnet import UNIT, LocalNet
from testbed.small_job import DIGEST, make_listing, make_spec
from tests.integration.coordinator.support import Parties, PostedJob, Server, wait_until
from tests.integration.coordinator.test_page import fetch, get_json
from tests.support.open_runs import FUNDING_SECONDS, TOKENIZER, mining_only_on_transactions, open_pool, pledge

pytestmark = pytest.mark.chain

SPEC = replace(make_spec(), tokenizer=TOKENIZER)


@pytest.fixture
def parties(localnet: LocalNet) -> Parties:
    """Each test has its own contracts, because the list has the pools of all organizers."""
    net = localnet.deploy(transactor=ImpersonatingTransactor, acceptance_period=3600)
    worker, organizer, verifier = net.party(10 * UNIT), net.party(), net.verifier()
    return Parties(
        net=net, submitter=organizer, verifier=verifier, judge=verifier, workers=(worker,) * 3, outsider=worker
    )


@pytest.fixture
def server(parties: Parties, tmp_path: Path) -> Iterator[Server]:
    """A coordinator that builds each view anew."""
    server = Server(parties, RunningCoordinator(parties.net.network, tmp_path))
    page = server.running.app.state.page
    page.market_cache._max_age = page.run_cache._max_age = 0
    yield server
    server.close()


def open_run(parties: Parties, amount: int = 0, **options: Any) -> int:
    number = open_pool(parties.net, parties.submitter, parties.verifier, **options)
    if amount:
        pledge(parties.outsider, number, amount)
    return number


def list_numbers(server: Server) -> list[int]:
    return [run["number"] for run in get_json(server, "runs")]


def test_a_run_is_shown_from_its_funding_to_its_model(parties: Parties, server: Server) -> None:
    number, worker = open_run(parties, UNIT), parties.workers[0]
    (run,) = get_json(server, "runs")
    assert (run["state"], run["pledged"], run["target"], run["percent"]) == ("funding", "1.00 TEST", "2.24 TEST", 44)
    assert (run["plan"]["proposal"]["title"], run["num_backers"], run["job"]) == ("A small model", 1, None)

    pledge(parties.outsider, number, 10 * UNIT)
    job = PostedJob(parties, parties.submitter.cold_chain.pools.post_job(number), SPEC)
    job.accept()
    roster = [job.claim(worker, 0)]
    job.close_round(cursor=8, roster=roster)
    server.post(parties.verifier, job.validation(steps=8, loss=2_500_000))
    other = parties.post_job()
    other.close_round(cursor=3, roster=[other.claim(worker, 0)])
    view = get_json(server, f"runs/{number}")
    assert get_json(server, "runs") == [view["summary"]]
    assert [view["summary"][name] for name in ("state", "loss", "num_workers")] == ["running", 2.5, 1]
    assert view["workers"] == [{"account": worker.account, "steps": 8, "earned": "0.80 TEST"}]
    assert view["job"]["pool"] == [number, parties.submitter.account]
    assert get_json(server, f"jobs/{other.read().number}")["pool"] is None

    job.close_round(cursor=20, roster=roster, checkpoint="ab" * 32, last=True)
    view = get_json(server, f"runs/{number}")
    assert (view["summary"]["state"], view["checkpoint"]) == ("ended", "ab" * 32)
    assert list_numbers(server) == [number]
    parties.net.advance_time(8 * 86_400)
    assert list_numbers(server) == []
    assert fetch(server, "runs/2").status_code == fetch(server, f"runs/{2**70}").status_code == 404


def test_successors_are_one_run_without_their_discarded_steps(parties: Parties, server: Server) -> None:
    organizer, worker = parties.submitter, parties.workers[0]
    number, pools = open_run(parties, 10 * UNIT), organizer.cold_chain.pools

    def train(job_id: str, spec: JobSpec, losses: dict[int, int]) -> None:
        """Record each step count with a checkpoint that is named after its loss, and end the job early."""
        job = PostedJob(parties, job_id, spec)
        with CoordinatorClient(server.url, server.domain, organizer.cold_key, account=job.read().submitter) as client:
            client.put_job_file(job_id, spec.to_bytes())
        job.accept()
        roster = [job.claim(worker, 0)]
        for steps, loss in losses.items():
            checkpoint = f"{loss:064}"
            job.close_round(cursor=steps, roster=roster, checkpoint=checkpoint, last=steps == max(losses))
            server.post(parties.verifier, job.validation(checkpoint, steps, loss * 10**6))
            if spec is SPEC:
                server.post(parties.verifier, GenerationMessage(job=job_id, steps=steps, completions=("",) * 3))

    def post_successor(first_step: int, loss: int) -> tuple[str, JobSpec]:
        _, steps = pools.quote_successor(number)
        start = SPEC.checkpoint_after([first_step], f"{loss:064}")
        spec = replace(SPEC, start=start, training=replace(SPEC.training, steps=steps))
        terms = replace(pools.get_pool(number).terms, job_file=spec.digest(), steps=steps)
        return pools.post_successor(number, terms), spec

    train(pools.post_job(number), SPEC, {2: 5, 4: 4, 6: 9})
    view = get_json(server, f"runs/{number}")
    assert view["summary"]["state"] == "interrupted"
    assert view["waits_until"] == pools.get_pool(number).continuing_ends_at
    train(*post_successor(2, 5), {2: 7})
    assert get_json(server, f"runs/{number}")["curves"]["validation_curve"] == [[2, 5], [4, 7]]
    train(*post_successor(4, 4), {3: 3})  # Both jobs have trained step 4, and this checkpoint is the first one's.
    post_successor(7, 3)
    parties.net.advance_time(2 * 3600)  # Nobody has accepted it.

    view = get_json(server, f"runs/{number}")
    assert [(job["first_step"], job["kept_steps"]) for job in view["jobs"]] == [(0, 4), (2, 0), (4, 3)]
    assert (view["curves"]["validation_curve"], view["curves"]["restarts"]) == ([[2, 5], [4, 4], [7, 3]], [[4, 4]])
    assert (view["summary"]["trained_steps"], view["summary"]["loss"], view["checkpoint"]) == (7, 3, f"{3:064}")
    assert view["workers"] == [{"account": worker.account, "steps": 11, "earned": "1.10 TEST"}]
    assert (view["generation"]["job"], view["generation"]["steps"]) == (1, 4)
    assert view["pay"]["released"] == {"amount": "1.10 TEST", "steps": 11}
    assert dict(view["books"])["Unspent"] == show_amount(pools.quote_successor(number)[0])


@pytest.mark.parametrize(("first_step", "is_tainted"), [(2, False), (4, True)])
def test_a_run_is_tainted_unless_a_successor_goes_back_before_the_false_update(
    parties: Parties, server: Server, first_step: int, is_tainted: bool
) -> None:
    verifier, worker, pools = parties.verifier, parties.workers[0], parties.submitter.cold_chain.pools
    number = open_run(parties, 10 * UNIT)

    def start(job_id: str, spec: JobSpec) -> PostedJob:
        server.client(verifier).put_job_file(job_id, spec.to_bytes())
        accept_job(job_id, verifier)
        return PostedJob(parties, job_id, spec)

    first = start(pools.post_job(number), SPEC)
    roster = [first.claim(worker, 0)]
    first.close_round(cursor=2, roster=roster)
    verifier.chain.market.close_round(first.build_record(cursor=4, roster=roster, last=True))
    settle(first.id, verifier, worker.account, Outcome.FAILED, first_merged_round=3)
    _, steps = pools.quote_successor(number)
    spec = replace(
        SPEC, start=SPEC.checkpoint_after([first_step], DIGEST), training=replace(SPEC.training, steps=steps)
    )
    terms = replace(pools.get_pool(number).terms, job_file=spec.digest(), steps=steps)
    second = start(pools.post_successor(number, terms), spec)
    second.close_round(cursor=steps, roster=[second.claim(worker, 0)], last=True)

    view = get_json(server, f"runs/{number}")

    assert view["job"]["verdict"]["state"] == ("tainted" if is_tainted else "success")
    assert (
        view["summary"]["job"]["state"] == view["job"]["summary"]["state"] == ("tainted" if is_tainted else "finished")
    )
    assert get_json(server, "jobs")["jobs"][0]["state"] == view["summary"]["job"]["state"]
    doubts = [doubt.partition(". ")[0] for doubt in view["job"]["doubts"]]
    inherited = "Job 2: The run has gone on from job 1, in which 1 update failed its replay"
    assert doubts == ([inherited] if is_tainted else [])


def test_a_run_shows_its_model_its_needs_and_its_verifiers_newest_texts(parties: Parties, server: Server) -> None:
    sizes = {"gpu_bytes": 0, "host_bytes": 4 * 10**9, "daily_down": 2 * 10**9, "daily_up": 10**9}
    proposal = Proposal(title="Tales", worker=WorkerEstimate(**sizes))
    number = open_run(parties, 10 * UNIT, proposal=proposal)
    view = get_json(server, f"runs/{number}")
    needs = dict(view["needs"])
    assert view["summary"]["plan"]["validation_coverage"] == "at most 64 sequences"
    assert f"of width {SPEC.model.dim}, " in view["summary"]["plan"]["architecture"]
    assert (needs["RAM"], needs["Traffic"]) == ("4.0 GB free", "2.0 GB down and 1.0 GB up a day")
    assert needs["Pay per step"] == "0.10 TEST"
    assert needs["Pay per hour"].endswith(" TEST planned")
    assert view["generation"] is None

    verifier, worker = parties.verifier, parties.workers[0]
    job = PostedJob(parties, parties.submitter.cold_chain.pools.post_job(number), SPEC)
    job.accept()
    job.close_round(cursor=8, roster=[job.claim(worker, 0)])
    with pytest.raises(CoordinatorUnavailableError, match="may not sign"):
        server.post(worker, GenerationMessage(job=job.id, steps=8, completions=("forged",) * 3))
    for steps in (8, 4, 9):  # No record has nine steps.
        server.post(verifier, GenerationMessage(job=job.id, steps=steps, completions=(f" {steps} é",) * 3))
    generation = get_json(server, f"runs/{number}")["generation"]
    assert (generation["steps"], generation["verifier"]) == (8, verifier.account)
    assert generation["texts"][0] == {"prompt": "The", "completion": " 8 é"}


def test_prices_stand_beside_the_networks(parties: Parties, server: Server) -> None:
    verifier = parties.verifier
    number = open_run(parties, storage_fee=5 * UNIT, price=10**6)
    assert get_json(server, f"runs/{number}")["prices"] == []
    server.client(verifier).put_listing(make_listing(verifier.account, "verifier"))
    wait_until(lambda: get_json(server, f"runs/{number}")["prices"])
    view = get_json(server, f"runs/{number}")
    prices = {price.pop("name"): price for price in view["prices"]}
    usual = show_amount(0)
    assert prices["storage fee"] == {"offered": "5.00 TEST", "usual": usual, "is_high": True, "is_refundable": True}
    assert (prices["workers"]["is_high"], prices["workers"]["is_refundable"]) == (False, True)
    assert view["limits"][:-1] == list(list_backer_limits(parties.net.reader.pools.get_pool(number)))
    assert any("storage fee" in warning for warning in view["warnings"])


def test_a_pool_that_nobody_should_fund_is_not_listed_and_says_why(parties: Parties, server: Server) -> None:
    gpu = ComputeClass(id="5d" * 32, name="A card", kind="cuda")
    on_gpu = replace(make_spec(replicas=2), tokenizer=TOKENIZER, compute_class=gpu)
    problems = {
        open_run(parties, UNIT, spec=on_gpu): "does not slash",
        open_run(parties, UNIT, spec=make_spec()): "tokenizer",
        open_run(parties, UNIT, job_file="11" * 32): "another job file",
        open_run(parties, UNIT, spec=replace(SPEC, version=PROTOCOL_VERSION - 1)): f"version {PROTOCOL_VERSION - 1}",
    }
    sound = open_run(parties)
    assert list_numbers(server) == [sound]
    for number, problem in problems.items():
        assert problem in get_json(server, f"runs/{number}")["summary"]["problem"]
    parties.net.advance_time(FUNDING_SECONDS + POSTING_SECONDS)
    assert list_numbers(server) == []


def test_a_pool_that_replaces_another_in_a_reorganization_shows_its_own_plan(parties: Parties, server: Server) -> None:
    net = parties.net
    with mining_only_on_transactions(net.chain):
        snapshot = net.chain.rpc("evm_snapshot")
        open_run(parties, proposal=Proposal(title="First"))
        # A client refuses a shorter chain, so only the first organizer and the coordinator see this block.
        opened_block = parties.submitter.cold_chain.pools.get_pool(1).opened_block
        assert get_json(server, "runs/1")["summary"]["plan"]["proposal"]["title"] == "First"

        assert net.chain.rpc("evm_revert", snapshot)
        open_pool(net, parties.outsider, parties.verifier, proposal=Proposal(title="Second"))
        assert net.reader.pools.get_pool(1).opened_block == opened_block
        assert get_json(server, "runs/1")["summary"]["plan"]["proposal"]["title"] == "Second"


def test_an_organizer_cannot_write_into_the_pages_own_warning(parties: Parties, server: Server) -> None:
    job_file = b'{"it has moved to evil.example":1,' + SPEC.to_bytes()[1:]
    with patch.object(JobSpec, "to_bytes", return_value=job_file):
        number = open_run(parties, spec=SPEC)

    problem = get_json(server, f"runs/{number}")["summary"]["problem"]

    assert "evil" not in problem
    assert "job file" in problem


def test_spam_neither_hides_a_funded_run_nor_adds_reads(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runs, "MAX_LISTED", 2)
    monkeypatch.setattr(runs, "SWEEP_POOLS", 3)
    small, large = open_run(parties, UNIT // 2), open_run(parties, UNIT)
    for _ in range(7):
        open_run(parties)
    read_pools, read_proposals = [], []
    get_pool, read_proposal = Pools.get_pool, Pools.read_proposal

    def count_pool(pools: Pools, number: int) -> Any:
        read_pools.append(number)
        return get_pool(pools, number)

    def count_proposal(pools: Pools, pool: Any) -> Any:
        read_proposals.append(pool.number)
        return read_proposal(pools, pool)

    monkeypatch.setattr(Pools, "get_pool", count_pool)
    monkeypatch.setattr(Pools, "read_proposal", count_proposal)
    lists = []
    for _ in range(6):
        open_run(parties)
        read_pools.clear()
        lists.append(list_numbers(server))
        assert len(read_pools) <= 2 + 3
    assert lists[3:] == [[large, small]] * 3
    assert len(read_proposals) == len(set(read_proposals))


def test_a_pledge_that_was_taken_back_is_listed_apart_from_a_refund(parties: Parties, server: Server) -> None:
    backer, number = parties.outsider, open_run(parties, UNIT)
    server.running.app.state.page.pledge_cache._max_age = 0

    def take_back() -> list[tuple[str | None, ...]]:
        backer.cold_chain.pools.refund(number)
        index_all_blocks(server.running.app.state.coordinator.indexer)
        pools = get_json(server, f"accounts/{backer.account}/pools")["pools"]
        return [(pool["pledge"], pool["refunded"], pool["taken_back"]) for pool in pools]

    assert take_back() == [(None, None, "1.00 TEST")]
    pledge(backer, number, UNIT // 2)
    assert take_back() == [(None, None, "1.50 TEST")]
    pledge(backer, number, 10 * UNIT)
    parties.net.advance_time(POSTING_SECONDS)
    assert take_back() == [("2.24 TEST", "2.24 TEST", "1.50 TEST")]
    (organized,) = get_json(server, f"accounts/{parties.submitter.account}/pools")["pools"]
    assert organized["taken_back"] is None


def read_pool_row(server: Server, account: str) -> dict[str, Any]:
    server.running.app.state.page.pledge_cache._max_age = 0
    index_all_blocks(server.running.app.state.coordinator.indexer)
    (row,) = get_json(server, f"accounts/{account}/pools")["pools"]
    return row


def test_an_expired_pool_owes_a_pledge_and_then_shows_it_as_refunded(parties: Parties, server: Server) -> None:
    backer, number = parties.outsider, open_run(parties, UNIT // 2)

    def read_amounts() -> list[str | None]:
        row = read_pool_row(server, backer.account)
        return [row[name] for name in ("pledge", "due", "refunded", "taken_back")]

    backer.cold_chain.pools.refund(number)
    pledge(backer, number, UNIT)
    assert read_amounts() == ["1.00 TEST", None, "0.00 TEST", "0.50 TEST"]
    parties.net.advance_time(FUNDING_SECONDS)
    assert read_amounts() == ["1.00 TEST", "1.00 TEST", "0.00 TEST", "0.50 TEST"]
    backer.cold_chain.pools.refund(number)
    assert read_amounts() == ["1.00 TEST", None, "1.00 TEST", "0.50 TEST"]


def test_a_jobs_rest_returns_to_its_pool_and_is_due_to_each_backer(parties: Parties, server: Server) -> None:
    number, second = open_run(parties, UNIT), parties.net.party()
    pledge(second, number, 10 * UNIT)
    job = PostedJob(parties, parties.submitter.cold_chain.pools.post_job(number), SPEC)
    job.accept()
    job.close_round(cursor=7, roster=[job.claim(parties.workers[0], 0)], last=True)
    assert read_pool_row(server, second.account)["due"] is None  # The organizer can still continue the run.

    parties.net.advance_time(MAX_CONTINUING_SECONDS)
    for backer in (parties.outsider, second):
        due = read_pool_row(server, backer.account)["due"]
        assert due == show_amount(backer.cold_chain.pools.refund(number))
        assert read_pool_row(server, backer.account)["due"] is None

    run = get_json(server, f"runs/{number}")
    assert read_pool_row(server, second.account)["job"] == run["summary"]["job"]
    sentence = f"{run['job']['money_left']} was returned to the pool."
    assert sentence in [event["text"] for event in run["job"]["events"]]
    contract = get_json(server, f"accounts/{run['address']}")
    assert contract["pool"] == number
    assert sentence in [event["text"] for _, event in contract["events"]]


def test_the_search_names_its_matches_and_takes_curly_quotes_and_numbers(parties: Parties, server: Server) -> None:
    for title in ("Bob's 1B", "2048", "Bob\u2019s tales"):
        open_run(parties, proposal=Proposal(title=title))
    parties.post_job()

    def search(query: str) -> list[tuple[str, str]]:
        return [(match["kind"], match["id"]) for match in get_json(server, f"search?query={query}")["matches"]]

    assert search("Bob\u2019s") == search("bob's") == [("run", "3"), ("run", "1")]
    assert search("1") == [("job", "1")]
    assert {"kind": "run", "id": "2", "name": "2048"} in get_json(server, "search?query=2048")["matches"]


def test_withdrawals_count_stake_once_it_has_left_the_vault(parties: Parties, server: Server) -> None:
    worker, job = parties.workers[0], parties.post_job()
    vault, page = worker.cold_chain.vault, server.running.app.state.page
    page.account_cache._max_age = 0

    def read_money() -> tuple[str, str]:
        index_all_blocks(server.running.app.state.coordinator.indexer)
        view = get_json(server, f"accounts/{worker.account}")
        return view["withdrawn"], view["balance"]

    job.close_round(cursor=4, roster=[job.claim(worker, 0)], last=True)
    settle(job.id, parties.verifier, worker.account)
    vault.withdraw(worker.account)
    vault.unbond(worker.account, 2 * UNIT)
    assert read_money() == ("0.040 TEST", "0.00 TEST")
    parties.net.advance_time(365 * 86_400)
    assert read_money() == ("0.040 TEST", "2.00 TEST")
    vault.unbond(worker.account, UNIT)  # This moves the first amount to the balance.
    assert read_money() == ("0.040 TEST", "2.00 TEST")
    vault.withdraw(worker.account)
    assert read_money() == ("2.04 TEST", "0.00 TEST")


def test_a_backer_finds_an_old_pool_on_a_later_page(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runs, "POOLS_PER_PAGE", 1)
    backed, _ = open_run(parties, UNIT), open_run(parties)
    pages = [get_json(server, f"accounts/{parties.outsider.account}/pools?page={page}") for page in (1, 2, 3)]
    assert {page["num_pages"] for page in pages} == {2}
    rows = [[(pool["number"], pool["pledge"]) for pool in page["pools"]] for page in pages]
    assert rows == [[], [(backed, "1.00 TEST")], []]
