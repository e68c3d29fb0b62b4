"""The networks that a home has joined. Each is a file in `networks/`, and `network.json` links to the one in use."""

from __future__ import annotations

import hashlib
import re
import time
from dataclasses import replace
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import httpx

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.connection import is_loopback
from sentinel_market.chain.network import MAX_FILE_BYTES, Network, load_network, parse_network
from sentinel_market.config.settings import Settings, host_of
from sentinel_market.errors import ConfigError
from sentinel_market.text import escape_controls

_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,31}")


def download(url: str, *, timeout: float = 20) -> bytes:
    """Download a small file. A larger one is cut off just above MAX_FILE_BYTES. Raises ConfigError."""
    deadline = time.monotonic() + timeout
    headers = {"Accept-Encoding": "identity"}
    content = b""
    try:
        trust_env = not is_loopback(urlsplit(url).hostname or "")
        with httpx.stream("GET", url, headers=headers, timeout=timeout, trust_env=trust_env) as answer:
            if answer.status_code != httpx.codes.OK:
                raise ConfigError(f"{url} answers with HTTP status {answer.status_code}; check the address")
            for chunk in answer.iter_raw():
                content += chunk
                if len(content) > MAX_FILE_BYTES:
                    break
                if time.monotonic() > deadline:
                    raise httpx.ReadTimeout("timed out")
    except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
        raise ConfigError(
            f"{host_of(url)} does not answer ({escape_controls(str(error))}); check the address"
        ) from None
    return content[: MAX_FILE_BYTES + 1]


def coordinator_answers(url: str) -> bool:
    """Tell whether a coordinator is running at a URL."""
    try:
        download(f"{url.rstrip('/')}/healthz", timeout=5)
    except ConfigError:
        return False
    return True


def list_networks(settings: Settings) -> list[str]:
    """Return the names of the joined networks."""
    return sorted(path.stem for path in (settings.home / "networks").glob("*.json"))


def join_network(settings: Settings, source: str, *, name: str, digest: str | None, rpc: tuple[str, ...]) -> Network:
    """Read a network file from a path or a URL, check that its chain has the contracts, and keep it.

    Args:
        digest: The SHA-256 that the file must have.
        rpc: These endpoints replace those of the file, if there are any.
    """
    path = _path_of(settings, name)
    if source.startswith(("http://", "https://")):
        content = download(source)
    elif Path(source).is_file():
        with Path(source).open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
    else:
        raise ConfigError(f"there is no file {source}; ask the network's operator for its network file")
    network = parse_network(content, source)
    actual = hashlib.sha256(content).hexdigest()
    if digest is not None and actual != digest.lower().removeprefix("0x"):
        raise ConfigError(f"{source} has the digest {actual}, and not {digest}; do not use it")
    # A stranger's file does not decide that weak keystores are good enough.
    network = replace(network, rpc=rpc or network.rpc, local=False)
    ChainClient.connect(network).close()
    if path.exists() and load_network(path).contracts != network.contracts:
        raise ConfigError(f"another network is called {name} here; choose a name with --name")
    network.save(path)
    return network


def use_network(settings: Settings, name: str) -> None:
    """Make a joined network the one in use."""
    path, link = _path_of(settings, name), settings.home / "network.json"
    if not path.exists():
        raise ConfigError(f"there is no network {name!r} here; known: {', '.join(list_networks(settings)) or 'none'}")
    if settings.network_file != link:
        raise ConfigError(f"SENTINEL_NETWORK names {settings.network_file}, and that counts; unset it first")
    require_replaceable(link)
    partial = link.with_name(".network.json.link")
    partial.unlink(missing_ok=True)
    partial.symlink_to(path.relative_to(link.parent))
    partial.replace(link)


def require_replaceable(network_file: Path) -> None:
    """Raise ConfigError if replacing the file would lose a network that is not local."""
    if network_file.is_symlink() or not network_file.exists():
        return
    try:
        is_local = load_network(network_file).local
    except ConfigError:
        is_local = False
    if not is_local:
        raise ConfigError(f"{network_file} would be overwritten, and it is not of a local network; move it away first")


def _path_of(settings: Settings, name: str) -> Path:
    if not _NAME.fullmatch(name):
        raise ConfigError(f"{name!r} is no name of a network: use 1 to 32 lower-case letters, digits or dashes")
    return settings.home / "networks" / f"{name}.json"
