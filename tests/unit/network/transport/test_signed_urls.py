"""A hostile coordinator cannot send a party's requests into that party's own network."""

from __future__ import annotations

import socket

import pytest

from sentinel_market.network.transport.signed_urls import SignedUrlClient, may_follow

COORDINATOR = "https://market.example:8700"


@pytest.mark.parametrize(
    ("scheme", "addresses", "is_allowed"),
    [
        ("https", ["1.1.1.1"], True),
        ("http", ["1.1.1.1"], False),
        ("https", ["1.1.1.1", "192.168.0.1"], False),
        *(("https", [address], False) for address in ("127.0.0.1", "169.254.169.254", "100.64.0.1", "0.0.0.0")),
        *(("https", [address], False) for address in ("::1", "fd00::1", "fe80::1", "::ffff:10.0.0.1")),
    ],
)
def test_another_host_must_be_public_and_have_tls(
    monkeypatch: pytest.MonkeyPatch, scheme: str, addresses: list[str], is_allowed: bool
) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", (host, 443)) for host in addresses])
    assert may_follow(f"{scheme}://s3.example", COORDINATOR) == is_allowed
    assert may_follow(f"{scheme}://market.example:22", COORDINATOR) == is_allowed
    assert may_follow(COORDINATOR, COORDINATOR)


@pytest.mark.parametrize("origin", ["http://127.0.0.1", "https://localhost", "https://2130706433", "{}@127.0.0.1"])
def test_no_connection_is_made_to_this_machine(origin: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        urls = SignedUrlClient(COORDINATOR, timeout=1, tls=None)
        assert urls.transfer("GET", f"{origin.format(COORDINATOR)}:{listener.getsockname()[1]}/", max_bytes=9) is None
        assert urls.is_paused
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()
