"""The proxy that the environment names."""

from __future__ import annotations

from urllib.parse import urlsplit

import pytest

from sentinel_market.config.proxy import find_proxy


@pytest.mark.parametrize(("address", "port"), [("proxy", 80), ("http://user:1@[2001:db8::1]", 80), ("proxy:81", 81)])
def test_the_default_port_is_that_of_http(address: str, port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("https_proxy", address)
    monkeypatch.setenv("no_proxy", "")
    proxy = find_proxy(urlsplit("https://market.example"))
    assert proxy is not None and proxy.port == port
