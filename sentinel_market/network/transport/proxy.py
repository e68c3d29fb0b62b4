"""Find the HTTP proxy for a connection to the coordinator or to an RPC node."""

import re
from contextlib import suppress
from typing import Final
from urllib.parse import SplitResult, urlsplit
from urllib.request import getproxies, proxy_bypass

from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.settings import is_loopback

_SCHEME: Final = re.compile(r"([a-z0-9]{1,10})://")
_PROXY: Final = re.compile(
    r"(?:http://)?"
    r"(?P<login>[\w.~%!$&'()*+,;=:@-]*@)?"
    r"(?P<host>[\w-]{1,63}(?:\.[\w-]{1,63})*|\[[0-9a-fA-F:]+\])"
    r"(?::(?P<port>[0-9]{1,5}))?/?",
    re.ASCII,
)


def find_proxy(target: SplitResult) -> SplitResult | None:
    """Return the proxy for a URL, from `http_proxy`, `https_proxy`, `all_proxy` and `no_proxy`. Loopback has none.

    Raises:
        ConfigError: The proxy's URL is malformed, or is not plain HTTP. The message never shows its password.
    """
    proxies = getproxies()
    key = target.scheme if proxies.get(target.scheme) else "all"
    address = proxies.get(key, "").strip()
    if not address or is_loopback(target.hostname or "") or proxy_bypass(host_and_port(target)):
        return None
    scheme = _SCHEME.match(address)
    if scheme and scheme[1] != "http":
        raise ConfigError(f"a {scheme[1]}:// proxy cannot be used; set {target.scheme}_proxy to an http:// proxy")
    match = _PROXY.fullmatch(address)
    if match is not None:
        port = int(match["port"] or 80)
        with suppress(ValueError):  # The IPv6 address is not valid.
            if 0 < port < 2**16:
                return urlsplit(f"http://{match['login'] or ''}{match['host']}:{port}")
    raise ConfigError(
        f"{key}_proxy is no URL; write it like http://user:password@host:3128, with special characters as %XX"
    )


def describe_route(url: str) -> str:
    """Return " through the proxy HOST:PORT" for an error message, or "" if the URL is reached directly."""
    try:
        proxy = find_proxy(urlsplit(url))
    except ValueError:  # The URL itself is malformed.
        return ""
    return "" if proxy is None else f" through the proxy {host_and_port(proxy)}"


def host_and_port(url: SplitResult) -> str:
    """Return the network location of a URL, without its user name and password."""
    return url.netloc.rpartition("@")[2]
