"""Runs the commands of people who know nothing but a network's join line. Each has a home of its own."""

import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import psutil

from lab.demo.open_run.cast import STAKE, VOLUNTEERS, Volunteer
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.utils.errors import FatalError
from sentinel_market.utils.settings import Settings
from testbed.network import LabNetwork

POLL_SECONDS: Final = 1.0
NUM_PEERS: Final = len(VOLUNTEERS)
_PATIENCE_SECONDS: Final = 600


class People:
    """The organizer, the backers and the volunteers. Their commands create keys, and get money from the faucet.

    Attributes:
        may_fail: The names of the commands that may fail, such as a worker that exits when it is banned.
    """

    def __init__(self, network: LabNetwork) -> None:
        self.network = network
        self.join_line = network.folder.join_line_file.read_text().strip()
        self.may_fail: set[str] = set()
        self._sleeping: dict[str, list[psutil.Process]] = {}

    def get_home(self, name: str) -> Path:
        """Return the folder with a person's keys and files."""
        return self.network.get_settings(name).home

    def find_account(self, name: str) -> str | None:
        """Return a person's account, or None if its first command has not created it yet."""
        identities = Keystore(self.network.get_settings(name).keys_dir).identities()
        return identities[0].account if identities else None

    def get_account(self, name: str) -> str:
        """Return the account of a person who has one."""
        account = self.find_account(name)
        assert account is not None, name
        return account

    def connect(self, name: str) -> CoordinatorClient:
        """Return a client that signs as a person."""
        settings = Settings.from_home(self.get_home(name))
        keystore = Keystore(settings.keys_dir)
        key = keystore.open_cold(keystore.identities()[0].name, settings.password.read() or "")
        return connect_coordinator(self.network.reader, key)

    def start(self, name: str, *words: object) -> None:
        """Start `sentinel WORDS`."""
        self.network.start_stranger(name, ["sentinel_market", *map(str, words)], num_peers=NUM_PEERS)

    def finish(self, name: str) -> None:
        """Wait for the end of a person's command. Raises FatalError if it fails."""
        self.wait_for(lambda: self.network.exit_code(name) == 0, f"the command of {name} to end")

    def join(self, volunteer: Volunteer) -> None:
        """Start `sentinel join` on a volunteer's machine."""
        name = volunteer.name
        if volunteer.fate == "cheats":
            self.may_fail.add(name)
        words = ["join", self.join_line, f"--name={name}", f"--stake={STAKE}", "--device=cpu", "--min-pay=0", "--yes"]
        self.network.start_stranger(name, ["lab.demo.open_run.machine", name, *words], num_peers=NUM_PEERS)

    def count_listings(self) -> int:
        """Return how many workers and verifiers are online."""
        with closing(connect_coordinator(self.network.reader)) as coordinator:
            return len(coordinator.get_listings())

    def send_signal(self, name: str, number: int) -> None:
        """Send a signal to a person's command."""
        psutil.Process(self.network.pids()[name]).send_signal(number)

    def sleep(self, name: str) -> None:
        """Stop all processes of a person with SIGSTOP, as closing a laptop does."""
        process = psutil.Process(self.network.pids()[name])
        self._sleeping[name] = [process, *process.children(recursive=True)]
        for each in self._sleeping[name]:
            with suppress(psutil.NoSuchProcess):
                each.suspend()

    def wake(self, name: str) -> None:
        """Let a sleeping person's processes go on."""
        for each in self._sleeping.pop(name):
            with suppress(psutil.NoSuchProcess):
                each.resume()

    def close(self) -> None:
        """Wake everybody, because a stopped process cannot end."""
        for name in list(self._sleeping):
            self.wake(name)

    def require_alive(self) -> None:
        """Raise FatalError if a command has failed, unless it is in `may_fail`."""
        self.network.require_alive(except_for=self.may_fail)

    def wait_for[T](self, find: Callable[[], T | None], what: str) -> T:
        """Return the first true result of `find`. Raises FatalError if a command fails, or after ten minutes."""
        deadline = time.monotonic() + _PATIENCE_SECONDS
        while not (found := find()):
            self.require_alive()
            if time.monotonic() > deadline:
                raise FatalError(f"the demo has waited in vain for {what}; see {self.network.directory / 'logs'}")
            time.sleep(POLL_SECONDS)
        return found
