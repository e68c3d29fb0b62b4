"""A stalled job on the page, in the metrics and in the commands, and the health of a chain that stands still."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import httpx
import pytest
from click.testing import CliRunner

from sentinel_market.cli.main import cli
from sentinel_market.network.transport.health import find_coordinator_problem
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.status import Status
from sentinel_market.protocol.waits import MAX_IDLE_RECORDS
from sentinel_market.utils.errors import ChainUnavailableError
from sentinel_market.utils.settings import load_settings
from testbed.coordinator import index_all_blocks
from tests.integration.coordinator.support import Parties, PostedJob, Server, wait_until
from tests.integration.coordinator.test_page import get_json

pytestmark = pytest.mark.chain

ROUNDS = RoundsSection(steps=2, step_seconds=30)
LONG_SECONDS = 600


@contextmanager
def training_job(parties: Parties, server: Server) -> Iterator[tuple[PostedJob, LeaseId]]:
    """Give a job with a paid round, beside one that no worker has claimed."""
    unclaimed, job = parties.post_job(rounds=ROUNDS), parties.post_job(rounds=ROUNDS)
    for posted in (unclaimed, job):
        server.client(parties.submitter).put_job_file(posted.id, posted.spec.to_bytes())
    lease = job.claim(parties.workers[0], 0)
    job.close_round(cursor=2, roster=[lease])
    try:
        yield job, lease
    finally:
        parties.submitter.cold_chain.market.close_job(job.id)


def count_stalled(server: Server) -> float | None:
    lines = server.metrics().splitlines()
    return next((float(line.split()[1]) for line in lines if line.startswith("sentinel_stalled_jobs ")), None)


def test_a_job_without_records_or_with_only_empty_ones_is_stalled_everywhere(
    parties: Parties, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path))
    replace(parties.net.network, coordinator=server.url).save(load_settings().network_file)

    def read_states(number: int) -> set[str]:
        listed, shown = (
            json.loads(CliRunner().invoke(cli, ["job", *words, "--json"]).stdout)
            for words in (["list"], ["show", str(number)])
        )
        rows = (get_json(server, "jobs")["jobs"][0], get_json(server, f"jobs/{number}")["summary"], listed[0], shown)
        return {row["state"] for row in rows}

    with training_job(parties, server) as (job, lease):
        number = job.read().number
        assert count_stalled(server) == 0
        parties.net.advance_time(LONG_SECONDS)
        server.running.stop()
        server.running.start()
        wait_until(lambda: count_stalled(server) == 1)

        status = Status(role="verifier", account=parties.verifier.account, state="working", reason="it lacks gas")
        server.client(parties.verifier).put_status(job.id, status)
        assert read_states(number) == {"stalled"}
        view = get_json(server, f"jobs/{number}")
        assert "stalled" in view["waits_for"]
        assert "it lacks gas" in view["waits_for"]
        assert view["seconds_left"] is None

        job.close_round(cursor=4, roster=[lease])
        wait_until(lambda: count_stalled(server) == 0 and "stalled" not in read_states(number))

        for _ in range(MAX_IDLE_RECORDS):
            job.close_round(cursor=4, roster=[lease])
        parties.net.advance_time(LONG_SECONDS)
        job.close_round(cursor=4, roster=[lease])
        index_all_blocks(server.running.app.state.coordinator.indexer)
        wait_until(lambda: count_stalled(server) == 1 and read_states(number) == {"stalled"})


def test_a_chain_that_stands_still_is_unhealthy_and_stalls_its_jobs(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    coordinator = server.running.app.state.coordinator
    with training_job(parties, server) as (job, _):
        number = job.read().number
        parties.net.chain.rpc("evm_setIntervalMining", 0)
        try:
            index_all_blocks(coordinator.indexer)
            assert find_coordinator_problem(server.url) is None
            monkeypatch.setattr(coordinator.indexer.blocks, "_now", lambda: time.monotonic() + LONG_SECONDS)
            assert "no new block" in (find_coordinator_problem(server.url) or "")

            with monkeypatch.context() as patch:
                patch.setattr(coordinator.chain.client.reader, "call", Mock(side_effect=ChainUnavailableError("down")))
                assert count_stalled(server) == 1
                view = httpx.get(f"{server.url}/api/jobs/{number}", trust_env=False).json()
            assert view["summary"]["state"] == "stalled"
            assert "no new block" in view["waits_for"]
            assert httpx.get(f"{server.url}/api/jobs/{10**100}", trust_env=False, timeout=60).status_code == 404
        finally:
            parties.net.chain.rpc("evm_setIntervalMining", 1000)
        wait_until(lambda: find_coordinator_problem(server.url) is None)
