"""The client against a server that answers with whatever bytes a test chooses."""

import contextlib
import gzip
import itertools
import socketserver
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace

import pytest

from sentinel_market.network.transport.api import TOKEN_SECONDS, FeedResponse, parse_access_token
from sentinel_market.network.transport.client import CoordinatorClient, RequestRefusedError
from sentinel_market.network.transport.health import find_coordinator_problem
from sentinel_market.protocol.market import Domain
from sentinel_market.protocol.messages import ValidationLossMessage, sign_message
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError, CoordinatorUnavailableError, MalformedError, SpecError
from testbed.small_job import DIGEST, make_spec, make_terms

KEY = SigningKey(bytes(31) + b"\x01")
DOMAIN = Domain(chain_id=1, court=KEY.address)
OK = b"HTTP/1.1 200 OK\r\n"


class HostileServer(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.answer: Callable[[], Iterable[bytes]] = lambda: [response(b"")]
        self.requests: list[str] = []
        self.connections = 0


class _Handler(socketserver.StreamRequestHandler):
    server: HostileServer

    def handle(self) -> None:
        self.server.connections += 1
        with contextlib.suppress(OSError):
            while head := b"".join(itertools.takewhile(bytes.strip, self.rfile)):
                self.server.requests.append(head.decode())
                for part in self.server.answer():
                    self.wfile.write(part)


def response(body: bytes, status: int = 200, headers: str = "") -> bytes:
    return f"HTTP/1.1 {status} X\r\n{headers}Content-Length: {len(body)}\r\n\r\n".encode() + body


def drip(start: bytes, part: bytes) -> Iterator[bytes]:
    yield start
    while True:
        time.sleep(0.02)
        yield part


@contextlib.contextmanager
def serve_hostile() -> Iterator[HostileServer]:
    with HostileServer() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def hostile() -> Iterator[HostileServer]:
    with serve_hostile() as server:
        yield server


@pytest.fixture
def client(hostile: HostileServer) -> Iterator[CoordinatorClient]:
    with CoordinatorClient(hostile.url, DOMAIN, KEY) as client:
        yield client


@pytest.mark.parametrize(
    "answer",
    [
        lambda: [],
        lambda: drip(OK + b"X-Slow: ", b"a"),
        lambda: drip(b"", b"HTTP/1.1 102 Processing\r\n\r\n"),
        lambda: drip(OK + b"Content-Length: 1000000\r\n\r\n", b"a"),
    ],
    ids=["silence", "slow headers", "endless interim answers", "slow body"],
)
def test_a_slow_answer_ends(hostile: HostileServer, answer: Callable[[], Iterable[bytes]]) -> None:
    hostile.answer = answer
    with CoordinatorClient(hostile.url, DOMAIN, timeout=0.3) as client, pytest.raises(CoordinatorUnavailableError):
        client.get_blob(DIGEST, DIGEST, max_bytes=2**31)


def test_an_endless_body_ends(hostile: HostileServer, client: CoordinatorClient) -> None:
    hostile.answer = lambda: itertools.chain([OK + b"\r\n"], itertools.repeat(bytes(65536)))
    with pytest.raises(MalformedError):
        client.get_blob(DIGEST, DIGEST, max_bytes=1000)
    with pytest.raises(CoordinatorUnavailableError):
        client.read_feed(DIGEST)
    hostile.answer = lambda: itertools.chain([b"HTTP/1.1 403 X\r\n\r\n"], itertools.repeat(bytes(65536)))
    with pytest.raises(RequestRefusedError):
        client.get_blob(DIGEST, DIGEST, max_bytes=2**40)


def test_a_blob_that_is_announced_as_too_large_is_not_read(hostile: HostileServer, client: CoordinatorClient) -> None:
    hostile.answer = lambda: [OK + b"Content-Length: 1001\r\n\r\n"]  # A client that waited for the body would time out.
    with pytest.raises(MalformedError):
        client.get_blob(DIGEST, DIGEST, max_bytes=1000)


def test_a_trickle_between_cuts_ends(hostile: HostileServer, client: CoordinatorClient) -> None:
    def send_one_byte() -> Iterator[bytes]:
        yield response(b"ab", 206 if "Range" in hostile.requests[-1] else 200)[:-1]
        raise ConnectionAbortedError

    hostile.answer = send_one_byte
    with pytest.raises(CoordinatorUnavailableError):
        client.get_blob(DIGEST, DIGEST, max_bytes=1000)
    assert len(hostile.requests) == 3


def test_an_upload_that_is_never_enough_ends(hostile: HostileServer, client: CoordinatorClient) -> None:
    hostile.answer = lambda: [response(b'{"start":9000000,"stop":9000001,"is_stored":false}')]
    with pytest.raises(CoordinatorUnavailableError, match="keeps losing"):
        client.put_blob(DIGEST, bytes(3_000_000))


def test_asking_for_a_blob_keeps_the_connection(hostile: HostileServer, client: CoordinatorClient) -> None:
    hostile.answer = lambda: [OK + b"Content-Length: 1001\r\n\r\n"]
    assert client.has_blob(DIGEST, DIGEST)
    assert client.has_blob(DIGEST, DIGEST)
    assert hostile.connections == 1


def test_the_health_check_names_another_protocol_version(hostile: HostileServer) -> None:
    hostile.answer = lambda: [response(b"", headers=f"Sentinel-Release: 0.999.0+h1 {DIGEST}\r\n")]
    assert f"#sha256={DIGEST}" in str(find_coordinator_problem(hostile.url))


def test_the_health_check_uses_the_proxy_of_all_other_requests(
    hostile: HostileServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("all_proxy", "socks5://proxy.invalid")
    monkeypatch.setenv("http_proxy", hostile.url)
    monkeypatch.setenv("no_proxy", "")
    assert not find_coordinator_problem("http://market.invalid")


def test_nothing_is_decompressed_and_no_redirect_is_followed(hostile: HostileServer, client: CoordinatorClient) -> None:
    hostile.answer = lambda: [response(gzip.compress(bytes(10**6)), headers="Content-Encoding: gzip\r\n")]
    with pytest.raises(CoordinatorUnavailableError, match="wrong bytes"):
        client.get_blob(DIGEST, digest_blob(bytes(10**6)), max_bytes=10**6)
    hostile.answer = lambda: [response(b"", 302, "Location: /elsewhere\r\n")]
    with pytest.raises(CoordinatorUnavailableError, match="302"):
        client.has_blob(DIGEST, DIGEST)
    assert len(hostile.requests) == 2


@pytest.mark.parametrize("answer", [response(b"\x1b[2J\xff\n" * 500, 403), b"\x1b[2J" * 500 + b"\r\n\r\n"])
def test_an_error_is_short_and_printable(hostile: HostileServer, client: CoordinatorClient, answer: bytes) -> None:
    hostile.answer = lambda: [answer]
    with pytest.raises(CoordinatorUnavailableError) as raised:
        client.read_feed(DIGEST)
    assert str(raised.value).isprintable()
    assert len(str(raised.value)) < 1000


def test_envelopes_that_are_not_valid_are_left_out(hostile: HostileServer, client: CoordinatorClient) -> None:
    good, foreign = (
        sign_message(KEY, ValidationLossMessage(job=job_id, checkpoint=DIGEST, steps=0, loss=1)).envelope
        for job_id in (DIGEST, "cd" * 32)
    )
    envelopes = [
        ("{}", good.signature),
        (good.text, "x"),
        (foreign.text, foreign.signature),
        (good.text, good.signature),
    ]
    page = FeedResponse(feed_id="0" * 32, envelopes=envelopes, position=4, more=False)
    hostile.answer = lambda: [response(page.to_bytes())]
    assert [signed.envelope for signed in client.read_feed(DIGEST).messages] == [good]


def test_a_job_file_must_match_the_terms(hostile: HostileServer, client: CoordinatorClient) -> None:
    spec = make_spec()
    hostile.answer = lambda: [response(spec.to_bytes())]
    with pytest.raises(CoordinatorUnavailableError, match="wrong file"):
        client.get_job_file(SimpleNamespace(id=DIGEST, number=1, terms=make_terms(make_spec(stages=2))))
    with pytest.raises(SpecError, match="steps is 20 in the job file, but 5 on the chain"):
        client.get_job_file(SimpleNamespace(id=DIGEST, number=1, terms=replace(make_terms(spec), steps=5)))


def test_one_connection_serves_all_requests_and_the_token_is_renewed(
    hostile: HostileServer, client: CoordinatorClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.has_blob(DIGEST, DIGEST)
    later = time.time() + 2 * TOKEN_SECONDS
    monkeypatch.setattr("sentinel_market.network.transport.client.time", SimpleNamespace(time=lambda: later))
    client.has_blob(DIGEST, DIGEST)
    token = hostile.requests[-1].partition("Bearer ")[2].split()[0]
    assert parse_access_token(token, DOMAIN, now=later).signer == KEY.address
    assert hostile.connections == 1


def test_closing_ends_a_long_poll(hostile: HostileServer, client: CoordinatorClient) -> None:
    asked = threading.Event()
    hostile.answer = lambda: asked.set() or []
    with ThreadPoolExecutor(1) as threads:
        poll = threads.submit(client.read_feed, DIGEST, wait=30)
        asked.wait()
        client.close()
        assert isinstance(poll.exception(timeout=20), CoordinatorUnavailableError)


def test_loopback_goes_direct_and_other_hosts_through_the_proxy(
    hostile: HostileServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", hostile.url)
    monkeypatch.setenv("no_proxy", "")
    for url in (hostile.url, "http://coordinator.invalid:8700"):
        with CoordinatorClient(url, DOMAIN) as client:
            client.has_blob(DIGEST, DIGEST)
    assert hostile.requests[0].startswith("HEAD /jobs/")
    assert hostile.requests[1].startswith("HEAD http://coordinator.invalid:8700/jobs/")


@pytest.mark.parametrize("url", ["localhost:8700", "ftp://host", "http://host:port", "http://"])
def test_a_wrong_address_is_one_sentence(url: str) -> None:
    with pytest.raises(ConfigError, match="write it like"):
        CoordinatorClient(url, DOMAIN)
