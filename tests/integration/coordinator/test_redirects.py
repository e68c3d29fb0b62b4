"""The client against a hostile coordinator that redirects its downloads, and a hostile store."""

import itertools
from collections.abc import Callable, Iterable, Iterator

import pytest

from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.network.transport.downloads import _warn_of_store
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError
from testbed.small_job import DIGEST
from tests.integration.coordinator.test_hostile_coordinator import (
    DOMAIN,
    KEY,
    OK,
    HostileServer,
    drip,
    response,
    serve_hostile,
)

BLOB = b"a merged update"
SIGNED_PATH = "/bucket/blob?signature=secret"


@pytest.fixture
def coordinator() -> Iterator[HostileServer]:
    with serve_hostile() as server:
        yield server


@pytest.fixture
def store() -> Iterator[HostileServer]:
    with serve_hostile() as server:
        server.answer = lambda: [response(BLOB)]
        yield server


def redirect(url: str) -> bytes:
    return response(b"", 307, f"Location: {url}\r\n")


def redirect_if_allowed(coordinator: HostileServer, url: str) -> None:
    coordinator.answer = lambda: [redirect(url) if "redirect=true" in coordinator.requests[-1] else response(BLOB)]


def download(coordinator: HostileServer, store_url: str | None, counted: list[int] | None = None) -> bytes | None:
    with CoordinatorClient(coordinator.url, DOMAIN, KEY, store_url=store_url, timeout=2) as client:
        client.on_transfer = None if counted is None else counted.append
        return client.get_blob(DIGEST, digest_blob(BLOB), max_bytes=1000)


def test_the_store_gets_the_signed_path_and_no_token(coordinator: HostileServer, store: HostileServer) -> None:
    redirect_if_allowed(coordinator, store.url + SIGNED_PATH)
    assert download(coordinator, store.url) == BLOB
    assert len(coordinator.requests) == 1
    assert store.requests[0].startswith(f"GET {SIGNED_PATH} ")
    assert "Authorization" not in store.requests[0]


def test_the_stores_bytes_pass_the_bandwidth_meter(coordinator: HostileServer, store: HostileServer) -> None:
    redirect_if_allowed(coordinator, store.url + SIGNED_PATH)
    counted: list[int] = []
    download(coordinator, store.url, counted)
    assert sum(counted) == len(BLOB)


def test_the_store_is_reached_through_the_proxy(
    coordinator: HostileServer, store: HostileServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", store.url)
    monkeypatch.setenv("no_proxy", "")
    redirect_if_allowed(coordinator, "http://store.invalid/blob")
    download(coordinator, "http://store.invalid")
    assert store.requests[0].startswith("GET http://store.invalid/blob ")


@pytest.mark.parametrize("location", ["http://{other}/x", "{store}@{other}/x", "@{other}/x", "//{other}/x", ""])
def test_no_other_server_is_asked(coordinator: HostileServer, store: HostileServer, location: str) -> None:
    with serve_hostile() as other:
        redirect_if_allowed(coordinator, location.format(store=store.url, other=other.url.removeprefix("http://")))
        assert download(coordinator, store.url) == BLOB
    assert other.connections == 0
    assert store.connections == 0


@pytest.mark.parametrize("path", ["/a b", "/ü", "/[", "/\x7f"])
def test_a_malformed_location_does_no_harm(coordinator: HostileServer, store: HostileServer, path: str) -> None:
    redirect_if_allowed(coordinator, store.url + path)
    assert download(coordinator, store.url) == BLOB


def test_without_a_store_no_redirect_is_followed(coordinator: HostileServer, store: HostileServer) -> None:
    coordinator.answer = lambda: [redirect(store.url + SIGNED_PATH)]
    with pytest.raises(CoordinatorUnavailableError, match="307"):
        download(coordinator, None)
    assert store.connections == 0


def test_only_one_redirect_is_followed(coordinator: HostileServer, store: HostileServer) -> None:
    coordinator.answer = store.answer = lambda: [redirect(store.url + SIGNED_PATH)]
    with pytest.raises(CoordinatorUnavailableError, match="307"):
        download(coordinator, store.url)
    assert len(store.requests) == sum("redirect=true" in request for request in coordinator.requests)


@pytest.mark.parametrize(
    "answer",
    [
        lambda: [response(b"other bytes")],
        lambda: [response(SIGNED_PATH.encode(), 403)],
        lambda: [SIGNED_PATH.encode() + b"\r\n\r\n"],
        lambda: itertools.chain([OK + b"\r\n"], itertools.repeat(bytes(65536))),
        lambda: drip(OK + b"X-Slow: ", b"a"),
    ],
    ids=["wrong bytes", "refusal", "no HTTP", "endless", "slow"],
)
def test_the_coordinator_stands_in_for_a_failing_store(
    coordinator: HostileServer,
    store: HostileServer,
    caplog: pytest.LogCaptureFixture,
    answer: Callable[[], Iterable[bytes]],
) -> None:
    _warn_of_store.cache_clear()
    redirect_if_allowed(coordinator, store.url + SIGNED_PATH)
    store.answer = answer
    assert download(coordinator, store.url) == BLOB
    assert store.url in caplog.text
    assert "secret" not in caplog.text
