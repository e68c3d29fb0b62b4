"""Filling the coordinator: a job stores only what its fee pays for, and little before it has paid."""

import secrets
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from sentinel_market.coordinator.database import usage
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.costs.fees import planned_storage_bytes, storage_fee
from sentinel_market.protocol.costs.storage import plan_storage
from sentinel_market.protocol.status import Status
from sentinel_market.utils.blobs import digest_blob
from testbed.coordinator import RunningCoordinator
from testbed.localnet import UNIT
from testbed.small_job import DATA, make_spec
from tests.integration.coordinator.support import Parties, PostedJob, Server, get_status, wait_until

pytestmark = pytest.mark.chain
StartServer = Callable[..., Server]
MB = 10**6
ONE_BASE_UNIT = {"steps": 1, "terms": {"verifier_price": 0, "price": 1}}


def upload(client: CoordinatorClient, job: PostedJob, size: int) -> int:
    return get_status(client.put_blob, job.id, secrets.token_bytes(size))


def fill(client: CoordinatorClient, job: PostedJob) -> int:
    """Upload junk until it is refused, and return the bytes that were taken."""
    taken = 0
    for size in (2 * MB, MB // 2, MB // 8):
        while (status := upload(client, job, size)) == 200:
            taken += size
            assert taken < 50 * MB
        assert status == 413
    return taken


def test_a_job_worth_one_base_unit_stores_a_few_megabytes(parties: Parties, server: Server) -> None:
    job, worker = parties.post_job(**ONE_BASE_UNIT), parties.workers[0]
    assert job.read().budget == 1
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    job.claim(worker, 0)
    taken = [fill(server.client(party), job) for party in (parties.submitter, worker, parties.verifier)]
    assert min(taken) > 0
    assert sum(taken) <= planned_storage_bytes(job.spec) < 25 * MB


def test_the_storage_fee_must_pay_for_the_plan_until_the_deadline(parties: Parties, tmp_path: Path) -> None:
    price, hour = UNIT // 1000, 3600
    fee = storage_fee(make_spec(), hour, price)
    running = RunningCoordinator(replace(parties.net.network, storage_price=price), tmp_path)
    with closing(Server(parties, running)) as server:
        client = server.client(parties.submitter)
        for offered, seconds, status in ((fee, hour, 200), (fee // 2, hour, 402), (fee, 48 * hour, 402)):
            deadline = parties.net.reader.head_time() + seconds
            job = parties.post_job(accept=False, terms={"storage_fee": offered, "deadline": deadline})
            assert get_status(client.put_job_file, job.id, job.spec.to_bytes()) == status
            assert (client.get_job_file(job.read()) is not None) == (status == 200)


def test_junk_cannot_precede_a_job_file_that_does_not_pay_for_it(parties: Parties, server: Server) -> None:
    job, client = parties.post_job(accept=False), server.client(parties.submitter)
    assert upload(client, job, plan_storage(job.spec).submitter.size + 1) == 200
    assert get_status(client.put_job_file, job.id, job.spec.to_bytes()) == 413
    assert client.get_job_file(job.read()) is None


def test_junk_cannot_be_on_its_way_while_the_job_file_arrives(parties: Parties, server: Server) -> None:
    job, client = parties.post_job(accept=False), server.client(parties.submitter)
    junk = secrets.token_bytes(3 * MB)

    def send_slowly() -> Iterator[bytes]:
        yield junk[: 2 * MB]
        wait_until(server.list_stored)
        client.put_job_file(job.id, job.spec.to_bytes())
        yield junk[2 * MB :]

    headers = server.headers(parties.submitter) | {"Content-Length": str(len(junk))}
    url = f"{server.url}/jobs/{job.id}/blobs/{digest_blob(junk)}"
    assert httpx.put(url, content=send_slowly(), headers=headers, trust_env=False, timeout=60).status_code == 413
    assert server.list_stored() == []
    client.put_blob(job.id, DATA)


def test_unaccepted_jobs_share_small_caps_until_they_are_accepted_or_closed(
    parties: Parties, start_server: StartServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(usage, "_SMALL_JOB_BYTES", MB // 10)
    server = start_server(max_unaccepted_job_bytes=MB, max_unaccepted_account_bytes=2 * MB, max_unaccepted_bytes=3 * MB)
    accepted, closed, third = (parties.post_job(accept=False) for _ in range(3))
    foreign, last = (parties.post_job(parties.outsider, accept=False) for _ in range(2))
    own, other = server.client(parties.submitter), server.client(parties.outsider)
    assert upload(own, accepted, MB + 1) == 413
    assert [upload(own, job, MB) for job in (accepted, closed, third)] == [200, 200, 413]
    assert [upload(other, job, MB) for job in (foreign, last)] == [200, 413]
    assert upload(other, last, MB // 10) == 200  # A small job is never kept out.

    accepted.accept()
    wait_until(lambda: upload(other, last, MB // 2) == 200)
    assert upload(own, third, MB) == 413

    refusal = Status(role="verifier", account=parties.verifier.account, state="refused", reason="It pays little.")
    server.client(parties.verifier).put_status(closed.id, refusal)
    parties.submitter.chain.market.close_job(closed.id)
    wait_until(lambda: upload(own, third, MB) == 200)
    assert not any(name.startswith(closed.id) for name in server.list_stored())
    assert upload(own, closed, 1) == 410
    assert [seen.status for seen in own.get_statuses(closed.id)] == [refusal]


def test_workers_that_upload_junk_and_leave_do_not_stop_the_job(parties: Parties, server: Server) -> None:
    job, verifier = parties.post_job(), parties.verifier
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    size = plan_storage(job.spec).worker.size * 9 // 10
    hog, *other_hogs = parties.workers
    lease = job.claim(hog, 0)
    client = server.client(hog)
    # It is the first to upload the data and a checkpoint, so it is charged for them.
    needed = [client.put_blob(job.id, DATA), *server.put_checkpoint(hog, job)]
    record = job.build_record(checkpoint=needed[1])
    server.post(verifier, job.round_message(record))
    junk = client.put_blob(job.id, bytes(size))
    job.leave(hog, lease)
    for other_hog in other_hogs:
        lease = job.claim(other_hog, 0)
        assert upload(server.client(other_hog), job, size - 1) == 200
        job.leave(other_hog, lease)
    honest = parties.net.party(stake=job.read().terms.stake)
    job.claim(honest, 0)

    client = server.client(honest)
    assert [upload(client, job, size) for _ in range(2)] == [413, 200]
    assert not client.has_blob(job.id, junk)
    assert all(client.has_blob(job.id, blob) for blob in needed)
