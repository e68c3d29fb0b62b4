"""Resolve a client's IP address, also behind a reverse proxy.

`connections.py` and `middleware.py` apply their limits to this address.
"""

import ipaddress
from dataclasses import dataclass
from functools import lru_cache

from sentinel_market.coordinator.settings import GatewaySettings

_IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


@dataclass(frozen=True)
class ClientAddress:
    """The source of a connection or of a request.

    Attributes:
        ip: An IPv4 address, or the /64 network of an IPv6 address, because one host often owns such a network.
        is_exempt: Whether the rate limits do not apply to it.
        is_proxy: Whether it is a trusted reverse proxy.
    """

    ip: str
    is_exempt: bool = False
    is_proxy: bool = False


@lru_cache(maxsize=4096)
def classify_peer(peer: str, settings: GatewaySettings) -> ClientAddress:
    """Classify a socket's peer address as a trusted proxy, an exempt loopback client, or an ordinary client."""
    address = _parse_address(peer)
    if address is None:
        return ClientAddress("unknown")
    is_proxy = _is_trusted_proxy(address, settings)
    is_exempt = settings.exempt_loopback and address.is_loopback and not is_proxy
    return ClientAddress(_format_ip(address), is_exempt=is_exempt, is_proxy=is_proxy)


def resolve_forwarded_for(proxy: ClientAddress, header: str, settings: GatewaySettings) -> ClientAddress:
    """Return the last address in X-Forwarded-For that is not a trusted proxy. A client can forge all earlier ones."""
    for hop in reversed(header.split(",")):
        address = _parse_address(hop.strip())
        if address is None:
            break
        if not _is_trusted_proxy(address, settings):
            return ClientAddress(_format_ip(address))
    return proxy


def _parse_address(text: str) -> _IpAddress | None:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


def _is_trusted_proxy(address: _IpAddress, settings: GatewaySettings) -> bool:
    return any(address in network for network in settings.trusted_proxies)


def _format_ip(address: _IpAddress) -> str:
    if address.version == 4:
        return str(address)
    return str(ipaddress.IPv6Network((int(address), 64), strict=False))
