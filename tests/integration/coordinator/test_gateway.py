"""The coordinator's port: TLS, addresses, limits on connections and requests, health and metrics."""

import contextlib
import gc
import ipaddress
import logging
import socket
import ssl
import time
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from sentinel_market.coordinator.gateway import connections, middleware
from sentinel_market.coordinator.server import CoordinatorServer
from sentinel_market.coordinator.settings import CoordinatorSettings, GatewaySettings
from sentinel_market.coordinator.storage.files import FileBlobStore
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.rpc import FallbackProvider
from sentinel_market.network.hosting.certificate import leaf_certificate, make_certificate
from sentinel_market.network.join import JoinLine, fetch_manifest
from sentinel_market.network.manifest import digest_manifest
from sentinel_market.network.transport.client import CoordinatorClient, RequestRefusedError
from sentinel_market.network.transport.tls import client_context
from sentinel_market.utils.errors import ChainUnavailableError, ConfigError, CoordinatorUnavailableError
from testbed.localnet import new_key
from tests.integration.coordinator.support import Parties, Server, get_status, wait_until

pytestmark = pytest.mark.chain

StartServer = Callable[..., Server]
REQUEST = b"GET /manifest HTTP/1.1\r\nHost: x\r\n\r\n"


@pytest.fixture(autouse=True)
def _no_errors_in_the_log(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    yield
    errors = [record for record in caplog.get_records("call") if record.levelno >= logging.WARNING]
    assert [record.getMessage() for record in errors if record.name.startswith(("asyncio", "uvicorn"))] == []


@pytest.fixture
def tls(tmp_path: Path) -> GatewaySettings:
    certificate, key = tmp_path / "certificate.pem", tmp_path / "key.pem"
    content = make_certificate()
    certificate.write_text(leaf_certificate(content))
    key.write_bytes(content.partition(b"-----BEGIN CERTIFICATE")[0])
    return GatewaySettings(tls_certificate=certificate, tls_key=key)


@pytest.fixture
def connect() -> Iterator[Callable[..., socket.socket]]:
    """Open a connection from a loopback address, and send some bytes."""
    with contextlib.ExitStack() as sockets:

        def open_socket(server: Server, data: bytes = b"", *, source: int = 1, secure: bool = False) -> socket.socket:
            sock = socket.create_connection(("127.0.0.1", server.running.port), 30, (f"127.0.0.{source}", 0))
            if secure:
                sock = client_context(server.running.gateway.tls_certificate.read_text()).wrap_socket(sock)
            sockets.enter_context(sock).sendall(data)
            return sock

        yield open_socket


def read_to_end(sock: socket.socket) -> bytes:
    """Return what the server sends before it hangs up. Raises TimeoutError if it does not."""
    received = b""
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        while chunk := sock.recv(65536):
            received += chunk
    return received


def is_served(sock: socket.socket) -> bool:
    with contextlib.suppress(ConnectionError):
        sock.sendall(b"HEAD /static/index.html HTTP/1.1\r\nHost: x\r\n\r\n")
        return sock.recv(65536).startswith(b"HTTP/1.1 200")
    return False


def test_members_reach_the_manifest_the_chain_and_their_jobs_over_tls(
    parties: Parties, start_server: StartServer, tls: GatewaySettings, connect: Callable[..., socket.socket]
) -> None:
    server, job = start_server(gateway=tls, max_blob_bytes=1 << 20), parties.post_job()
    pinned = tls.tls_certificate.read_text()
    manifest = httpx.get(f"{server.url}/manifest", verify=client_context(pinned), trust_env=False).content
    assert parties.net.network.join_line(server.url).endswith(digest_manifest(manifest))
    assert b"127.0.0.1" not in manifest
    chain = ChainClient.connect(replace(parties.net.network, certificate=pinned).served_at(server.url))
    assert chain.market.get_job(job.id).id == job.id
    submitter = parties.submitter
    with CoordinatorClient(server.url, server.domain, submitter.cold_key, certificate=pinned) as client:
        with pytest.raises(RequestRefusedError, match="the limit is 1,048,576"):
            client.put_blob(job.id, bytes(32 << 20))
        assert client.get_blob(job.id, client.put_blob(job.id, b"data"), max_bytes=4) == b"data"

    plain = httpx.get(server.url.replace("https", "http"), trust_env=False)
    assert plain.status_code == 400
    assert plain.text == "this port uses TLS; begin the address with https"
    assert b"HTTP" not in read_to_end(connect(server, b"\x16\x03\x01\x00\x05hello"))


def test_a_wrong_certificate_gets_a_sentence(parties: Parties, tls: GatewaySettings, tmp_path: Path) -> None:
    mistakes = {
        "only .*key.pem is given": replace(tls, tls_certificate=None),
        "absent.pem .*No such file": replace(tls, tls_certificate=tmp_path / "absent.pem"),
        "not a certificate and its key": replace(tls, tls_certificate=tls.tls_key),
    }
    for sentence, gateway in mistakes.items():
        with pytest.raises(ConfigError, match=sentence):
            CoordinatorServer(
                parties.net.reader, CoordinatorSettings(directory=tmp_path), host="127.0.0.1", port=0, gateway=gateway
            )


def test_two_colons_listen_on_every_address_that_the_machine_has(start_server: StartServer) -> None:
    port = start_server(host="::").running.port
    for host in ["127.0.0.1", "[::1]"] if socket.has_dualstack_ipv6() else ["127.0.0.1"]:
        assert httpx.get(f"http://{host}:{port}/healthz", trust_env=False).json() == {"ok": True}


def test_slow_and_silent_clients_are_cut_off(
    parties: Parties,
    start_server: StartServer,
    tls: GatewaySettings,
    connect: Callable[..., socket.socket],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connections, "KEEP_ALIVE_SECONDS", 1)
    server = start_server(gateway=replace(tls, header_seconds=3), idle_seconds=1)
    long_poll = b"GET /open-jobs?after=%s&wait=4 HTTP/1.1\r\nHost: x\r\n\r\n"
    with CoordinatorClient(server.url, server.domain, certificate=tls.tls_certificate.read_text()) as client:
        patient = connect(server, long_poll % client.get_open_jobs().version.encode(), secure=True)
    slow = [
        connect(server),
        connect(server, b"\x16\x03\x01"),
        connect(server, secure=True),
        connect(server, REQUEST[:-4], secure=True),
        connect(server, REQUEST + REQUEST[:-4], secure=True),
        connect(server, b"POST /rpc HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{", secure=True),
    ]
    assert [read_to_end(sock)[9:12] for sock in slow] == [b"", b"", b"", b"", b"200", b"408"]
    assert patient.recv(65536).startswith(b"HTTP/1.1 200")


def test_a_client_that_reads_nothing_is_cut_off(
    server: Server, connect: Callable[..., socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "KEEP_ALIVE_SECONDS", 1)
    monkeypatch.setattr(connections, "MIN_BYTES_PER_SECOND", 10**9)
    server.running.app.state.gateway.manifest = bytes(16 << 20)
    sock = connect(server, REQUEST * 3)
    wait_until(lambda: 'sentinel_refusals_total{reason="slow"}' in server.metrics())
    assert len(read_to_end(sock)) < 3 * (16 << 20)


def test_a_client_that_reads_too_slowly_is_cut_off(
    server: Server,
    connect: Callable[..., socket.socket],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(middleware, "KEEP_ALIVE_SECONDS", 1)
    monkeypatch.setattr(middleware, "MIN_BYTES_PER_SECOND", 10**9)
    caplog.set_level(logging.CRITICAL, "uvicorn.error")  # It logs the unfinished response.
    server.running.app.state.gateway.manifest = bytes(64 << 20)
    sock = connect(server, REQUEST)
    received = 0
    while chunk := sock.recv(65536):
        received += len(chunk)
        time.sleep(0.005)
    assert 0 < received < 64 << 20


def test_abandoned_downloads_hold_little_memory_and_free_it_without_the_garbage_collector(
    start_server: StartServer, tls: GatewaySettings, connect: Callable[..., socket.socket]
) -> None:
    server = start_server(gateway=tls)
    server.running.app.state.gateway.manifest = bytes(16 << 20)

    def measure_mebibytes() -> float:
        snapshot = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/asyncio/*")])
        return sum(trace.size for trace in snapshot.traces) / 2**20

    with contextlib.ExitStack() as stack:
        gc.disable()
        stack.callback(gc.enable)
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        readers = [connect(server, REQUEST, secure=True) for _ in range(8)]
        for reader in readers:
            reader.recv(1)
        assert measure_mebibytes() < 8
        for reader in readers:
            reader.close()
        wait_until(lambda: measure_mebibytes() < 1)


@pytest.mark.parametrize(
    ("start", "status"),
    [
        (b"POST /speed-test HTTP/1.1\r\nHost: x\r\nContent-Length: 999999999999\r\n\r\n", b"401"),
        (b"GET /manifest HTTP/1.1\r\nHost: x\r\nContent-Length: 999999999999\r\n\r\n", b"200"),
        (b"POST /rpc HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nffffffffff\r\n", b"411"),
        (b"POST /rpc HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nnonsense\r\n", b""),
        (b"GET / HTTP/1.1\r\nHost: x\r\nCookie: " + b"a" * 20_000 + b"\r\n\r\n", b"400"),
    ],
    ids=["refused", "needless", "chunked", "broken chunks", "large headers"],
)
def test_an_upload_that_nobody_wants_is_not_read(
    server: Server, connect: Callable[..., socket.socket], start: bytes, status: bytes
) -> None:
    sock = connect(server, start)
    with pytest.raises(ConnectionError):
        sock.sendall(b"a" * (64 << 20))
    assert read_to_end(sock)[9:12] == status


def test_few_addresses_cannot_take_all_connections(
    start_server: StartServer, connect: Callable[..., socket.socket]
) -> None:
    server = start_server(gateway=GatewaySettings(exempt_loopback=False, max_connections=6, max_address_connections=4))
    honest = connect(server, source=2)
    greedy = [connect(server, source=3) for _ in range(5)]
    assert [is_served(sock) for sock in greedy] == [True, True, True, True, False]
    newcomers = [connect(server, source=source) for source in (4, 5, 6)]
    assert all(is_served(sock) for sock in [*newcomers, honest])
    assert [is_served(sock) for sock in greedy[:4]] == [False, False, True, True]


def test_only_a_staked_account_makes_room_for_more_connections(
    parties: Parties, start_server: StartServer, connect: Callable[..., socket.socket]
) -> None:
    server = start_server(gateway=GatewaySettings(exempt_loopback=False, max_address_connections=8))
    for source, party, status, num_served in ((2, parties.outsider, b"403", 8), (3, parties.workers[0], b"204", 10)):
        token = server.headers(party)["Authorization"].encode()
        request = b"DELETE /listings/worker HTTP/1.1\r\nHost: x\r\nAuthorization: %s\r\n\r\n" % token
        assert connect(server, request, source=source).recv(65536)[9:12] == status
        assert 1 + sum(is_served(connect(server, source=source)) for _ in range(11)) == num_served


def test_a_full_coordinator_evicts_a_stranger_before_an_address_with_stake(
    parties: Parties, start_server: StartServer, connect: Callable[..., socket.socket]
) -> None:
    server = start_server(gateway=GatewaySettings(exempt_loopback=False, max_connections=11, header_seconds=600))
    token = server.headers(parties.workers[0])["Authorization"].encode()
    request = b"DELETE /listings/worker HTTP/1.1\r\nHost: x\r\nAuthorization: %s\r\n\r\n" % token
    staked = [connect(server, source=2) for _ in range(5)]
    assert connect(server, request, source=2).recv(65536)[9:12] == b"204"
    strangers = [connect(server, source=3) for _ in range(5)]
    assert is_served(connect(server, source=4))
    assert not is_served(strangers[0])
    assert all(is_served(sock) for sock in staked)


def test_a_refused_connection_is_told_the_reason(
    parties: Parties, start_server: StartServer, tls: GatewaySettings, connect: Callable[..., socket.socket]
) -> None:
    server = start_server(gateway=replace(tls, exempt_loopback=False, max_address_connections=1, header_seconds=600))
    network = replace(parties.net.network, certificate=tls.tls_certificate.read_text()).served_at(server.url)
    connect(server)
    with pytest.raises(CoordinatorUnavailableError, match="--max-address-connections"):
        fetch_manifest(JoinLine(server.url, ""))
    provider = FallbackProvider(network.rpc, certificates=network.pinned_endpoints, pauses=())
    with pytest.raises(ChainUnavailableError, match="--max-address-connections"):
        provider.request("eth_chainId")


def test_requests_count_after_their_client_has_hung_up(
    parties: Parties, start_server: StartServer, connect: Callable[..., socket.socket]
) -> None:
    server = start_server(gateway=GatewaySettings(exempt_loopback=False, max_address_connections=3))
    version = server.client(parties.outsider).get_open_jobs().version.encode()
    for _ in range(3):
        connect(server, b"GET /open-jobs?after=%s&wait=30 HTTP/1.1\r\nHost: x\r\n\r\n" % version, source=2).close()
    wait_until(lambda: "sentinel_connections 2.0" in server.metrics())
    assert connect(server, REQUEST, source=2).recv(65536).startswith(b"HTTP/1.1 429")


@pytest.mark.parametrize(
    ("settings", "is_limited", "is_header_believed"),
    [
        ({}, False, False),
        ({"exempt_loopback": False}, True, False),
        ({"trusted_proxies": (ipaddress.ip_network("127.0.0.1"),)}, True, True),
    ],
    ids=["loopback", "direct", "proxy"],
)
def test_an_address_has_a_rate(
    start_server: StartServer, settings: dict[str, Any], is_limited: bool, is_header_believed: bool
) -> None:
    server = start_server(gateway=GatewaySettings(address_rate=0.2, **settings))
    with httpx.Client(base_url=server.url, trust_env=False, timeout=30) as http:

        def status(path: str, forwarded_for: str) -> int:
            return http.get(path, headers={"X-Forwarded-For": forwarded_for}).status_code

        assert status("/absent", "192.0.2.1") == 404
        assert status("/manifest", "192.0.2.2, 192.0.2.1") == (429 if is_limited else 200)
        assert status("/manifest", "192.0.2.2") == (429 if is_limited and not is_header_believed else 200)


def test_a_party_has_a_rate_that_strangers_cannot_use_up(parties: Parties, start_server: StartServer) -> None:
    server, job = start_server(gateway=GatewaySettings(exempt_loopback=False, account_rate=0.5)), parties.post_job()
    submitter = server.client(parties.submitter)
    impostor = CoordinatorClient(server.url, server.domain, new_key(), account=parties.submitter.account)
    with impostor, ThreadPoolExecutor(10) as threads:
        assert set(threads.map(lambda _: get_status(impostor.read_feed, job.id), range(10))) == {403}
    statuses = [get_status(submitter.read_feed, job.id) for _ in range(30)]
    assert statuses[:5] == [200] * 5
    assert 429 in statuses
    assert get_status(server.client(parties.verifier).read_feed, job.id) == 200


def test_metrics_name_routes_and_nothing_private(parties: Parties, server: Server) -> None:
    job, client = parties.post_job(), server.client(parties.submitter)
    digest = client.put_blob(job.id, b"seven b")
    client.get_blob(job.id, digest, max_bytes=7)
    with httpx.Client(base_url=server.url, trust_env=False) as http:
        http.request("INVENTED", "/invented")
        http.get("/static/invented.js")
    metrics, route = server.metrics(), 'route="/jobs/{job}/blobs/{digest}"'
    assert f'sentinel_requests_total{{method="PUT",{route},status="204"}} 1.0' in metrics
    assert f'sentinel_request_seconds_count{{method="GET",{route}}} 1.0' in metrics
    assert f"sentinel_received_bytes_total{{{route}}} 7.0" in metrics
    assert f"sentinel_sent_bytes_total{{{route}}} 7.0" in metrics
    assert 'sentinel_requests_total{method="other",route="other",status="404"} 1.0' in metrics
    for verifier in parties.net.reader.registry.list_verifiers():
        metrics = metrics.replace(verifier, "")
    assert not any(text in metrics.lower() for text in (job.id, digest, "0x", "127.0.0.1", "invented"))


def test_health_needs_the_storage(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError("the disk is gone")

    monkeypatch.setattr(FileBlobStore, "get_size", fail)
    assert httpx.get(f"{server.url}/healthz", trust_env=False).status_code == 507


def test_health_needs_room_on_the_disk(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=0))
    assert httpx.get(f"{server.url}/healthz", trust_env=False).status_code == 507
    assert "sentinel_disk_free_bytes 0.0" in server.metrics()


def test_health_needs_a_database_that_takes_writes(server: Server) -> None:
    assert httpx.get(f"{server.url}/healthz", trust_env=False).status_code == 200
    with server.running.app.state.coordinator.database.engine.begin() as connection:
        connection.exec_driver_sql("PRAGMA query_only=ON")
    assert httpx.get(f"{server.url}/healthz", trust_env=False).status_code == 507
