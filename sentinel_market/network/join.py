"""Join a network: download its manifest, verify it against the join line, and save the network file.

Because the join line has the manifest's digest, an impostor cannot replace the contracts' addresses or the pinned TLS
certificate. A home uses one network at a time.
"""

import re
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from urllib.parse import urlsplit

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.hosting.home import running_pid
from sentinel_market.network.manifest import (
    DIGEST_DIGITS,
    MAX_FILE_BYTES,
    Manifest,
    Network,
    digest_manifest,
    load_network,
    parse_manifest,
)
from sentinel_market.network.transport.http import HttpClient
from sentinel_market.network.transport.tls import client_context
from sentinel_market.utils.errors import ConfigError, CoordinatorUnavailableError
from sentinel_market.utils.files import exists
from sentinel_market.utils.settings import Settings, host_of, is_loopback

_TIMEOUT_SECONDS: Final = 20
_COPY_HINT: Final = "copy the whole line from the network's operator, such as https://market.example:8700#DIGEST"


@dataclass(frozen=True)
class JoinLine:
    """The address of a coordinator, and the digest of the manifest that it must serve."""

    url: str
    digest: str


def parse_join_line(text: str) -> JoinLine:
    """Parse a join line. Raises ConfigError."""
    url, _, digest = text.strip().partition("#")
    try:
        parts = urlsplit(url)
        has_host = bool(parts.hostname) and parts.port != 0
    except ValueError:
        has_host = False
    has_login_or_query = re.search("[@?]", url)
    if not has_host or has_login_or_query or not re.fullmatch(r"https?://[!-~]+", url):
        raise ConfigError(f"{host_of(url)[:80]!r} does not begin a join line; {_COPY_HINT}")
    if not re.fullmatch(f"[0-9a-fA-F]{{{DIGEST_DIGITS}}}", digest):
        raise ConfigError(f"{url} must be followed by # and a digest of {DIGEST_DIGITS} digits; {_COPY_HINT}")
    if parts.scheme == "http" and not is_loopback(parts.hostname or ""):
        raise ConfigError(f"{url} is not encrypted, and is not this machine; use a line that begins with https://")
    return JoinLine(url.rstrip("/"), digest.lower())


def fetch_manifest(line: JoinLine) -> Manifest:
    """Download the manifest, and verify its digest and the server's pinned certificate.

    Raises:
        ConfigError: The server does not match the join line.
        CoordinatorUnavailableError: The server does not answer.
        ProtocolMismatchError: The server uses another version of the protocol.
    """
    # The certificate is in the manifest, so the first connection cannot check it. The digest is the check.
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE
    try:
        content = _download_manifest(line.url, unverified, is_verified=False)
    except CoordinatorUnavailableError as error:
        raise CoordinatorUnavailableError(f"{error}; check the address, or ask its operator whether it runs") from error
    if digest_manifest(content) != line.digest:
        raise ConfigError(
            f"{line.url} serves another network than the one with the digest {line.digest}, or the network's settings "
            "have changed; ask the operator for the present join line"
        )
    certificate = parse_manifest(content, ignore_unknown=True).certificate
    try:  # The second download checks that the server has the manifest's certificate, and this program's version.
        _download_manifest(line.url, client_context(certificate), is_verified=True)
    except CoordinatorUnavailableError as error:
        if "certificate" not in str(error).lower():  # The server is busy or has just stopped.
            raise
        raise ConfigError(
            f"{error}, when the network's certificate is required; if a proxy opens your TLS connections, "
            "use a link without it, and otherwise tell the operator"
        ) from None
    return parse_manifest(content)


def join_network(settings: Settings, text: str, *, remember: bool = True) -> Network:
    """Check the network of a join line, save it as the home's network, and return it.

    A home may join the same network again, for example after the coordinator has moved to another address.
    It may leave a temporary network for any other, unless it is running that network itself.

    Args:
        remember: With False, nothing is saved. Pass the result to `visiting`.

    Raises:
        UserError: The line is wrong, the chain lacks the contracts, or the home has another network.
        CoordinatorUnavailableError, ProtocolMismatchError: See `fetch_manifest`.
    """
    line = parse_join_line(text)
    earlier = load_network(settings.network_file) if exists(settings.network_file) else None
    network = fetch_manifest(line).served_at(line.url)
    if earlier is not None:
        if not _is_same_network(earlier, network):
            _require_free_to_leave(settings, earlier)
        elif not earlier.uses_rpc_relay:
            network = replace(network, rpc=earlier.rpc)
    # Connecting checks that the chain has the contracts.
    ChainClient.connect(replace(network, rpc=settings.rpc or network.rpc)).close()
    if remember:
        network.save(settings.network_file)
    return network


@contextmanager
def visiting(settings: Settings, network: Network) -> Iterator[Settings]:
    """Yield settings that use a network without joining it, as a dry run does."""
    with TemporaryDirectory() as folder:
        file = Path(folder, "network.json")
        network.save(file)
        yield replace(settings, network_file=file)


def _is_same_network(earlier: Network, network: Network) -> bool:
    # Two test chains may have the same contract addresses, so the certificates are compared too.
    return (
        earlier.chain_id == network.chain_id
        and earlier.contracts == network.contracts
        and earlier.certificate == network.certificate
    )


def _require_free_to_leave(settings: Settings, earlier: Network) -> None:
    """Raise ConfigError if the home may have money on its earlier network, or is running that network."""
    if not earlier.temporary:
        raise ConfigError(
            f"{settings.home} has joined another network, at {host_of(earlier.coordinator or earlier.rpc[0])}; set "
            f"SENTINEL_HOME to another folder, or take your money out and delete {settings.network_file}"
        )
    if running_pid(settings.home) is not None:
        raise ConfigError(
            f"{settings.home} is running a network of its own; set SENTINEL_HOME to another folder, or delete that "
            "network with `sentinel network down`"
        )


def _download_manifest(url: str, tls: ssl.SSLContext, *, is_verified: bool) -> bytes:
    with closing(HttpClient(url, timeout=_TIMEOUT_SECONDS, tls=tls, is_coordinator=is_verified)) as http:
        response = http.request("GET", "/manifest", headers={}, max_bytes=MAX_FILE_BYTES)
    if response.status == 429 or response.status >= 500:
        raise CoordinatorUnavailableError(f"the coordinator at {url} fails ({response.status}): {response.reason}")
    if response.status != 200 or response.body is None:
        raise ConfigError(f"{url} serves no manifest of a network (status {response.status}); {_COPY_HINT}")
    return response.body
