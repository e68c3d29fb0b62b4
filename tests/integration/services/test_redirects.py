"""A coordinator on SeaweedFS redirects all large downloads."""

import http.client
import secrets
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from sentinel_market.coordinator.storage import s3
from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.transport.client import CoordinatorClient
from testbed.coordinator import RunningCoordinator
from testbed.cutting_proxy import CuttingProxy
from testbed.localnet import Party
from testbed.servers import Seaweed
from testbed.small_job import make_spec
from tests.integration.coordinator.support import Parties, PostedJob, Server, wait_until
from tests.integration.coordinator.test_rounds import Replicas
from tests.support.open_runs import open_pool, pledge

pytestmark = pytest.mark.s3
SIZE = 100_000


@pytest.fixture
def store_url(seaweed: Seaweed) -> str | None:
    return f"http://localhost:{seaweed.port}"  # The coordinator knows the store under another name.


@pytest.fixture
def replicas(parties: Parties, seaweed: Seaweed, tmp_path: Path, store_url: str | None) -> Iterator[Replicas]:
    network = replace(parties.net.network, store_url=store_url)
    with closing(Server(parties, RunningCoordinator(network, tmp_path, blobs=seaweed.create_prefix()))) as server:
        yield Replicas(parties, server)


def upload(replicas: Replicas, party: Party) -> str:
    return replicas.server.client(party).put_blob(replicas.job.id, secrets.token_bytes(SIZE))


def request_blob(replicas: Replicas, party: Party, digest: str) -> httpx.Response:
    url = f"{replicas.server.url}/jobs/{replicas.job.id}/blobs/{digest}?redirect=true"
    return httpx.get(url, headers=replicas.server.headers(party), trust_env=False, timeout=60)


def count_bytes_of_a_round(replicas: Replicas, store_url: str | None) -> int:
    """Let three workers download a merged update and a checkpoint. Return the bytes that the coordinator has sent."""
    job = replicas.job
    state, merged = upload(replicas, replicas.verifier), upload(replicas, replicas.verifier)
    manifest = CheckpointManifest(stages=(state,), updates=(merged,))
    replicas.send(0)
    replicas.close_round(replicas.client.put_blob(job.id, manifest.to_bytes()), 0)
    network = replace(job.parties.net.network, coordinator=replicas.server.url, store_url=store_url)
    with closing(ChainClient.connect(network)) as chain:
        for worker in replicas.workers:
            with connect_coordinator(chain, worker.key, account=worker.account) as client:
                assert client.get_blob(job.id, merged, max_bytes=SIZE)
                assert client.get_blob(job.id, state, max_bytes=SIZE)
    return count_sent_bytes(replicas.server)


def count_sent_bytes(server: Server) -> int:
    counter = 'sentinel_sent_bytes_total{route="/jobs/{job}/blobs/{digest}"}'
    lines = server.metrics().splitlines()
    return sum(int(float(line.removeprefix(counter))) for line in lines if line.startswith(counter))


def test_no_merged_update_leaves_through_the_coordinator(replicas: Replicas, store_url: str) -> None:
    assert count_bytes_of_a_round(replicas, store_url) == 0


@pytest.mark.parametrize("store_url", [None])
def test_without_a_public_store_the_coordinator_sends_everything(replicas: Replicas) -> None:
    assert count_bytes_of_a_round(replicas, None) == 6 * SIZE


def test_a_member_with_an_older_manifest_is_not_redirected(replicas: Replicas) -> None:
    assert count_bytes_of_a_round(replicas, None) == 6 * SIZE


def test_an_unpaid_blob_gets_no_url(replicas: Replicas) -> None:
    assert request_blob(replicas, replicas.workers[0], upload(replicas, replicas.verifier)).status_code == 403


def test_a_workers_update_comes_from_the_store_despite_cuts_and_an_expired_url(
    parties: Parties, seaweed: Seaweed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = secrets.token_bytes(10 * SIZE)
    job, worker, verifier = parties.post_job(), parties.workers[0], parties.verifier
    job.claim(worker, 0)
    with CuttingProxy(seaweed.port, cut_after=SIZE) as proxy:
        network = replace(parties.net.network, store_url=proxy.url)
        with (
            closing(Server(parties, RunningCoordinator(network, tmp_path, blobs=seaweed.create_prefix()))) as server,
            CoordinatorClient(
                server.url, server.domain, verifier.key, account=verifier.account, store_url=proxy.url
            ) as client,
        ):
            digest = server.client(worker).put_blob(job.id, data)
            store = server.running.app.state.coordinator.blobs.store
            with monkeypatch.context() as patch:
                patch.setattr(s3, "_PRESIGNED_SECONDS", 1)
                expired = store.presign(job.id, digest)
            wait_until(
                lambda: (
                    httpx.get(expired, headers={"Range": "bytes=0-0"}, trust_env=False, timeout=60).status_code == 403
                )
            )
            valid = store.presign(job.id, digest)
            urls = iter([valid, expired])
            monkeypatch.setattr(store, "presign", lambda *_: next(urls, valid))

            assert client.get_blob(job.id, digest, max_bytes=len(data)) == data
            assert proxy.num_cuts >= 10
            assert proxy.received < 1.1 * len(data)
            assert client.get_range(job.id, digest, start=9, size=2 * SIZE, range_digest=None) == data[9 : 9 + 2 * SIZE]
            assert count_sent_bytes(server) == 0


def test_no_url_lets_an_organizer_or_a_backer_read_an_unpaid_update(parties: Parties, replicas: Replicas) -> None:
    organizer, backer, worker = parties.submitter, parties.outsider, parties.workers[0]
    pools = organizer.cold_chain.pools
    number = open_pool(parties.net, organizer, parties.verifier)
    pledge(backer, number, pools.get_pool(number).target)
    replicas.job = job = PostedJob(parties, pools.post_job(number), make_spec())
    job.accept()
    lease = job.claim(worker, 0)
    own, unpaid = upload(replicas, organizer), upload(replicas, worker)
    replicas.server.post(worker, job.update(lease, unpaid))
    secret = replicas.client.get_blob(job.id, unpaid, max_bytes=SIZE)[:32]

    def fetch(url: httpx.URL, target: str, method: str = "GET", headers: dict[str, str] | None = None) -> bytes:
        with closing(http.client.HTTPConnection(url.host, url.port, timeout=60)) as store:  # It sends `..` as it is.
            store.request(method, target, headers=headers or {})
            return store.getresponse().read()

    allowed = httpx.URL(request_blob(replicas, replicas.verifier, unpaid).headers["Location"])
    assert secret in fetch(allowed, allowed.raw_path.decode())
    for party in (organizer, backer):
        assert request_blob(replicas, party, unpaid).status_code == 403
        url = httpx.URL(request_blob(replicas, party, own).headers["Location"])
        signed = url.raw_path.decode()
        names = (
            unpaid,
            f"{own}/../{unpaid}",
            f"{own}%2F..%2F{unpaid}",
            f"{unpaid}%3F/../{own}",
            f"{unpaid}%23/../{own}",
        )
        for target in (allowed.path, f"{signed}&versionId=../{unpaid}", *(signed.replace(own, name) for name in names)):
            assert secret not in fetch(url, target)
        for header in ("X-Forwarded-Prefix", "X-Forwarded-Uri", "X-Original-Url"):
            for value in (url.path, f"{url.path}?", f"{url.path}#"):
                assert secret not in fetch(url, signed.replace(own, unpaid), headers={header: value})
        fetch(url, signed, "PUT", {"X-Amz-Copy-Source": allowed.path})
        assert secret not in fetch(url, signed, headers={"X-Amz-Copy-Source": allowed.path})


def test_a_url_reads_one_blob_for_a_short_time(replicas: Replicas) -> None:
    digest, other = upload(replicas, replicas.verifier), upload(replicas, replicas.verifier)
    url = request_blob(replicas, replicas.verifier, digest).headers["Location"]
    assert httpx.URL(url).params["X-Amz-Expires"] == "120"
    with httpx.Client(trust_env=False, timeout=60) as stranger:
        assert stranger.get(url).status_code == 200
        assert stranger.get(url.replace(digest, other)).status_code == 403
        assert stranger.put(url, content=b"rot").status_code == 403
