"""`sentinel network up --share 127.0.0.1` as a process."""

import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from sentinel_market.network.hosting.bootstrap import list_own_verifiers
from sentinel_market.network.hosting.options import resolve_options
from sentinel_market.network.manifest import Network, load_network
from sentinel_market.utils.settings import environment_without_settings
from testbed.local_chain import LocalChain
from testbed.ports import find_free_port

COORDINATOR_ONLY = ("--verifier", "0x" + "11" * 20)
"""With these options only the chain and the coordinator run. That saves the start of torch."""
_START_SECONDS = 400


class SharedNetwork:
    """A running network.

    Attributes:
        home: The operator's SENTINEL_HOME. The logs of all programs are in `home/logs`.
        folder: The network's keys, options and chain state.
        url: The coordinator's address.
        program: The arguments with which Python runs `sentinel`.
        variables: More variables for the command.
    """

    def __init__(self, folder: Path, options: tuple[str, ...]) -> None:
        self.home = folder / "operator"
        self.folder = self.home / "network"
        self.log = folder / "network-up.log"
        self.port = find_free_port()
        self.url = f"https://127.0.0.1:{self.port}"
        self.join_line = ""
        self.program = ("-m", "sentinel_market")
        self.variables: dict[str, str] = {}
        self._options = options
        folder.mkdir(parents=True, exist_ok=True)

    @property
    def network(self) -> Network:
        """A member's view, which reaches the chain through the coordinator."""
        return load_network(self.folder / "coordinator.json").served_at(self.url)

    @property
    def chain(self) -> LocalChain:
        """The node's own controls, such as `fund` and `advance_time`. Its port changes with a restart."""
        return LocalChain(load_network(self.folder / "coordinator.json").rpc)

    def start(self, host: str = "127.0.0.1") -> None:
        """Run the command, and wait for its join line."""
        command = [sys.executable, *self.program, "network", "up", "--share", host, "--port", str(self.port)]
        environment = environment_without_settings() | {"SENTINEL_HOME": str(self.home), "OMP_NUM_THREADS": "1"}
        environment |= self.variables
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*command, *self._options], stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment
            )
        deadline = time.monotonic() + _START_SECONDS
        while not (match := re.search(r"https://\S+#[0-9a-f]{32}", self.log.read_text())):
            assert self.process.poll() is None, self.log.read_text()
            assert time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.1)
        self.join_line = match[0]

    def processes(self) -> list[psutil.Process]:
        """Return the command's process and all that it has started."""
        parent = psutil.Process(self.process.pid)
        return [parent, *parent.children(recursive=True)]

    def stop(self) -> None:
        """Stop it as Ctrl-C does."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
            self.process.wait(120)

    def kill(self) -> None:
        """End all its processes at once, as a power cut does."""
        for process in self.processes():
            with suppress(psutil.NoSuchProcess):
                process.kill()
        self.process.wait(120)

    def restart(self) -> None:
        """Stop it if it runs, and give the same command again."""
        self.stop()
        self.start()


@contextmanager
def run_shared_network(folder: Path, *options: str, host: str = "127.0.0.1") -> Iterator[SharedNetwork]:
    """Start a network, and stop it at the end. Jobs on tiny local models need `--private-for`, `*`."""
    shared = SharedNetwork(folder, options)
    try:
        shared.start(host)
        yield shared
    finally:
        shared.stop()


def assert_no_verifier_has_crashed(home: Path) -> None:
    """`sentinel network up` restarts a verifier that crashes, so only the logs show it."""
    for name in list_own_verifiers(resolve_options({}, None)):
        log = (home / "logs" / f"{name}.log").read_text()
        assert log.count("Waiting for jobs that name") == 1, log
        assert "Traceback" not in log, log
