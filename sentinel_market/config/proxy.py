"""Finds the proxy for a connection to the coordinator or to an RPC node."""

from __future__ import annotations

import re
from urllib.parse import SplitResult, urlsplit
from urllib.request import getproxies, proxy_bypass

from sentinel_market.config.settings import is_loopback
from sentinel_market.utils.errors import ConfigError


def find_proxy(target: SplitResult) -> SplitResult | None:
    """Return the proxy for a URL, from `http_proxy`, `https_proxy`, `all_proxy` and `no_proxy`. Loopback has none.

    Raises:
        ConfigError: The proxy does not speak plain HTTP.
    """
    proxies = getproxies()
    address = proxies.get(target.scheme) or proxies.get("all")
    if not address or is_loopback(target.hostname or "") or proxy_bypass(host_and_port(target)):
        return None
    proxy = urlsplit(address if "://" in address else f"http://{address}")
    if proxy.scheme != "http":
        raise ConfigError(f"a {proxy.scheme}:// proxy cannot be used; set {target.scheme}_proxy to an http:// proxy")
    has_port = re.search(r":[0-9]+$", proxy.netloc) is not None
    return proxy if has_port else proxy._replace(netloc=f"{proxy.netloc}:80")


def host_and_port(url: SplitResult) -> str:
    """Return the network location of a URL, without its user name and password."""
    return url.netloc.rpartition("@")[2]
