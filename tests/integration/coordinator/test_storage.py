"""The feed and the blobs: order, limits, hostile bodies, restarts and the loss of storage."""

import secrets
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest

from sentinel_market.coordinator.database.blobs import BlobRepository
from sentinel_market.network.chain.market import Market
from sentinel_market.network.transport.client import RequestRefusedError
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.costs.storage import checkpoint_bytes, plan_storage
from sentinel_market.protocol.messages import Envelope, Reason, sign_message
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ChainUnavailableError, ConfigError, CoordinatorUnavailableError, MalformedError
from testbed.coordinator import RunningCoordinator
from testbed.small_job import DATA
from tests.integration.coordinator.support import Parties, Server, get_status, wait_until

pytestmark = pytest.mark.chain
StartServer = Callable[..., Server]


def test_blobs_and_the_job_file_come_back_as_they_were_sent(parties: Parties, server: Server) -> None:
    job = parties.post_job()
    client = server.client(parties.submitter)
    assert client.get_job_file(job.read()) is None
    assert get_status(client.put_job_file, job.id, job.spec.to_bytes() + b" ") == 422
    for data in (b"", DATA, secrets.token_bytes(5 * 2**20 + 1)):
        assert not client.has_blob(job.id, digest_blob(data))
        digest = client.put_blob(job.id, data)
        assert client.has_blob(job.id, digest)
        assert client.get_blob(job.id, digest, max_bytes=len(data)) == data
    with pytest.raises(MalformedError):
        client.get_blob(job.id, digest, max_bytes=1000)
    client.put_job_file(job.id, job.spec.to_bytes())
    assert client.get_job_file(job.read()) == job.spec


def test_the_feed_keeps_its_order_and_takes_a_message_once(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sentinel_market.coordinator.database.messages.MAX_PAGE_BYTES", 5000)
    job, worker = parties.post_job(), parties.workers[0]
    lease = job.claim(worker, 0)
    client = server.client(worker)
    assert get_status(server.post, worker, job.update(lease, digest_blob(b"update"))) == 409
    blob = client.put_blob(job.id, b"update")
    sent = [server.post(worker, job.update(lease, blob, cursor)) for cursor in (0, 1, 2, 1)][:3]
    sent += [server.post(parties.verifier, job.validation(steps=steps)) for steps in range(2)]

    pages = [client.read_feed(job.id)]
    while pages[-1].more:
        pages.append(client.read_feed(job.id, after=pages[-1].position))
    assert len(pages) > 1
    assert [signed.envelope for page in pages for signed in page.messages] == sent
    assert client.read_feed(job.id, after=5, wait=0.05).position == 5


def test_long_polls_hold_no_thread_and_are_limited_for_each_party(parties: Parties, start_server: StartServer) -> None:
    server = start_server(max_requests=50)
    job = parties.post_job()
    reader = server.client(parties.submitter)
    with ThreadPoolExecutor(51) as threads:
        polls = [threads.submit(reader.read_feed, job.id, wait=30) for _ in range(51)]
        refused = next(as_completed(polls))
        assert get_status(refused.result) == 429
        envelope = server.post(parties.verifier, job.validation())
        assert all(poll.result().messages[0].envelope == envelope for poll in polls if poll is not refused)


def test_neither_a_stranger_nor_a_worker_pushes_out_data(parties: Parties, start_server: StartServer) -> None:
    server = start_server(max_job_bytes=10_000_000, max_job_messages=200)
    job, own_job = parties.post_job(replicas=2), parties.post_job(parties.outsider)
    hog, honest, successor = parties.workers
    lease, honest_lease = job.claim(hog, 0), job.claim(honest, 1)
    data = server.client(parties.submitter).put_blob(job.id, DATA)

    def count_taken(send: Callable[[int], object]) -> int:
        statuses = [get_status(send, index) for index in range(40)]
        assert set(statuses) == {200, 413}
        return statuses.count(200)

    assert get_status(server.client(parties.outsider).put_blob, job.id, bytes(3_000_000)) == 403
    count_taken(lambda _: server.client(parties.outsider).put_blob(own_job.id, secrets.token_bytes(200_000)))
    server.copy_blob(hog, job, data)
    assert count_taken(lambda index: server.post(hog, job.update(lease, data, loss=index))) == 20
    assert count_taken(lambda _: server.client(hog).put_blob(job.id, secrets.token_bytes(200_000))) == 4
    job.leave(hog, lease)

    for worker, claimed in ((honest, honest_lease), (successor, job.claim(successor, 0))):
        server.post(worker, job.update(claimed, server.client(worker).put_blob(job.id, secrets.token_bytes(900_000))))
        assert server.client(worker).has_blob(job.id, data)
    server.put_checkpoint(parties.verifier, job)
    server.post(parties.verifier, job.validation())


def test_other_workers_and_the_submitter_cannot_take_a_workers_share(
    parties: Parties, start_server: StartServer
) -> None:
    server = start_server(max_account_bytes=1_000_000)
    job = parties.post_job(replicas=4)
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    hog, honest, _ = parties.workers
    for slot in range(3):
        job.claim(hog, slot)
    job.claim(honest, 3)
    share = plan_storage(job.spec).worker.size
    for _ in range(3):
        server.client(hog).put_blob(job.id, secrets.token_bytes(share))
    assert get_status(server.client(hog).put_blob, job.id, b"more") == 413
    server.client(honest).put_blob(job.id, secrets.token_bytes(share))


def test_workers_that_come_and_go_cannot_use_up_a_verifiers_share(parties: Parties, server: Server) -> None:
    job, worker, client = parties.post_job(), parties.workers[0], server.client(parties.verifier)
    client.put_job_file(job.id, job.spec.to_bytes())
    client.put_blob(job.id, secrets.token_bytes(plan_storage(job.spec).verifier.size))
    job.leave(worker, job.claim(worker, 0))
    assert get_status(client.put_blob, job.id, b"a manifest") == 413

    job.claim(worker, 0)
    for _ in range(2):  # The newest checkpoint and the best one, as before the verifier unloads a job.
        checkpoint = secrets.token_bytes(checkpoint_bytes(job.spec))
        wait_until(lambda blob=checkpoint: get_status(client.put_blob, job.id, blob) == 200)  # type: ignore[misc]


@pytest.mark.parametrize("cap", [{"max_job_bytes": 1_000_000}, {"max_job_messages": 60}, {"max_blob_bytes": 5000}])
def test_a_job_whose_workers_would_exceed_a_cap_cannot_be_accepted(
    parties: Parties, start_server: StartServer, cap: dict[str, int]
) -> None:
    job, client = parties.post_job(accept=False), start_server(**cap).client(parties.submitter)
    assert get_status(client.put_job_file, job.id, job.spec.to_bytes()) == 413
    assert client.get_job_file(job.read()) is None


def test_a_job_whose_checkpoint_would_exceed_a_cap_cannot_be_accepted(
    parties: Parties, start_server: StartServer
) -> None:
    job = parties.post_job(accept=False)
    client = start_server(max_blob_bytes=checkpoint_bytes(job.spec) // 4).client(parties.submitter)
    assert get_status(client.put_job_file, job.id, job.spec.to_bytes()) == 413


def test_uploads_at_the_same_time_share_one_limit(parties: Parties, start_server: StartServer) -> None:
    server = start_server(max_job_bytes=4_000_000)
    job = parties.post_job()
    client = server.client(parties.submitter)
    with ThreadPoolExecutor(8) as threads:
        blobs = [secrets.token_bytes(400_000) for _ in range(8)]
        statuses = list(threads.map(lambda blob: get_status(client.put_blob, job.id, blob), blobs))
    assert 1 <= statuses.count(200) <= 2


def test_later_uploads_do_not_get_an_earlier_one_refused(
    parties: Parties, start_server: StartServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    blob_bytes = 1_200_000  # A smaller upload is checked only when it is complete.
    server = start_server(max_job_bytes=10 * blob_bytes)
    job, client = parties.post_job(), server.client(parties.submitter)
    all_arrived, first_answered = threading.Barrier(3), threading.Event()
    check_upload = BlobRepository.check_upload

    def check_first_upload_first(*arguments: Any, size: int, **options: Any) -> int | None:
        all_arrived.wait(60)
        if size > blob_bytes:
            first_answered.wait(60)
        return check_upload(*arguments, size=size, **options)

    monkeypatch.setattr(BlobRepository, "check_upload", check_first_upload_first)
    with ThreadPoolExecutor(3) as threads:
        blobs = [secrets.token_bytes(blob_bytes) for _ in range(3)]
        uploads = [threads.submit(get_status, client.put_blob, job.id, blob) for blob in blobs]
        first_upload = next(as_completed(uploads))
        first_answered.set()
    assert first_upload.result() == 200
    assert 413 in [upload.result() for upload in uploads]


def test_the_jobs_of_one_submitter_share_a_cap(parties: Parties, start_server: StartServer) -> None:
    server = start_server(max_account_bytes=1_000_000)
    first, second, foreign = parties.post_job(), parties.post_job(), parties.post_job(parties.outsider)
    client = server.client(parties.submitter)
    client.put_blob(first.id, bytes(600_000))
    with pytest.raises(
        CoordinatorUnavailableError, match=r"\(413\): the jobs of one submitter may store 1,000,000 bytes"
    ):
        client.put_blob(second.id, bytes(600_000))
    client.put_blob(second.id, bytes(300_000))
    server.client(parties.outsider).put_blob(foreign.id, bytes(600_000))


def test_the_job_file_narrows_a_workers_limit(parties: Parties, server: Server) -> None:
    job, worker = parties.post_job(), parties.workers[0]
    job.claim(worker, 0)
    client = server.client(worker)
    client.put_blob(job.id, bytes(20_000_000))
    client.put_job_file(job.id, job.spec.to_bytes())
    assert get_status(client.put_blob, job.id, b"more") == 413


def test_a_full_disk_refuses_blobs_and_keeps_the_feed_going(parties: Parties, start_server: StartServer) -> None:
    server = start_server(min_free_bytes=2**60)
    job = parties.post_job()
    with pytest.raises(RequestRefusedError, match="disk is full") as refusal:
        server.client(parties.submitter).put_blob(job.id, DATA)
    assert refusal.value.lacks_room
    server.post(parties.verifier, job.validation())


def test_hostile_bodies_are_refused_and_leave_nothing(parties: Parties, start_server: StartServer) -> None:
    server = start_server(max_blob_bytes=1000)
    job, verifier = parties.post_job(), parties.verifier
    feed, blob = f"/jobs/{job.id}/feed", f"/jobs/{job.id}/blobs/{digest_blob(DATA)}"
    good = sign_message(verifier.key, job.validation()).envelope
    drops = (Reason(cause=Cause.QUALIFYING_STEP, details="x" * 1000),) * 30
    too_long = job.round_message(job.build_record(), drops=drops)
    table = [
        ("PUT", blob, b"other bytes", 422),
        ("PUT", blob, bytes(1001), 413),
        ("PUT", blob, iter([DATA]), 411),
        ("PUT", f"/jobs/{job.id}/blobs/{'A' * 64}", DATA, 422),
        ("PUT", f"/jobs/{job.id}/file", bytes(200_000), 413),
        ("POST", feed, b"\xff\x00", 422),
        ("POST", feed, b"[" * 20_000, 422),
        ("POST", feed, b'"' * 2**20, 413),
        ("POST", feed, Envelope(text=good.text + " ", signature=good.signature).to_bytes(), 422),
        ("POST", feed, Envelope(text=good.text, signature="0" * 130).to_bytes(), 422),
        ("POST", feed, sign_message(verifier.key, too_long).envelope.to_bytes(), 413),
        ("GET", f"{feed}?after=-1", None, 422),
        ("GET", f"{feed}?after={'9' * 5000}", None, 422),
        ("GET", f"{feed}?wait=nan", None, 422),
        ("GET", f"/api/jobs/{'9' * 100}", None, 404),
        ("GET", "/api/jobs/x", None, 422),
    ]
    with httpx.Client(base_url=server.url, headers=server.headers(verifier), trust_env=False, timeout=60) as http:
        statuses = [http.request(method, path, content=body).status_code for method, path, body, _ in table]
    assert statuses == [row[-1] for row in table]
    assert server.list_stored() == []
    assert server.client(verifier).read_feed(job.id).messages == []


def test_an_upload_that_stalls_is_cut_off_and_leaves_nothing(parties: Parties, start_server: StartServer) -> None:
    server = start_server(idle_seconds=0.5)
    job, verifier = parties.post_job(), parties.verifier
    blob = f"/jobs/{job.id}/blobs/{digest_blob(DATA)}"
    with socket.create_connection(("127.0.0.1", server.running.port), timeout=60) as stalled:
        token = server.headers(verifier)["Authorization"]
        stalled.sendall(
            f"PUT {blob} HTTP/1.1\r\nHost: x\r\nAuthorization: {token}\r\nContent-Length: 9\r\n\r\nab".encode()
        )
        assert b" 408 " in stalled.recv(1000)
    assert server.list_stored() == []


def test_a_reader_that_stalls_is_cut_off(parties: Parties, start_server: StartServer) -> None:
    server = start_server(max_requests=1)
    job, client = parties.post_job(), server.client(parties.submitter)
    digest = client.put_blob(job.id, bytes(40_000_000))
    server.running.stop()  # The short timeout begins only now, because it could end the upload on a loaded machine.
    server.running.settings = replace(server.running.settings, idle_seconds=1)
    server.running.start()
    token = server.headers(parties.submitter)["Authorization"]
    with socket.create_connection(("127.0.0.1", server.running.port), timeout=60) as stalled:
        stalled.sendall(
            f"GET /jobs/{job.id}/blobs/{digest} HTTP/1.1\r\nHost: x\r\nAuthorization: {token}\r\n\r\n".encode()
        )
        assert b" 200 " in stalled.recv(100)
        wait_until(lambda: get_status(client.read_feed, job.id) == 200)
        assert len(stalled.makefile("rb").read()) < 40_000_000


def test_a_restart_keeps_the_feed_the_blobs_and_the_counts(parties: Parties, start_server: StartServer) -> None:
    server = start_server(max_job_bytes=6_000_000)
    job, verifier = parties.post_job(), parties.verifier
    client = server.client(verifier)
    blob = client.put_blob(job.id, bytes(900_000))
    server.post(verifier, job.validation())
    before = client.read_feed(job.id)

    server.running.stop()
    with pytest.raises(CoordinatorUnavailableError):
        client.read_feed(job.id)
    server.running.start()

    second = server.post(verifier, job.validation(steps=1))
    after = client.read_feed(job.id, after=before.position)
    assert after.feed_id == before.feed_id
    assert [signed.envelope for signed in after.messages] == [second]
    assert client.has_blob(job.id, blob)
    assert get_status(client.put_blob, job.id, bytes(900_001)) == 413


def test_after_a_loss_of_storage_the_parties_upload_everything_again(parties: Parties, server: Server) -> None:
    job, verifier = parties.post_job(), parties.verifier
    worker = parties.workers[0]
    lease = job.claim(worker, 0)
    update = server.post(worker, job.update(lease, server.client(worker).put_blob(job.id, b"update")))
    validation = server.post(verifier, job.validation())
    client = server.client(worker)
    before = client.read_feed(job.id)

    server.lose_storage()
    lost = client.read_feed(job.id, after=before.position, wait=30)
    assert lost.feed_id != before.feed_id
    assert lost.messages == []
    assert lost.position == 0

    client.post_message(job.id, validation)
    client.put_blob(job.id, b"update")
    client.post_message(job.id, update)
    client.put_blob(job.id, DATA)
    client.put_job_file(job.id, job.spec.to_bytes())
    assert [signed.envelope for signed in server.client(verifier).read_feed(job.id).messages] == [validation, update]


def test_a_damaged_blob_is_noticed_and_can_be_replaced(parties: Parties, server: Server) -> None:
    job, client = parties.post_job(), server.client(parties.submitter)
    digest = client.put_blob(job.id, DATA)
    server.damage_blob(job.id, digest)
    with pytest.raises(CoordinatorUnavailableError, match="wrong bytes"):
        client.get_blob(job.id, digest, max_bytes=1000)
    client.put_blob(job.id, DATA)
    assert client.get_blob(job.id, digest, max_bytes=1000) == DATA


def test_known_parties_go_on_while_the_chain_is_away(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, client = parties.post_job(), server.client(parties.submitter)
    client.read_feed(job.id)
    failures = []

    def fail(*args: object, **kwargs: object) -> None:
        failures.append(args)
        raise ChainUnavailableError("https://rpc.example/secret does not answer")

    monkeypatch.setattr(Market, "get_job", fail)
    wait_until(lambda: client.put_blob(job.id, DATA) and len(failures) > 1)
    with pytest.raises(CoordinatorUnavailableError, match=r"\(503\): the coordinator cannot read the chain$"):
        server.client(parties.outsider).read_feed(job.id)


def test_a_folder_that_cannot_be_used_is_one_sentence(parties: Parties, tmp_path: Path) -> None:
    (tmp_path / "coordinator.sqlite3").write_bytes(b"not a database" * 100)
    with pytest.raises(ConfigError, match=r"coordinator\.sqlite3 is damaged.*backup"):
        RunningCoordinator(parties.net.network, tmp_path)
    with pytest.raises(ConfigError, match="Not a directory; check the path"):
        RunningCoordinator(parties.net.network, tmp_path / "coordinator.sqlite3" / "folder")


def test_the_coordinator_does_not_import_torch() -> None:
    code = "import sys, sentinel_market.coordinator.server; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
