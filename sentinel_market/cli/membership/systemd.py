"""Write the systemd user unit of `sentinel join --service`, which runs a worker or a verifier in the background.

The unit calls `sentinel run`, which is non-interactive and deposits no stake.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import psutil

from sentinel_market.cli.membership.consent import Consent
from sentinel_market.network.keys import Keystore
from sentinel_market.protocol.limits import STOP_SECONDS
from sentinel_market.utils.errors import ConfigError, FatalError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.settings import Settings

_INHERITED: Final = re.compile(
    r"SENTINEL_(RPC|COORDINATOR|CONFIRMATIONS|LOG_FORMAT)|(?i:(https?|all|no)_proxy)|SSL_CERT_(FILE|DIR)"
    r"|HF_(HOME|HUB_CACHE|ENDPOINT)|XDG_CACHE_HOME|(CUDA|HIP|ROCR)_VISIBLE_DEVICES|OMP_NUM_THREADS"
    r"|HSA_OVERRIDE_GFX_VERSION|TZ|CC|CXX|TORCH_COMPILE_DISABLE"
)
"""The environment variables that are copied to the service, with the values that they have at the installation."""
_EXIT_SECONDS: Final = 180
"""The time for the last uploads and the last transaction of a program that has given up its round."""
_UNIT: Final = """\
[Unit]
Description=Sentinel Market {role} ({name})
StartLimitIntervalSec=0

[Service]
EnvironmentFile={environment_file}
ExecStart={command}
Restart=always
RestartSec=30
# A banned account, a removed verifier or another version of the protocol needs a person.
RestartPreventExitStatus={fatal}
# A worker finishes its round before it ends, which keeps its deposit.
KillMode=mixed
TimeoutStopSec={stop_seconds}

[Install]
WantedBy=default.target
"""


def read_service_password(settings: Settings) -> str:
    """Return the password as a service will read it. Raises ConfigError if it does not come from a file."""
    if not psutil.LINUX:
        raise ConfigError("--service needs systemd, which only Linux has; leave it out")
    password = settings.password.read()
    if password is None or settings.password.value is not None:
        raise ConfigError(
            f"a service reads the password from a file; write it to {settings.home_password_file}, run `chmod 600` "
            "on that, and unset SENTINEL_PASSWORD"
        )
    return password


def install_unit(settings: Settings, consent: Consent, environment: Mapping[str, str], *, min_hold_period: int) -> Path:
    """Write the unit that runs the identity and the role of `consent`, and return its path. It is not started.

    Its variables go to a private file in the home, because the URL of a proxy or a node may contain a secret.

    Args:
        min_hold_period: The minimum duration of a lease, in seconds, which the unit's stop timeout must cover.

    Raises:
        UserError: The service could not open the key, or the unit belongs to another home.
    """
    Keystore(settings.keys_dir).open_hot(consent.name, read_service_password(settings))

    variables = {name: value for name, value in environment.items() if _INHERITED.fullmatch(name)}
    variables |= {"SENTINEL_HOME": str(settings.home), "SENTINEL_NETWORK": str(settings.network_file)}
    if settings.password.file is not None:
        variables["SENTINEL_PASSWORD_FILE"] = str(settings.password.file)
    environment_file = settings.roles_dir / f"{consent.name}.env"
    lines = [f"{name}={_quote(value)}\n" for name, value in sorted(variables.items())]
    write_atomically(environment_file, "".join(lines))

    words = [sys.executable, "-P", "-m", "sentinel_market", *consent.options.to_run_arguments(consent.name)]
    unit = _UNIT.format(
        role=consent.options.role,
        name=consent.name,
        environment_file=str(environment_file).replace("%", "%%"),
        command=" ".join(map(_render_argument, words)),
        fatal=FatalError.exit_code,
        stop_seconds=min_hold_period + STOP_SECONDS + _EXIT_SECONDS,
    )
    config_home = Path(environment.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    path = config_home / "systemd" / "user" / f"sentinel-{consent.name}.service"
    if path.exists() and _environment_line(path.read_text()) != _environment_line(unit):
        raise ConfigError(f"{path} belongs to another SENTINEL_HOME; delete it, or join with another --key")
    write_atomically(path, unit)
    return path


def _environment_line(unit: str) -> list[str]:
    """Return a unit's first `EnvironmentFile` line, if any. Its path shows which home the unit belongs to."""
    return re.findall(r"^EnvironmentFile=.*", unit, re.MULTILINE)[:1]


def _render_argument(word: str) -> str:
    if re.fullmatch(r"[\w./=:-]+", word):
        return word
    return _quote(word.replace("%", "%%"))  # systemd expands specifiers such as %h.


def _quote(text: str) -> str:
    return '"' + re.sub(r'(["\\])', r"\\\1", text) + '"'
