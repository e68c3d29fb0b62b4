"""Transfers that are cut, killed, damaged or abandoned, and parts that are hostile."""

import logging
import os
import pickle
import secrets
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import httpx
import pytest

from sentinel_market.coordinator.database.parts import PartRepository
from sentinel_market.coordinator.services import retention, uploads
from sentinel_market.network.transport import partial, transfer
from sentinel_market.network.transport.api import MIN_PART_BYTES
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.network.transport.http import HttpClient
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError
from sentinel_market.utils.mapped import write_or_link
from testbed.cutting_proxy import CuttingProxy
from testbed.localnet import Party
from tests.integration.coordinator.support import Parties, Server, get_status, wait_until

pytestmark = pytest.mark.chain
PART = MIN_PART_BYTES
BLOB = secrets.token_bytes(3 * PART + 1000)
BLOB_DIGEST = digest_blob(BLOB)
KILLED_CLIENT = """
import os, pickle, signal, sys
from sentinel_market.network.transport.client import CoordinatorClient
from types import SimpleNamespace
url, address, headers, job_id, digest, kill_at = pickle.load(sys.stdin.buffer)
client, sizes = CoordinatorClient(url, None, SimpleNamespace(address=address)), []
client._build_headers = lambda: headers
client.on_transfer = lambda size: sizes.append(size) or (sum(sizes) > kill_at and os.kill(os.getpid(), signal.SIGKILL))
client.get_blob(job_id, digest, max_bytes=10**9)
"""


class StoppedTransferError(Exception):
    pass


class Link:
    """A job's submitter, whose bytes a proxy counts. Each call uses a new client, as a restarted program would."""

    def __init__(self, parties: Parties, server: Server, proxy: CuttingProxy) -> None:
        self.server, self.proxy, self.party = server, proxy, parties.submitter
        self.job = parties.post_job()

    def connect(self) -> CoordinatorClient:
        self.proxy.exchanges.clear()
        return CoordinatorClient(self.proxy.url, self.server.domain, self.party.key, account=self.party.account)

    def upload(self) -> int:
        """Upload `BLOB`, and return how many whole parts were sent."""
        with self.connect() as client:
            client.put_blob(self.job.id, BLOB)
        return self.proxy.sent // PART

    def download(self) -> int:
        """Download and compare `BLOB`, and return how many parts' worth of bytes were received."""
        with self.connect() as client:
            assert client.get_blob(self.job.id, BLOB_DIGEST, max_bytes=len(BLOB)) == BLOB
        return self.proxy.received // PART

    def stop_download(self) -> None:
        sizes = []

        def stop(size: int) -> None:
            sizes.append(size)
            if sum(sizes) > 1.5 * PART:
                raise StoppedTransferError

        with self.connect() as client:
            client.on_transfer = stop
            with pytest.raises(StoppedTransferError):
                client.get_blob(self.job.id, BLOB_DIGEST, max_bytes=len(BLOB))

    def send_part(self, index: int, *, party: Party | None = None, part: bytes = b"", **changes: Any) -> httpx.Response:
        part = part or BLOB[index * PART : (index + 1) * PART]
        query = {"size": len(BLOB), "start": index * PART, "part_digest": digest_blob(part)} | changes
        return self.request("PUT", f"uploads/{BLOB_DIGEST}", party, params=query, content=part)

    def complete(self, party: Party | None = None) -> httpx.Response:
        return self.request("POST", f"uploads/{BLOB_DIGEST}?size={len(BLOB)}", party)

    def request(self, method: str, path: str, party: Party | None = None, **options: Any) -> httpx.Response:
        url = f"{self.server.url}/jobs/{self.job.id}/{path}"
        headers = self.server.headers(party or self.party) | options.pop("headers", {})
        return httpx.request(method, url, headers=headers, trust_env=False, timeout=60, verify=False, **options)

    def list_parts(self) -> list[str]:
        return [path.rpartition("/")[2] for path in self.server.list_stored() if "/part-" in path]

    def restart_coordinator(self, **settings: Any) -> None:
        running = self.server.running
        running.stop()
        running.settings = replace(running.settings, **settings)
        running.start()


@pytest.fixture
def downloads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache" / "sentinel" / "partial"


@pytest.fixture
def link(parties: Parties, server: Server, downloads: Path) -> Iterator[Link]:
    with CuttingProxy(server.running.port) as proxy:
        yield Link(parties, server, proxy)


def test_a_link_that_cuts_every_connection_repeats_few_bytes(link: Link, downloads: Path, tmp_path: Path) -> None:
    link.proxy.cut_after = 30_000_000
    data = BLOB * 6
    with link.connect() as client:
        blob = client.get_blob(link.job.id, client.put_blob(link.job.id, data), max_bytes=len(data))
    assert digest_blob(blob) == digest_blob(data)
    assert link.proxy.num_cuts >= 2
    assert link.proxy.sent < 1.1 * len(data)
    assert link.proxy.received < 1.01 * len(data)
    assert not link.list_parts()

    write_or_link(tmp_path / "kept", blob)
    assert (tmp_path / "kept").samefile(*downloads.iterdir())
    del blob
    assert not list(downloads.iterdir())
    (tmp_path / "kept").unlink()


def test_an_upload_outlives_its_client_and_the_coordinator_and_only_a_damaged_part_is_repeated(link: Link) -> None:
    link.send_part(0)
    (first,) = link.list_parts()
    link.send_part(1)
    link.server.damage_blob(link.job.id, first)
    link.restart_coordinator()

    assert link.upload() == 2
    assert link.upload() == 0
    assert link.download() == 3
    assert not link.list_parts()


@pytest.mark.parametrize("size", [1000, len(BLOB)])
def test_bytes_that_change_on_their_way_are_sent_again(link: Link, monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    split_body, numbers = HttpClient._split_body, count()

    def damage_first_body(http: HttpClient, body: bytes, pause: Any) -> Iterator[bytes]:
        is_first = http.url == link.proxy.url and next(numbers) == 0
        return split_body(http, bytes(len(body)) if is_first else body, pause)

    monkeypatch.setattr(HttpClient, "_split_body", damage_first_body)
    with link.connect() as client:
        assert client.get_blob(link.job.id, client.put_blob(link.job.id, BLOB[:size]), max_bytes=size) == BLOB[:size]
    assert link.proxy.sent < size + 1.1 * PART


def test_a_long_join_outlives_its_request_and_runs_once(link: Link, monkeypatch: pytest.MonkeyPatch) -> None:
    may_finish, joins, add_blob = threading.Event(), [], PartRepository.add_blob

    def add_slowly(*arguments: Any, **options: Any) -> None:
        joins.append(arguments)
        may_finish.wait(60)
        add_blob(*arguments, **options)

    monkeypatch.setattr(PartRepository, "add_blob", add_slowly)
    monkeypatch.setattr(uploads, "JOIN_WAIT_SECONDS", 0)
    for index in range(4):
        link.send_part(index)
    assert [link.complete().json()["is_stored"] for _ in range(3)] == [False] * 3
    wait_until(lambda: joins)
    may_finish.set()
    assert link.upload() == 0
    assert len(joins) == 1


def test_a_killed_download_is_resumed(link: Link, downloads: Path) -> None:
    link.upload()
    party = link.party
    task = (link.server.url, party.key.address, link.server.headers(party), link.job.id, BLOB_DIGEST, 2.5 * PART)
    killed = subprocess.run([sys.executable, "-c", KILLED_CLIENT], input=pickle.dumps(task), check=False)
    assert killed.returncode == -signal.SIGKILL

    assert link.download() <= 1
    assert not list(downloads.iterdir())


def test_a_partial_download_is_replaced_if_it_is_damaged_and_expires_if_it_is_abandoned(
    link: Link, downloads: Path
) -> None:
    link.upload()
    for size in (PART, len(BLOB), len(BLOB) + 1):
        link.stop_download()
        (path,) = downloads.iterdir()
        path.write_bytes(bytes(size))
        assert link.download() >= 3

    link.stop_download()
    assert partial.sweep_downloads() == path.stat().st_size
    os.utime(path, (0, 0))
    with closing(partial.PartialDownload(path.name)), closing(partial.PartialDownload(path.name)) as second:
        second.append(bytes(PART))  # It must neither delete the file that is in use, nor write to it.
        assert path.stat().st_mtime == 0
    assert partial.sweep_downloads() == PART
    assert not path.exists()


def test_a_range_is_resumed_and_checked(link: Link) -> None:
    link.upload()
    link.proxy.cut_after = PART
    end = len(BLOB)
    with link.connect() as client:
        for start, size in ((0, 1), (7, 2 * PART), (end - 5, 100), (end, 1), (5, 0)):
            expected = BLOB[start : start + size]
            options = {"start": start, "size": size, "range_digest": digest_blob(expected)}
            assert client.get_range(link.job.id, BLOB_DIGEST, **options) == expected
        with pytest.raises(CoordinatorUnavailableError, match="wrong bytes"):
            client.get_range(link.job.id, BLOB_DIGEST, start=0, size=9, range_digest=BLOB_DIGEST)
    assert link.proxy.received < 2.1 * PART
    for header, status in (("bytes=5-1", 416), ("bytes=0-1,3-4", 200), (f"bytes={'9' * 5000}-", 200)):
        assert link.request("GET", f"blobs/{BLOB_DIGEST}", headers={"Range": header}).status_code == status


def test_parts_neither_poison_nor_unlock_the_blob_of_another_party(link: Link, parties: Parties) -> None:
    thief, link.party = link.party, parties.workers[0]
    link.job.claim(link.party, 0)

    def send_junk() -> None:
        assert link.complete(thief).json() == {"start": 0, "stop": len(BLOB), "is_stored": False}
        link.send_part(0, party=thief, part=bytes(len(BLOB)))
        assert link.complete(thief).status_code == 422

    link.send_part(0)
    assert link.request("GET", f"blobs/{link.list_parts()[0]}", thief).status_code == 422
    assert link.request("GET", f"blobs/{digest_blob(BLOB[:PART])}", thief).status_code == 404
    send_junk()
    assert link.upload() == 2
    send_junk()

    link.send_part(0, party=thief)  # Knowing some of the bytes is not enough.
    assert link.request("GET", f"blobs/{BLOB_DIGEST}", thief, headers={"Range": "bytes=0-9"}).status_code == 403
    assert link.download() == 3


def test_only_the_next_part_is_kept(link: Link) -> None:
    link.send_part(0)
    for index, part in ((0, b""), (2, b""), (1, b"tiny"), (1, BLOB)):
        assert link.send_part(index, part=part).json()["start"] == PART
    assert len(link.list_parts()) == 1


def test_abandoned_parts_use_the_quota_until_they_give_way_or_expire(
    link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    link.restart_coordinator(max_account_bytes=len(BLOB))
    link.send_part(0, size=2 * PART)
    assert get_status(link.upload) == 413
    assert link.proxy.sent < PART

    monkeypatch.setattr(retention, "_ABANDONED_SECONDS", 0)
    assert get_status(link.upload) == 429
    assert not link.list_parts()

    link.send_part(0, size=2 * PART)
    assert link.list_parts()
    monkeypatch.setattr(retention, "KEEP_PARTS_SECONDS", 0)
    retention._delete_expired_uploads(link.server.running.app.state.coordinator)
    assert not link.list_parts()
    assert link.upload() == 3  # The blob fills the quota exactly, so its parts are not charged on top of it.
    assert get_status(link.server.client(link.party).put_blob, link.job.id, b"more") == 413


def test_the_parts_of_a_former_worker_and_of_a_refused_job_make_room(link: Link, parties: Parties) -> None:
    worker = parties.workers[0]
    link.job.claim(worker, 0)
    link.send_part(0, party=worker)
    for worker_keys in ({worker.key.address}, set()):
        retention.evict_former_worker(link.server.running.app.state.coordinator, link.job.read(), worker_keys)
        assert len(link.list_parts()) == len(worker_keys)

    link.job = parties.post_job(accept=False)
    assert link.send_part(0).status_code == 200
    link.party.chain.market.close_job(link.job.id)
    wait_until(lambda: not link.list_parts())


def test_a_probe_sends_one_part_and_finds_that_a_blob_would_not_fit(link: Link) -> None:
    link.restart_coordinator(max_account_bytes=50 * PART)
    with link.connect() as client:
        for _ in range(2):
            client.probe_upload(link.job.id, 50 * PART)
        assert link.proxy.sent // PART == 2
        assert len(link.list_parts()) == 1
        assert get_status(client.probe_upload, link.job.id, 51 * PART) == 413


def test_a_repeated_probe_finds_a_full_disk_whenever_an_upload_does(link: Link) -> None:
    client = link.server.client(link.party)
    settings = link.server.running.settings
    copies_on_disk = 2 if settings.blobs is None else 1
    for size, needed in ((1000, 1000), (len(BLOB), copies_on_disk * len(BLOB))):
        client.probe_upload(link.job.id, size)
        with patch("shutil.disk_usage", return_value=SimpleNamespace(free=settings.min_free_bytes + needed - 1)):
            assert get_status(client.put_blob, link.job.id, BLOB[:size]) == 507
            assert get_status(client.probe_upload, link.job.id, size) == 507


def test_a_blob_that_the_store_has_lost_is_restored_within_a_full_quota(link: Link) -> None:
    link.restart_coordinator(max_account_bytes=len(BLOB))
    link.upload()
    link.server.running.app.state.coordinator.blobs.store.delete(link.job.id, BLOB_DIGEST)
    assert link.send_part(0, size=PART).status_code == 413
    assert link.upload() == 3
    assert get_status(link.server.client(link.party).put_blob, link.job.id, b"more") == 413


def test_ctrl_c_during_a_write_leaves_an_intact_download(downloads: Path) -> None:
    with closing(partial.PartialDownload("name")) as download:
        download.append(BLOB[:PART])
        download._file = Mock(wraps=download._file)
        download._file.flush.side_effect = [KeyboardInterrupt, None]
        with pytest.raises(KeyboardInterrupt):
            download.append(BLOB[PART:])
    assert digest_blob((downloads / "name").read_bytes()) == BLOB_DIGEST


def test_a_leftover_that_cannot_be_opened_blocks_neither_a_download_nor_the_sweep(downloads: Path) -> None:
    (downloads / "name").mkdir(parents=True)
    with closing(partial.PartialDownload("name")) as download:
        download.append(BLOB)
    assert partial.sweep_downloads() == len(BLOB)


def test_a_long_transfer_without_a_bar_logs_its_progress(
    link: Link, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(transfer, "monotonic", count(step=30).__next__)
    with caplog.at_level(logging.INFO, transfer.__name__):
        link.upload()
        link.download()
    for verb in ("Uploading", "Downloading"):
        assert f"{verb} the blob {BLOB_DIGEST[:8]}: 6.3 of 6.3 MB." in caplog.messages
