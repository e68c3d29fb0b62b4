"""What strangers put on chain, and nodes that are behind, keep nobody from reading the rest."""

from __future__ import annotations

import asyncio
import dataclasses
import json
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner
from fastapi.testclient import TestClient

from sentinel_market.chain.abis import function
from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.job_market import JobTerms
from sentinel_market.chain.job_ports import ChainRoster
from sentinel_market.chain.logs import EventCursor
from sentinel_market.cli.main import cli
from sentinel_market.config import load_settings
from sentinel_market.coordinator import CoordinatorSettings, create_app
from sentinel_market.court.log import CourtLog
from sentinel_market.errors import ChainUnavailable, ConfigError
from tests.coordinator.test_live_chain import SPEC
from tests.support.faulty_node import KEY, FaultyNode, error, faulty_node, result, short_ranges
from tests.support.localnet import TOKEN, LocalNet
from verifier.agent import VerifierOptions
from verifier.agent import _Agent as VerifierAgent
from worker.agent import WorkerOptions
from worker.agent import _Agent as WorkerAgent

pytestmark = pytest.mark.chain


def post(client: ChainClient, uri: bytes = b"", **changes: Any) -> int:
    """A job, with a ``uri`` of any bytes, and ``changes`` of the terms that follow from its file."""
    terms = dataclasses.replace(JobTerms.of(SPEC, now=client.now(), params_version=1), **changes)
    client.token.ensure_allowance(client.network.contracts["JobEscrow"], terms.budget)
    text = "~" * len(uri)
    data = function("JobMarket", "postJob", 2).encode([terms, text])
    assert data.count(text.encode()) == 1 or not uri
    raw = data.replace(text.encode(), uri) if uri else data
    client.transact("JobMarket", "postJob", client.network.contracts["JobMarket"], raw, "post a job")
    return client.market.job_count()


@pytest.fixture
def node(net: LocalNet) -> Iterator[FaultyNode]:
    with faulty_node(net.network.rpc[0]) as running:
        yield running


@pytest.fixture
def pool(net: LocalNet, node: FaultyNode) -> ChainClient:
    """A client whose only endpoint is ``node``."""
    client = ChainClient.connect(dataclasses.replace(net.network, rpc=(node.url,)))
    client.provider._sleep = lambda _: None
    client.stop_waiting()
    return client


def coordinator(tmp_path: Path, net: LocalNet, client: ChainClient) -> Any:
    return create_app(
        CoordinatorSettings(
            database=tmp_path / "coordinator.db",
            blob_dir=tmp_path / "blobs",
            chain_id=net.network.chain_id,
            contracts=net.network.contracts,
            events=client,
            first_block=net.network.deployed_block,
            poll_seconds=3600,
        )
    )


def test_a_job_whose_uri_is_no_text_spoils_nothing(net: LocalNet, tmp_path: Path) -> None:
    client = net.actor(700, tokens=400 * TOKEN).cold
    bad, good = post(client, b"\xff\xfe"), post(client, "ä\0".encode())
    app = coordinator(tmp_path, net, net.client())
    with TestClient(app) as http:
        app.state.service.indexer.tick()
        health = http.get("/healthz").json()
        assert (health["ok"], health["problem"], health["unreadable_events"]) == (True, None, 1)
        assert http.get(f"/jobs/{good}").json()["uri"] == "ä\0"
        assert http.get("/jobs").json()["jobs"][0]["job_id"] == good
        assert http.get(f"/jobs/{good}/ledger").json()["problems"] == []
    CourtLog(net.client()).poll()
    net.network.save(tmp_path / "home" / "network.json")
    for command in (("job", "list"), ("ledger", good, "--offline"), ("case", "list")):
        args = [*map(str, command), "--json"]
        found = CliRunner().invoke(cli, args, env={"SENTINEL_HOME": str(tmp_path / "home")})
        assert found.exit_code == 0, found.output
        told = json.loads(found.stdout)
        if command == ("job", "list"):
            assert [one["job_id"] for one in told[:2]] == [good, bad]


def test_the_index_survives_every_odd_answer(
    net: LocalNet, tmp_path: Path, node: FaultyNode, pool: ChainClient
) -> None:
    client = net.actor(701, tokens=900 * TOKEN).cold
    app = coordinator(tmp_path, net, pool)
    indexer = app.state.service.indexer
    with TestClient(app) as http:
        indexer.tick()
        for fault in (
            lambda _: error("RATE_LIMITED", "too many requests"),
            lambda _: (200, "<html>hello</html>"),
            lambda asked: result([{"address": "?"}]) if asked["method"] == "eth_getLogs" else None,
            lambda asked: (
                result({"hash": "0x" + "77" * 32, "number": "0x0", "timestamp": "0x0"})
                if asked["method"] == "eth_getBlockByNumber"
                else None
            ),
        ):
            job_id = post(client)
            node.fault = fault
            assert indexer.tick() == 0
            health = http.get("/healthz")
            assert health.status_code == 503 and f"127.0.0.1:{node.port}" in health.json()["problem"]
            assert KEY not in health.text
            node.fault = None
            indexer.tick()
            assert http.get("/healthz").status_code == 200
            assert http.get(f"/jobs/{job_id}").status_code == 200


def test_a_node_that_is_behind_is_waited_for(
    net: LocalNet, tmp_path: Path, node: FaultyNode, pool: ChainClient
) -> None:
    """It does not say that it is: it answers a range that it does not have with nothing."""
    client = net.actor(702, tokens=300 * TOKEN).cold
    app = coordinator(tmp_path, net, pool)
    indexer, cursor = app.state.service.indexer, EventCursor(pool, client.block_number() + 1)
    with TestClient(app) as http:
        indexer.tick()
        job_id = post(client)
        node.fault = node.behind(6, ("eth_getLogs",))  # another node of the pool knows the newest block
        assert indexer.tick() == 0 and "unknown block" in indexer.problem
        with pytest.raises(ChainUnavailable, match="unknown block"):
            cursor.poll()
        node.fault = node.behind(6)
        assert indexer.tick() == 0 and f"127.0.0.1:{node.port}" in indexer.problem
        with pytest.raises(ChainUnavailable):
            cursor.poll()
        node.fault = node.behind(40)
        indexer.tick()
        assert "its node is behind" in http.get("/healthz").json()["problem"]
        node.fault = None
        indexer.tick()
        assert http.get(f"/jobs/{job_id}").status_code == 200 and indexer.problem is None
        assert "JobPosted" in [event.name for event in cursor.poll()]


def test_endpoints_that_take_short_ranges_only(net: LocalNet, node: FaultyNode, pool: ChainClient) -> None:
    node.fault = short_ranges
    first, head = net.network.deployed_block, pool.block_number()
    assert head - first > 30
    found = pool.fetch_events(first, head)
    assert found == net.client().fetch_events(first, head) and found


def test_a_view_that_is_answered_with_nothing_is_trouble_of_the_node(node: FaultyNode, pool: ChainClient) -> None:
    node.fault = lambda asked: result("0x") if asked["method"] == "eth_call" else None
    with pytest.raises(ChainUnavailable, match=r"JobMarket\.jobCount was answered with 0x"):
        pool.market.job_count()


@pytest.mark.parametrize(
    "changes",
    [{"stages": SPEC.parallelism.stages + 1}, {"replicas": 2}, {"num_seats": 2, "quorum": 2}, {"budget": 50 * TOKEN}],
    ids=str,
)
def test_nobody_joins_a_job_that_was_posted_with_other_terms_than_its_file_names(
    net: LocalNet, tmp_path: Path, changes: dict[str, Any]
) -> None:
    """Its slots could be of stages that the file does not have, and its budget less than it promises."""
    somebody = net.actor(703, tokens=200 * TOKEN, stake=200 * TOKEN)
    job_id = post(somebody.cold, **changes)
    client, say = somebody.hot, list[str]()
    settings = load_settings({"SENTINEL_HOME": str(tmp_path)})
    health = SimpleNamespace(ok=True, chain_id=net.network.chain_id, indexed_block=1)
    files: Any = SimpleNamespace(spec=lambda _: SPEC, health=lambda: health)
    worker = WorkerAgent(
        settings, net.network, somebody.hot_key, WorkerOptions(name="w", job_id=job_id), say.append, Any, Any
    )
    with pytest.raises(ConfigError, match=f"other terms than its job file names .*{min(changes)}"):
        worker._join(client, ChainRoster(client), files)
    options = VerifierOptions(name="v", job_id=job_id, listen="127.0.0.1:0")
    verifier = VerifierAgent(settings, net.network, somebody.hot_key, options, say.append, Any)
    with pytest.raises(ConfigError, match=f"other terms than its job file names .*{min(changes)}"):
        asyncio.run(verifier._find_place(client, ChainRoster(client), files))
    assert client.vault.stake_of(somebody.account).locked == 0
