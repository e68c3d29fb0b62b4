"""The flag file with which `sentinel pause` pauses a worker or a verifier, even before the program starts."""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from sentinel_market.utils.files import exists
from sentinel_market.utils.settings import Settings

_IDLE: Final = b"idle\n"


@dataclass(frozen=True)
class PauseSwitch:
    """A program is paused while this file exists. The program writes `idle` into the file once no work is left."""

    path: Path

    @classmethod
    def of(cls, settings: Settings, name: str) -> PauseSwitch:
        """Return the switch of an identity."""
        return cls(settings.roles_dir / f"{name}.paused")

    @property
    def is_paused(self) -> bool:
        """Whether the owner has asked for a pause."""
        return exists(self.path)

    @property
    def is_idle(self) -> bool:
        """Whether the program has confirmed the pause."""
        with suppress(FileNotFoundError):
            return self.path.read_bytes() == _IDLE
        return False

    def pause(self) -> None:
        """Request a pause."""
        self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        self.path.touch(mode=0o600)

    def unpause(self) -> None:
        """End the pause, if there is one."""
        self.path.unlink(missing_ok=True)

    def report(self, *, is_idle: bool) -> None:
        """Report whether the program has drained its work. This never creates the file, so it cannot undo `unpause`."""
        with suppress(OSError):
            if is_idle != self.is_idle:
                with self.path.open("r+b") as file:
                    file.truncate(file.write(_IDLE if is_idle else b""))
