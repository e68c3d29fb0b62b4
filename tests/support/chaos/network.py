"""A network on machines that can fail, started with the commands of the guides."""

import json
import re
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.join import join_network
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.network.transport.http import HttpClient
from sentinel_market.network.transport.tls import client_context
from sentinel_market.utils.errors import CoordinatorUnavailableError, FatalError, RecoverableError
from sentinel_market.utils.settings import Settings
from tests.support.chaos.machines import VERIFIERS, WORKERS, Machine, build_machines
from tests.support.chaos.schedule import CONTACT_SECONDS
from tests.support.command_line import PASSWORD

SERVICES: Final = ("operator", *VERIFIERS, *WORKERS)
"""These machines run one program for good, which has the machine's name."""
VACANCY: Final = re.compile(r"Waiting for (a worker|workers in \d+ of \d+ pipeline stages), so far")
"""The status line of a job that is not staffed."""
_PATIENCE_SECONDS: Final = 300


def wait_for[T](condition: Callable[[], T | None], description: str) -> T:
    """Return the first true result. An unreachable coordinator or chain counts as a false one."""
    deadline = time.monotonic() + _PATIENCE_SECONDS
    while True:
        with suppress(RecoverableError):
            result = condition()
            if result:
                return result
        assert time.monotonic() < deadline, f"waited in vain for {description}"
        time.sleep(0.5)


class ChaosNetwork:
    """A running network.

    Attributes:
        accounts: The account of each member's machine, and of `payer`, a second key on the submitter's.
        chain: The test's own client, which reads through the coordinator.
    """

    def __init__(self, machines: dict[str, Machine], cleanup: ExitStack) -> None:
        self.machines = machines
        homes = {name: machines[name].home for name in (*VERIFIERS, *WORKERS, "submitter")}
        self.accounts = {
            name: Keystore(home / "keys").create(name, PASSWORD, light=True).account
            for name, home in (homes | {"payer": homes["submitter"]}).items()
        }
        operator = machines["operator"]
        options = [f"--verifier={self.accounts[name]}" for name in VERIFIERS]
        options += [f"--share={operator.address}", f"--contact-seconds={CONTACT_SECONDS}"]
        operator.start("operator", "network", "up", *options)
        self.join_line = self._wait_for_output("operator", r"https://\S+#\w{32}")
        network = join_network(Settings.from_home(homes["submitter"]), self.join_line)
        self.chain = cleanup.enter_context(closing(ChainClient.connect(network)))
        self.chain.stop_waiting()
        http = HttpClient(network.require_coordinator(), timeout=5, tls=client_context(network.certificate))
        self._http = cleanup.enter_context(closing(http))

        self.run("submitter", "faucet", "network", "faucet", "payer")
        for names in (VERIFIERS, WORKERS):  # A worker joins only if a verifier of its class is online.
            for name in names:
                role = name.partition("-")[0]
                options = [f"--as={role}", f"--key={name}", "--device=cpu", "--private-for=*", "--min-pay=0", "--yes"]
                machines[name].start(name, "join", self.join_line, *options)
            for name in names:
                self._wait_for_output(name, "Waiting for (jobs|a job)")

    def run(self, machine: str, program: str, *words: object) -> None:
        """Run `sentinel WORDS` to its successful end."""
        self.machines[machine].start(program, *words)
        assert self.wait_for_exit(machine, program) == 0, self.machines[machine].read_terminal(program)

    def wait_for_exit(self, machine: str, program: str) -> int | None:
        wait_for(lambda: self.machines[machine].exit_code(program) is not None, f"the end of {program}")
        return self.machines[machine].exit_code(program)

    def restart_services(self, allowed: Collection[str]) -> list[str]:
        """Restart the services that have ended, as systemd would, and return them. Only `allowed` may have ended."""
        ended = [name for name in SERVICES if self.machines[name].exit_code() is not None]
        for name in ended:
            machine = self.machines[name]
            assert name in allowed, machine.read_terminal()[-2000:]
            assert machine.exit_code() != FatalError.exit_code, machine.read_terminal()[-2000:]
            machine.supervisor.restart(name)
        return ended

    def is_everybody_listed(self) -> bool:
        with closing(connect_coordinator(self.chain)) as coordinator:
            return len(coordinator.get_listings()) == len(VERIFIERS) + len(WORKERS)

    def read_coordinator(self, number: int) -> dict[str, bool]:
        """Return whether a job's page and `/metrics` show a stall. One that does not answer is left out."""
        shown = {}
        page = self._get(f"/api/jobs/{number}")
        if page:
            shown["page"] = json.loads(page)["summary"]["state"] == "stalled"
        metrics = self._get("/metrics")
        if metrics:
            gauge = re.search(r"^sentinel_stalled_jobs (\S+)$", metrics, re.MULTILINE)
            shown["metrics"] = gauge is not None and float(gauge[1]) > 0
        return shown

    def shows_vacancy(self, number: int) -> bool:
        """Return whether a job's page says that the job waits for workers."""
        page = self._get(f"/api/jobs/{number}")
        return page is not None and VACANCY.search(json.loads(page)["waits_for"]) is not None

    def shows_no_overdue_audits(self) -> bool:
        """Return whether `/metrics` counts the verifiers' audits, and none as overdue."""
        counts = re.findall(r'sentinel_audits\{state="overdue".*\} (\S+)', self._get("/metrics") or "")
        return set(map(float, counts)) == {0}

    def _get(self, path: str) -> str | None:
        with suppress(CoordinatorUnavailableError):
            response = self._http.request("GET", path, headers={}, max_bytes=1 << 24)
            if response.status == 200 and response.body:
                return response.body.decode()
        return None

    def _wait_for_output(self, name: str, pattern: str) -> str:
        def search() -> re.Match[str] | None:
            assert self.machines[name].exit_code() is None, self.machines[name].read_terminal()
            return re.search(pattern, self.machines[name].read_terminal())

        return wait_for(search, f"the start of {name}")[0]


@contextmanager
def run_chaos_network(folder: Path) -> Iterator[ChaosNetwork]:
    with build_machines(folder) as machines, ExitStack() as cleanup:
        yield ChaosNetwork(machines, cleanup)
