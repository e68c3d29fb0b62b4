"""The settings of this machine, which come from `SENTINEL_*` environment variables.

`SETTINGS` is both the documentation and the list of allowed names, so no setting can lack its documentation.
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import expand_path
from sentinel_market.utils.text import decode_text


@dataclass(frozen=True, kw_only=True, slots=True)
class Setting:
    """The documentation of one environment variable. `default` is a text for people, and is never parsed."""

    name: str
    default: str
    meaning: str


SETTINGS: Final[tuple[Setting, ...]] = (
    Setting(name="SENTINEL_HOME", default="~/.sentinel", meaning="folder of keys, journal and network file"),
    Setting(
        name="SENTINEL_NETWORK",
        default="<home>/network.json",
        meaning="network file: RPC, chain id, contract addresses, coordinator",
    ),
    Setting(
        name="SENTINEL_RPC",
        default="from the network file",
        meaning="RPC endpoints of the chain, separated by commas; the first that answers is used",
    ),
    Setting(name="SENTINEL_COORDINATOR", default="from the network file", meaning="URL of the coordinator"),
    Setting(name="SENTINEL_PASSWORD", default="asked for", meaning="password of the keystores"),
    Setting(name="SENTINEL_PASSWORD_FILE", default="<home>/password", meaning="file whose first line is the password"),
    Setting(
        name="SENTINEL_CONFIRMATIONS",
        default="from the network file",
        meaning="blocks a transaction must be deep before it counts (0: its own block is enough)",
    ),
    Setting(
        name="SENTINEL_MAX_GAS_PRICE",
        default="100",
        meaning="highest gas price in gwei, above which no transaction is sent and no fee is raised",
    ),
    Setting(name="SENTINEL_LOG_FORMAT", default="text", meaning="json makes the programs log one object a line"),
    Setting(name="SENTINEL_DATABASE", default="none", meaning="a coordinator's --database, which may hold a password"),
    Setting(name="SENTINEL_BLOBS", default="none", meaning="a coordinator's --blobs"),
    Setting(name="SENTINEL_DEBUG", default="0", meaning="1 shows the traceback of a user error"),
)
_PASSWORD_FILE_NAME: Final = "password"
_MAX_CONFIRMATIONS: Final = 10_000
_DEFAULT_MAX_GAS_PRICE: Final = 100.0
_hidden: dict[str, str] = {}
"""The variables that `hide_password` has taken out of the environment."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PasswordSource:
    """The source of the keystore password. A file is read only when needed, and `repr` hides the value.

    Attributes:
        value: The password itself, from `SENTINEL_PASSWORD`.
        file: The file that `SENTINEL_PASSWORD_FILE` names. Its first line is the password.
        default_file: A password file that is used if it exists and neither a value nor a file is set.
    """

    value: str | None = field(default=None, repr=False)
    file: Path | None = None
    default_file: Path | None = None

    def read(self) -> str | None:
        """Return the password, or None if it has to be asked for."""
        if self.value is not None:
            return self.value
        if self.file is not None:
            file = self.file
        elif self.default_file is not None and self.default_file.exists():
            file = self.default_file
        else:
            return None
        try:
            lines = decode_text(file.read_bytes()).splitlines()
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(
                f"cannot read the password file {file}: {error}; name a readable text file, or none to be asked"
            ) from None
        if not lines or not lines[0]:
            raise ConfigError(f"the password file {file} is empty; its first line must be the password")
        return lines[0]


@dataclass(frozen=True, kw_only=True, slots=True)
class Settings:
    """The validated environment variables. See `load_settings`.

    Attributes:
        home: The folder with the keys, the transaction journals and, by default, the network file.
        network_file: The JSON file that describes the network: its chain, its contracts and its coordinator.
        rpc: The URLs of the chain's RPC endpoints. If there are none, the network file gives them.
        coordinator: The URL of the server that stores the jobs' data, or None to use the network file.
        confirmations: How many blocks must follow a transaction before it counts, or None for the network's value.
        max_gas_price: The most that a transaction may pay for a unit of gas, in gwei.
        debug: Whether to show the traceback of a user error.
    """

    home: Path
    network_file: Path
    rpc: tuple[str, ...] = ()
    coordinator: str | None = None
    confirmations: int | None = None
    max_gas_price: float = _DEFAULT_MAX_GAS_PRICE
    password: PasswordSource = PasswordSource()
    debug: bool = False

    @property
    def max_gas_wei(self) -> int:
        """`max_gas_price` in wei."""
        return round(self.max_gas_price * 10**9)

    @property
    def data_dir(self) -> Path:
        """The folder with copies of tokenized data and of job files."""
        return self.home / "jobs"

    @property
    def runs_dir(self) -> Path:
        """The folder with the checkpoints of unfinished local runs."""
        return self.home / "runs"

    @property
    def keys_dir(self) -> Path:
        """The folder of the keystores."""
        return self.home / "keys"

    @property
    def roles_dir(self) -> Path:
        """The folder with the options and the pauses of this machine's workers and verifiers."""
        return self.home / "roles"

    @property
    def home_password_file(self) -> Path:
        """The default password file."""
        return self.home / _PASSWORD_FILE_NAME

    @property
    def journal_dir(self) -> Path:
        """The folder of the journals, in which each account remembers the transactions that it sends."""
        return self.home / "journal"


def hide_password() -> None:
    """Take the password out of the environment, so that no child inherits it. `load_settings` still finds it."""
    if "SENTINEL_PASSWORD" in os.environ:
        _hidden["SENTINEL_PASSWORD"] = os.environ.pop("SENTINEL_PASSWORD")


def child_environment() -> dict[str, str]:
    """Return this process's environment without the password and the name of its file."""
    return {name: value for name, value in os.environ.items() if not name.startswith("SENTINEL_PASSWORD")}


def environment_without_settings() -> dict[str, str]:
    """Return this process's environment without any of our variables, for a child that must not inherit them."""
    return {name: value for name, value in os.environ.items() if not name.startswith("SENTINEL_")}


def load_settings(environ: Mapping[str, str] | None = None) -> Settings:
    """Read the settings from `environ`, or from the process's environment.

    Raises:
        ConfigError: A variable is unknown or has a wrong value. The message lists all such variables.
    """
    if environ is None:
        environ = {**_hidden, **os.environ}
    problems = list(_find_problems(environ))
    if problems:
        raise ConfigError("; ".join(problems))
    home = _read_home(environ)
    confirmations = environ.get("SENTINEL_CONFIRMATIONS")
    return Settings(
        home=home,
        network_file=_read_path(environ, "SENTINEL_NETWORK") or home / "network.json",
        rpc=_read_rpc_urls(environ),
        coordinator=environ.get("SENTINEL_COORDINATOR") or None,
        confirmations=int(confirmations) if confirmations else None,
        max_gas_price=float(environ.get("SENTINEL_MAX_GAS_PRICE") or _DEFAULT_MAX_GAS_PRICE),
        password=PasswordSource(
            value=environ.get("SENTINEL_PASSWORD"),
            file=_read_path(environ, "SENTINEL_PASSWORD_FILE"),
            default_file=home / _PASSWORD_FILE_NAME,
        ),
        debug=environ.get("SENTINEL_DEBUG") == "1",
    )


def _find_problems(environ: Mapping[str, str]) -> Iterator[str]:
    """Yield a sentence for each wrong variable. No sentence shows a password or an API key."""
    known = sorted(setting.name for setting in SETTINGS)
    for name in sorted(environ):
        if name.startswith("SENTINEL_") and name not in known:
            yield f"{name} is not a setting; known: {', '.join(known)}"
    home = _read_home(environ)
    if home.exists() and not home.is_dir():
        yield f"SENTINEL_HOME={home} is not a folder"
    for url in _read_rpc_urls(environ):
        if not _is_url(url):
            yield f"SENTINEL_RPC: {host_of(url)!r} does not start with http:// or https://"
    coordinator = environ.get("SENTINEL_COORDINATOR")
    if coordinator and not _is_url(coordinator):
        yield f"SENTINEL_COORDINATOR={coordinator!r} does not start with http:// or https://"
    confirmations = environ.get("SENTINEL_CONFIRMATIONS") or "0"
    if not re.fullmatch("[0-9]+", confirmations) or int(confirmations) > _MAX_CONFIRMATIONS:
        yield f"SENTINEL_CONFIRMATIONS={confirmations!r} must be a whole number from 0 to {_MAX_CONFIRMATIONS}"
    gas_price = environ.get("SENTINEL_MAX_GAS_PRICE")
    if gas_price and not re.fullmatch(r"[0-9]{1,9}(\.[0-9]+)?", gas_price):
        yield f"SENTINEL_MAX_GAS_PRICE={gas_price!r} must be a number of gwei, such as 100 or 0.5"
    if environ.get("SENTINEL_PASSWORD_FILE") and "SENTINEL_PASSWORD" in environ:
        yield "SENTINEL_PASSWORD and SENTINEL_PASSWORD_FILE are both set; unset one"
    debug = environ.get("SENTINEL_DEBUG") or "0"
    if debug not in ("0", "1"):
        yield f"SENTINEL_DEBUG={debug!r} must be 0 or 1"


def _read_path(environ: Mapping[str, str], name: str) -> Path | None:
    value = environ.get(name)
    return expand_path(value).absolute() if value else None


def _read_home(environ: Mapping[str, str]) -> Path:
    return _read_path(environ, "SENTINEL_HOME") or Path.home() / ".sentinel"


def _read_rpc_urls(environ: Mapping[str, str]) -> tuple[str, ...]:
    parts = environ.get("SENTINEL_RPC", "").split(",")
    return tuple(part.strip() for part in parts if part.strip())


def host_of(url: str) -> str:
    """Return the host and port of a URL. Only they may be shown, because the rest may contain an API key."""
    return re.split("[/?#]", url.split("://", 1)[-1], maxsplit=1)[0].rpartition("@")[2]


def is_loopback(hostname: str) -> bool:
    """Return whether a host name or IP address is a loopback address."""
    try:
        return ipaddress.ip_address(hostname).is_loopback
    except ValueError:
        return hostname == "localhost"


def _is_url(text: str) -> bool:
    return bool(re.match("https?://.", text, re.DOTALL))
