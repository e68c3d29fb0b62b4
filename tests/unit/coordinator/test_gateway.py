"""The addresses of clients, and the rate limiter."""

from ipaddress import ip_network

import pytest

from sentinel_market.coordinator.gateway.addresses import ClientAddress, classify_peer, resolve_forwarded_for
from sentinel_market.coordinator.gateway.rate_limiter import RateLimiter
from sentinel_market.coordinator.gateway.shares import SHARE_SECONDS, AddressShares
from sentinel_market.coordinator.settings import GatewaySettings

SETTINGS = GatewaySettings(trusted_proxies=(ip_network("10.0.0.0/8"), ip_network("127.0.0.2")))


@pytest.mark.parametrize(
    ("peer", "client"),
    [
        ("192.0.2.1", ClientAddress("192.0.2.1")),
        ("::ffff:192.0.2.1", ClientAddress("192.0.2.1")),
        ("2001:db8:0:1:2:3:4:5", ClientAddress("2001:db8:0:1::/64")),
        ("fe80::1%eth0", ClientAddress("fe80::/64")),
        ("::ffff:127.0.0.1", ClientAddress("127.0.0.1", is_exempt=True)),
        ("::ffff:127.0.0.2", ClientAddress("127.0.0.2", is_proxy=True)),
    ],
)
def test_a_peer_is_classified_by_its_address(peer: str, client: ClientAddress) -> None:
    assert classify_peer(peer, SETTINGS) == client


@pytest.mark.parametrize(
    ("header", "address"),
    [
        ("198.51.100.7, 192.0.2.1, 10.0.0.9", "192.0.2.1"),
        ("127.0.0.1", "127.0.0.1"),
        ("192.0.2.1, nonsense", "10.0.0.1"),
        ("", "10.0.0.1"),
    ],
)
def test_a_client_behind_a_proxy_cannot_choose_its_address(header: str, address: str) -> None:
    client = resolve_forwarded_for(classify_peer("10.0.0.1", SETTINGS), header, SETTINGS)
    assert client.ip == address
    assert not client.is_exempt


def test_a_bucket_fills_at_its_rate_up_to_its_burst() -> None:
    limiter = RateLimiter(2, 4)
    assert [limiter.acquire("a", 1, now=0) for _ in range(5)] == [0, 0, 0, 0, 0.5]
    assert limiter.acquire("b", 4, now=0) == 0
    assert limiter.acquire("a", 1, now=0.5) == 0
    limiter.charge("a", 24, now=1000)
    assert limiter.acquire("a", 2, now=1000) == 11


def test_an_account_raises_the_limits_of_one_address_once_and_for_a_while() -> None:
    shares = AddressShares()
    for account in ("alice", "bob", "alice", "alice"):
        shares.add(account, "192.0.2.1", now=0)
    assert shares.get_scale("192.0.2.1", now=0) == 1.5

    shares.add("alice", "192.0.2.2", now=10)
    assert [shares.get_scale(ip, now=10) for ip in ("192.0.2.1", "192.0.2.2", "192.0.2.3")] == [1.25, 1.25, 1]
    assert [shares.get_scale(ip, now=SHARE_SECONDS) for ip in ("192.0.2.1", "192.0.2.2")] == [1, 1.25]
