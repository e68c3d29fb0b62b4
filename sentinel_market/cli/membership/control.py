"""The run state of this machine's workers and verifiers, for `sentinel status` and `sentinel pause`."""

import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from pydantic import TypeAdapter, ValidationError

from sentinel_market.cli.membership.consent import read_consents
from sentinel_market.cli.membership.roles import RoleOptions
from sentinel_market.network.keys import Keystore
from sentinel_market.node.machine.hours import local_time
from sentinel_market.node.pause import PauseSwitch
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import exists, write_atomically
from sentinel_market.utils.settings import Settings

_OPTIONS_JSON: Final = TypeAdapter(RoleOptions)
_POLL_SECONDS: Final = 0.5

ProgramState = Literal["running", "pausing", "paused", "off hours", "stopped"]


@dataclass(frozen=True, kw_only=True)
class Program:
    """The worker or verifier of an identity on this machine.

    Attributes:
        state: A program that is `pausing` still finishes its work. A pause also holds while no process runs.
        pid: The process that runs with the hot key.
        options: The options of that process.
    """

    state: ProgramState
    pid: int | None
    options: RoleOptions | None


def save_options(settings: Settings, name: str, options: RoleOptions) -> None:
    """Record the options with which an identity's program has started."""
    write_atomically(_options_path(settings, name), _OPTIONS_JSON.dump_json(options))


def read_program(settings: Settings, name: str) -> Program:
    """Return the state of an identity's program. This needs no network."""
    pid = Keystore(settings.keys_dir).find_user(name)
    options = None if pid is None else _read_options(settings, name)
    switch = PauseSwitch.of(settings, name)
    state: ProgramState = "running"
    if pid is None:
        state = "paused" if switch.is_paused else "stopped"
    elif switch.is_paused:
        state = "paused" if switch.is_idle else "pausing"
    elif options is not None and not options.working_hours.is_open(local_time()):
        state = "off hours"
    return Program(state=state, pid=pid, options=options)


def has_joined(settings: Settings, name: str) -> bool:
    """Return whether an identity has joined or run before."""
    if exists(_options_path(settings, name)):
        return True
    return any(consent.name == name for consent in read_consents(settings))


def select_programs(settings: Settings, name: str | None) -> list[str]:
    """Return `[name]`, or for None all identities that have joined, have run or are paused. Raises UserError."""
    keystore = Keystore(settings.keys_dir)
    if name is not None:
        return [keystore.get(name).name]
    names = [identity.name for identity in keystore.identities()]
    names = [name for name in names if has_joined(settings, name) or PauseSwitch.of(settings, name).is_paused]
    if not names:
        raise ConfigError(
            f"no worker or verifier has run with a key stored in {settings.home}; start one with `sentinel join`, or "
            "set SENTINEL_HOME to its home, which is the subfolder `network` for the verifiers of `network up`. A "
            "worker with SENTINEL_HOT_KEY cannot pause, so stop it with Ctrl-C or `docker stop`"
        )
    return names


def wait_until_idle(settings: Settings, name: str) -> None:
    """Wait until a paused program has finished its work, has ended, or is resumed."""
    while read_program(settings, name).state == "pausing":
        time.sleep(_POLL_SECONDS)


def _read_options(settings: Settings, name: str) -> RoleOptions | None:
    try:
        return _OPTIONS_JSON.validate_json(_options_path(settings, name).read_bytes())
    except OSError, ValidationError, ConfigError:
        return None


def _options_path(settings: Settings, name: str) -> Path:
    return settings.roles_dir / f"{name}.options"
