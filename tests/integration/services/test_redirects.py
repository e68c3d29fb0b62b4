"""A coordinator on SeaweedFS redirects the downloads of a swarm's merged updates and checkpoints."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.connect import connect_coordinator
from testbed.coordinator import RunningCoordinator
from testbed.localnet import Party
from testbed.servers import Seaweed
from tests.integration.coordinator.support import Parties, Server
from tests.integration.coordinator.test_swarm import Swarm

pytestmark = pytest.mark.s3
SIZE = 100_000


@pytest.fixture
def store_url(seaweed: Seaweed) -> str | None:
    return f"http://localhost:{seaweed.port}"  # The coordinator knows the store under another name.


@pytest.fixture
def swarm(parties: Parties, seaweed: Seaweed, tmp_path: Path, store_url: str | None) -> Iterator[Swarm]:
    network = replace(parties.net.network, store_url=store_url)
    with closing(Server(parties, RunningCoordinator(network, tmp_path, blobs=seaweed.create_prefix()))) as server:
        yield Swarm(parties, server)


def upload(swarm: Swarm, party: Party) -> str:
    return swarm.server.client(party).put_blob(swarm.job.id, secrets.token_bytes(SIZE))


def request_blob(swarm: Swarm, party: Party, digest: str) -> httpx.Response:
    url = f"{swarm.server.url}/jobs/{swarm.job.id}/blobs/{digest}?redirect=true"
    return httpx.get(url, headers=swarm.server.headers(party), trust_env=False, timeout=60)


def count_bytes_of_a_round(swarm: Swarm, store_url: str | None) -> int:
    """Let three workers download a merged update and a checkpoint. Return the bytes that the coordinator has sent."""
    job = swarm.job
    state, merged = upload(swarm, swarm.verifier), upload(swarm, swarm.verifier)
    manifest = CheckpointManifest(stages=(state,), updates=(merged,))
    swarm.send(0)
    swarm.close_round(swarm.client.put_blob(job.id, manifest.to_bytes()), 0)
    network = replace(job.parties.net.network, coordinator=swarm.server.url, store_url=store_url)
    with closing(ChainClient.connect(network)) as chain:
        for worker in swarm.workers:
            with connect_coordinator(chain, worker.key, account=worker.account) as client:
                assert client.get_blob(job.id, merged, max_bytes=SIZE)
                assert client.get_blob(job.id, state, max_bytes=SIZE)
    counter = 'sentinel_sent_bytes_total{route="/jobs/{job}/blobs/{digest}"}'
    lines = swarm.server.metrics().splitlines()
    return sum(int(float(line.removeprefix(counter))) for line in lines if line.startswith(counter))


def test_no_merged_update_leaves_through_the_coordinator(swarm: Swarm, store_url: str) -> None:
    assert count_bytes_of_a_round(swarm, store_url) == 0


@pytest.mark.parametrize("store_url", [None])
def test_without_a_public_store_the_coordinator_sends_everything(swarm: Swarm) -> None:
    assert count_bytes_of_a_round(swarm, None) == 6 * SIZE


def test_a_member_with_an_older_manifest_is_not_redirected(swarm: Swarm) -> None:
    assert count_bytes_of_a_round(swarm, None) == 6 * SIZE


def test_an_unpaid_blob_gets_no_url(swarm: Swarm) -> None:
    assert request_blob(swarm, swarm.workers[0], upload(swarm, swarm.verifier)).status_code == 403


def test_a_workers_tensors_are_not_redirected(swarm: Swarm) -> None:
    assert request_blob(swarm, swarm.verifier, upload(swarm, swarm.workers[0])).status_code == 200


def test_a_url_reads_one_blob_for_a_short_time(swarm: Swarm) -> None:
    digest, other = upload(swarm, swarm.verifier), upload(swarm, swarm.verifier)
    url = request_blob(swarm, swarm.verifier, digest).headers["Location"]
    assert httpx.URL(url).params["X-Amz-Expires"] == "120"
    with httpx.Client(trust_env=False, timeout=60) as stranger:
        assert stranger.get(url).status_code == 200
        assert stranger.get(url.replace(digest, other)).status_code == 403
        assert stranger.put(url, content=b"rot").status_code == 403
