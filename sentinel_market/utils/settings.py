"""The settings of this machine, which come from `SENTINEL_*` environment variables.

`Variables` declares, validates and documents them. `load_settings` turns them into the `Settings` of one home.
"""

import ipaddress
import os
import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, Final, Literal, Self

from pydantic import AfterValidator, Field, ValidationError, ValidationInfo, field_validator
from pydantic_settings import BaseSettings, NoDecode, SettingsConfigDict

from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import exists, expand_path, is_dir
from sentinel_market.utils.text import decode_text

_PASSWORD_FILE_NAME: Final = "password"
_DEFAULT_MAX_GAS_PRICE: Final = 100.0
_hidden: dict[str, str] = {}
"""The variables that `hide_secrets` has taken out of the environment."""
_HIDDEN_VARIABLES: Final = ("SENTINEL_PASSWORD", "SENTINEL_HOT_KEY")
_SECRET_VARIABLES: Final = (
    *_HIDDEN_VARIABLES,
    "SENTINEL_RPC",
    "SENTINEL_COORDINATOR",
    "SENTINEL_DATABASE",
    "SENTINEL_RELAY",
)
"""No error shows the values of these, because a URL may contain a password or an API key."""


def _variable_name(field_name: str) -> str:
    return f"SENTINEL_{field_name.upper()}"


def _make_absolute(path: Path) -> Path:
    return expand_path(path).absolute()


def _require_http(url: str) -> str:
    if not re.match("https?://.", url):
        raise ValueError(f"{host_of(url)!r} does not start with http:// or https://")
    return url


_AbsolutePath = Annotated[Path, AfterValidator(_make_absolute)]
_Url = Annotated[str, AfterValidator(_require_http)]


class Variables(BaseSettings):
    """The `SENTINEL_*` environment variables. Use `read_variables`, whose errors are safe to show."""

    model_config = SettingsConfigDict(alias_generator=_variable_name, case_sensitive=True, env_ignore_empty=True)

    home: _AbsolutePath = Field(
        Path("~/.sentinel"), description="folder of keys, journal and network file (default: ~/.sentinel)"
    )
    network: _AbsolutePath | None = Field(
        None,
        description="network file, which names the chain and the coordinator (default: SENTINEL_HOME/network.json)",
    )
    rpc: Annotated[tuple[_Url, ...], NoDecode] = Field(
        (), repr=False, description="the chain's RPC URLs, with commas, tried in order (default: from the network file)"
    )
    coordinator: _Url | None = Field(
        None, repr=False, description="URL of the coordinator (default: from the network file)"
    )
    password: str | None = Field(None, repr=False, description="password of the keystores (default: asked for)")
    password_file: _AbsolutePath | None = Field(
        None, description="file whose first line is the password (default: SENTINEL_HOME/password)"
    )
    hot_key: str | None = Field(
        None, repr=False, description="a key from `sentinel fleet`, with which `join` works and asks nothing"
    )
    confirmations: int | None = Field(
        None,
        ge=0,
        le=10_000,
        description="blocks that must follow a transaction before it counts (default: from the network file)",
    )
    max_gas_price: float = Field(
        _DEFAULT_MAX_GAS_PRICE,
        ge=0,
        lt=10**9,
        description="gas price in gwei above which no transaction is sent and no fee is raised (default: 100)",
    )
    log_format: Literal["text", "json"] = Field("text", description="json makes the programs log one object a line")
    database: str | None = Field(None, repr=False, description="a coordinator's --database, which may hold a password")
    blobs: str | None = Field(None, description="a coordinator's --blobs")
    relay: str | None = Field(None, repr=False, description="a coordinator's --relay, which may hold a password")
    debug: bool = Field(False, description="1 shows the traceback of a user error")

    @field_validator("home")
    @classmethod
    def _require_folder(cls, home: Path) -> Path:
        try:
            is_taken = exists(home)
        except OSError as error:
            raise ValueError(f"it cannot be opened ({error.strerror})") from None
        if is_taken and not is_dir(home):
            raise ValueError("it is not a folder")
        return home

    @field_validator("rpc", mode="before")
    @classmethod
    def _split_urls(cls, urls: object) -> object:
        if isinstance(urls, str):
            return [url.strip() for url in urls.split(",") if url.strip()]
        return urls

    @field_validator("password_file")
    @classmethod
    def _require_one_password(cls, file: Path | None, info: ValidationInfo) -> Path | None:
        if file is not None and info.data.get("password") is not None:
            raise ValueError("SENTINEL_PASSWORD is set too, so unset one of them")
        return file


VARIABLE_HELP: Final = {_variable_name(name): str(info.description) for name, info in Variables.model_fields.items()}
"""The line of help for each variable, by its name."""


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
        elif self.default_file is not None and exists(self.default_file):
            file = self.default_file
        else:
            return None
        try:
            lines = decode_text(file.read_bytes()).splitlines()
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(
                f"cannot read the password file {file}: {error}; "
                "name a readable text file, or use no password file and type the password"
            ) from None
        if not lines or not lines[0]:
            raise ConfigError(f"the password file {file} is empty; its first line must be the password")
        return lines[0]


@dataclass(frozen=True, kw_only=True, slots=True)
class Settings:
    """A home folder, with its network and its password. `load_settings` reads them from the environment.

    Attributes:
        home: The folder with the keys, the transaction journals and, by default, the network file.
        network_file: The JSON file that describes the network: its chain, its contracts and its coordinator.
        rpc: The URLs of the chain's RPC endpoints. If there are none, the network file gives them.
        coordinator: The URL of the server that stores the jobs' data, or None to use the network file.
        confirmations: How many blocks must follow a transaction before it counts, or None for the network's value.
        max_gas_price: The most that a transaction may pay for a unit of gas, in gwei.
        hot_key: The unparsed secret of `network.keys.hot_key.HotKey`, or None.
        debug: Whether to show the traceback of a user error.
    """

    home: Path
    network_file: Path
    rpc: tuple[str, ...] = ()
    coordinator: str | None = None
    confirmations: int | None = None
    max_gas_price: float = _DEFAULT_MAX_GAS_PRICE
    password: PasswordSource = PasswordSource()
    hot_key: str | None = field(default=None, repr=False)
    debug: bool = False

    @classmethod
    def from_home(cls, home: Path) -> Self:
        """Return the default settings of a home folder, whatever the environment says."""
        password = PasswordSource(default_file=home / _PASSWORD_FILE_NAME)
        return cls(home=home, network_file=home / "network.json", password=password)

    @property
    def max_gas_wei(self) -> int:
        """`max_gas_price` in wei."""
        return round(self.max_gas_price * 10**9)

    @property
    def data_dir(self) -> Path:
        """The folder with copies of tokenized data and of job files."""
        return self.home / "jobs"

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


def hide_secrets() -> None:
    """Take the password and the hot key out of the environment, so that only `load_settings` finds them."""
    for name in _HIDDEN_VARIABLES:
        if name in os.environ:
            _hidden[name] = os.environ.pop(name)


def child_environment() -> dict[str, str]:
    """Return this process's environment without the password and the name of its file."""
    return {name: value for name, value in os.environ.items() if not name.startswith("SENTINEL_PASSWORD")}


def environment_without_settings() -> dict[str, str]:
    """Return this process's environment without any of our variables, for a child that must not inherit them."""
    return {name: value for name, value in os.environ.items() if not name.startswith("SENTINEL_")}


def load_settings() -> Settings:
    """Read the settings from the environment. Raises the ConfigError of `read_variables`."""
    variables = read_variables()
    defaults = Settings.from_home(variables.home)
    return Settings(
        home=variables.home,
        network_file=variables.network or defaults.network_file,
        rpc=variables.rpc,
        coordinator=variables.coordinator,
        confirmations=variables.confirmations,
        max_gas_price=variables.max_gas_price,
        password=replace(defaults.password, value=variables.password, file=variables.password_file),
        hot_key=variables.hot_key,
        debug=variables.debug,
    )


def read_variables() -> Variables:
    """Read and validate the environment variables.

    Raises:
        ConfigError: A variable is unknown or has a wrong value. The message lists all such variables.
    """
    problems = []
    for name in sorted(os.environ):  # pydantic-settings would ignore a misspelt name.
        if name.startswith("SENTINEL_") and name not in VARIABLE_HELP:
            problems.append(f"{name} is not one of the settings {', '.join(VARIABLE_HELP)}")

    # These may be hidden. Unlike the other variables, they also count when they are empty.
    overrides: dict[str, Any] = {name: os.environ.get(name, _hidden.get(name)) for name in _HIDDEN_VARIABLES}
    try:
        variables = Variables(**overrides)
    except ValidationError as error:
        problems += _describe_problems(error)
    if problems:
        raise ConfigError("; ".join(problems))
    return variables


def _describe_problems(error: ValidationError) -> list[str]:
    problems = []
    for details in error.errors():
        name = details["loc"][0]
        reason = details["msg"].removeprefix("Value error, ").replace("Input should", "it should")
        if name in _SECRET_VARIABLES:
            problems.append(f"{name}: {reason}")
        else:
            problems.append(f"{name}={str(details['input'])!r}: {reason}")
    return problems


def host_of(url: str) -> str:
    """Return the host and port of a URL. Only they may be shown, because the rest may contain an API key."""
    without_scheme = url.split("://", 1)[-1]
    authority = re.split("[/?#]", without_scheme, maxsplit=1)[0]
    if without_scheme.count("@") > authority.count("@"):  # The authority may end at a slash inside a password.
        return "<hidden host>"
    return authority.rpartition("@")[2]


def is_loopback(hostname: str) -> bool:
    """Return whether a host name or IP address is a loopback address."""
    try:
        return ipaddress.ip_address(hostname).is_loopback
    except ValueError:
        return hostname == "localhost"
