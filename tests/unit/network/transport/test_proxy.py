"""The proxy that the environment names."""

import traceback
from urllib.parse import urlsplit

import pytest

from sentinel_market.network.chain.rpc import FallbackProvider
from sentinel_market.network.transport.health import find_coordinator_problem
from sentinel_market.network.transport.proxy import find_proxy
from sentinel_market.utils.errors import ChainUnavailableError, ConfigError
from testbed.ports import find_free_port


@pytest.mark.parametrize(("address", "port"), [("proxy", 80), ("http://user:1@[2001:db8::1]", 80), ("proxy:81", 81)])
def test_the_default_port_is_that_of_http(address: str, port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("https_proxy", address)
    monkeypatch.setenv("no_proxy", "")
    proxy = find_proxy(urlsplit("https://market.example"))
    assert proxy is not None
    assert proxy.port == port


@pytest.mark.parametrize(
    "address",
    [
        *(f"http://user:{password}@proxy" for password in ("SECRET/x", "SECRET#", "[SECRET]", "SECRET\uff20")),
        *(f"http://user:SECRET@{host}" for host in ("proxy:abc", "proxy:99999", "[::1", "[:::]", "a..b")),
    ],
)
def test_a_malformed_proxy_is_refused_without_its_password(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("https_proxy", address)
    monkeypatch.setenv("no_proxy", "")
    with pytest.raises(ConfigError, match="https_proxy is no URL") as caught:
        find_proxy(urlsplit("https://market.example"))
    assert "SECRET" not in "".join(traceback.format_exception(caught.value))


def test_a_proxy_that_does_not_answer_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    proxy = f"127.0.0.1:{find_free_port()}"
    monkeypatch.setenv("https_proxy", f"http://user:SECRET%E2%82%AC@{proxy}")
    monkeypatch.setenv("no_proxy", "")
    assert f"does not answer through the proxy {proxy}: " in str(find_coordinator_problem("https://market.invalid"))
    with pytest.raises(ChainUnavailableError, match=f"through the proxy {proxy}: connection refused"):
        FallbackProvider(["https://rpc.invalid"]).request("eth_chainId")
