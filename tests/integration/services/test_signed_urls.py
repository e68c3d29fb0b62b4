"""Large blobs go straight to and from S3. A party that holds a signed URL can do nothing else with it."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest

from lab.harness.ports import find_free_port
from sentinel_market.coordinator.storage.s3 import S3BlobStore
from sentinel_market.network.transport.api import MIN_SIGNED_BYTES, SIGNED_UPLOAD_HEADERS, SignedUpload
from sentinel_market.network.transport.http import HttpClient
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError
from tests.integration.coordinator.support import Parties, Server, get_status, wait_until
from tests.integration.services.servers import Postgres
from tests.support.localnet import Party

pytestmark = [pytest.mark.postgres, pytest.mark.s3]
StartServer = Callable[..., Server]
BLOB, OTHER_BLOB = secrets.token_bytes(MIN_SIGNED_BYTES), secrets.token_bytes(MIN_SIGNED_BYTES)
DIGEST = digest_blob(BLOB)


def post(server: Server, party: Party, path: str) -> httpx.Response:
    return httpx.post(server.url + path, headers=server.headers(party), trust_env=False, timeout=60)


def start_upload(server: Server, party: Party, job_id: str) -> SignedUpload:
    response = post(server, party, f"/jobs/{job_id}/blobs/{DIGEST}/upload?size={len(BLOB)}")
    return SignedUpload.from_bytes(response.raise_for_status().content)


def finish_upload(server: Server, party: Party, job_id: str, upload: SignedUpload) -> int:
    return post(server, party, f"/jobs/{job_id}/uploads/{upload.name}").status_code


def put(url: str, content: Any, headers: Any = SIGNED_UPLOAD_HEADERS) -> int:
    """Return the status, or 0 if S3 hangs up on the body."""
    try:
        return httpx.put(url, content=content, headers=headers, trust_env=False, timeout=60).status_code
    except (httpx.NetworkError, httpx.RemoteProtocolError):
        return 0


def test_a_large_blob_passes_by_the_coordinator_and_s3_sees_no_token(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, client = parties.post_job(), server.client(parties.submitter)
    request, to_s3 = HttpClient.request, []

    def record(self: HttpClient, method: str, path: str, **options: Any) -> Any:
        response = request(self, method, path, **options)
        if self.url == server.url:
            assert len(options["body"] or b"") + len(response.body or b"") < 4096
        else:
            to_s3.append((method, options["headers"]))
        return response

    monkeypatch.setattr(HttpClient, "request", record)
    assert client.get_blob(job.id, client.put_blob(job.id, BLOB), max_bytes=len(BLOB)) == BLOB
    assert to_s3 == [("PUT", SIGNED_UPLOAD_HEADERS), ("GET", {})]
    assert server.list_stored() == [f"{job.id}/{DIGEST}"]


def test_wrong_bytes_never_get_a_blobs_name(parties: Parties, server: Server) -> None:
    job, party = parties.post_job(), parties.submitter
    for stored in ([], [f"{job.id}/{DIGEST}"]):
        upload = start_upload(server, party, job.id)
        assert put(upload.url, BLOB + b"more") != 200
        assert put(upload.url, OTHER_BLOB) == 200
        assert finish_upload(server, parties.verifiers[0], job.id, upload) == 404
        assert finish_upload(server, party, job.id, upload) == 422
        assert server.list_stored() == stored
        assert not stored or server.client(party).get_blob(job.id, DIGEST, max_bytes=len(BLOB)) == BLOB
        server.client(party).put_blob(job.id, BLOB)


def test_a_url_changes_nothing_once_any_coordinator_has_checked_the_bytes(
    parties: Parties, start_server: StartServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, job, party = start_server(), start_server(), parties.post_job(), parties.submitter
    upload, publish = start_upload(first, party, job.id), S3BlobStore.publish_upload
    has_begun, is_checked = threading.Event(), threading.Event()

    def send_slowly() -> Iterator[bytes]:
        yield OTHER_BLOB[:-1]
        has_begun.set()
        is_checked.wait(60)
        yield OTHER_BLOB[-1:]

    def publish_after_attack(*arguments: Any) -> None:
        is_checked.set()
        slow_put.result()
        put(upload.url, OTHER_BLOB)
        publish(*arguments)

    monkeypatch.setattr(S3BlobStore, "publish_upload", publish_after_attack)
    assert put(upload.url, BLOB) == 200
    with ThreadPoolExecutor(1) as thread:
        headers = SIGNED_UPLOAD_HEADERS | {"Content-Length": str(len(BLOB))}
        slow_put = thread.submit(put, upload.url, send_slowly(), headers)
        assert has_begun.wait(60)
        assert finish_upload(second, party, job.id, upload) == 204
    put(upload.url, OTHER_BLOB)
    assert finish_upload(first, party, job.id, upload) == 404
    assert first.client(party).get_blob(job.id, DIGEST, max_bytes=len(BLOB)) == BLOB


def test_a_url_neither_copies_nor_reads_the_blob_of_another_job(parties: Parties, server: Server) -> None:
    job, own_job, thief = parties.post_job(), parties.post_job(parties.outsider), parties.outsider
    server.client(parties.submitter).put_blob(job.id, BLOB)
    upload = start_upload(server, thief, own_job.id)
    copy = [("x-amz-copy-source", f"{server.running.settings.blobs.removeprefix('s3:/')}/{job.id}/{DIGEST}")]
    signed, one_byte = list(SIGNED_UPLOAD_HEADERS.items()), [("x-amz-copy-source-range", "bytes=0-0")]
    for headers in (copy, copy + signed, copy + one_byte, copy + one_byte + signed, copy + signed + one_byte):
        assert put(upload.url, OTHER_BLOB, headers) != 200
    assert finish_upload(server, thief, own_job.id, upload) == 422

    server.client(thief).put_blob(own_job.id, BLOB)
    with httpx.Client(trust_env=False, timeout=60) as http:
        url = http.get(f"{server.url}/jobs/{own_job.id}/blobs/{DIGEST}?signed=1", headers=server.headers(thief)).text
        statuses = [http.get(tried).status_code for tried in (url, url.replace(own_job.id, job.id), url.split("?")[0])]
        assert [*statuses, http.put(url).status_code, http.delete(url).status_code] == [200, 403, 403, 403, 403]


def test_the_submitter_gets_no_url_for_an_unpaid_update(parties: Parties, server: Server) -> None:
    job, worker = parties.post_job(), parties.workers[0]
    lease = job.claim(worker, 0)
    server.post(worker, job.update(lease, server.client(worker).put_blob(job.id, BLOB)))

    url = f"{server.url}/jobs/{job.id}/blobs/{DIGEST}?signed=1"
    with httpx.Client(trust_env=False, timeout=60) as http:
        statuses = [http.get(url, headers=server.headers(party)).status_code for party in (worker, parties.submitter)]
    assert statuses == [307, 403]


def test_an_abandoned_upload_counts_until_it_is_deleted(
    parties: Parties, start_server: StartServer, postgres: Postgres
) -> None:
    server, job = start_server(max_account_bytes=len(BLOB) + 10_000), parties.post_job()
    client = server.client(parties.submitter)
    assert put(start_upload(server, parties.submitter, job.id).url, BLOB) == 200
    assert get_status(client.put_blob, job.id, OTHER_BLOB) == 413
    assert len(server.list_stored()) == 1
    postgres.execute("UPDATE uploads SET expires_at = 0")
    wait_until(lambda: get_status(client.put_blob, job.id, OTHER_BLOB) == 200)
    assert server.list_stored() == [f"{job.id}/{digest_blob(OTHER_BLOB)}"]


def test_blobs_go_through_the_coordinator_if_s3_is_out_of_reach(parties: Parties, start_server: StartServer) -> None:
    server, job = start_server(public_s3_url=f"http://127.0.0.1:{find_free_port()}"), parties.post_job()
    server.client(parties.submitter).put_blob(job.id, BLOB)
    assert server.client(parties.verifiers[0]).get_blob(job.id, DIGEST, max_bytes=len(BLOB)) == BLOB
    assert server.list_stored() == [f"{job.id}/{DIGEST}"]


def test_wrong_bytes_from_s3_are_noticed(parties: Parties, server: Server) -> None:
    job, client = parties.post_job(), server.client(parties.submitter)
    server.damage_blob(job.id, client.put_blob(job.id, BLOB), OTHER_BLOB)
    with pytest.raises(CoordinatorUnavailableError, match="wrong bytes"):
        client.get_blob(job.id, DIGEST, max_bytes=len(BLOB))
