"""The real run from start to end. Every person runs the real commands, and events follow the recorded steps."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final
from unittest import mock

from lab.demo.open_run.cast import BACKERS, ORGANIZER, POOL
from lab.demo.open_run.money import read_money
from lab.demo.open_run.people import NUM_PEERS, People
from lab.demo.open_run.run import Tell, fund_pool, refund_backers
from lab.demo.real_run.inputs import MODEL, RECIPE, TRAIN, VALIDATION, fetch_novels, write_inputs
from lab.demo.real_run.report import SWARM, list_local_arguments, take_screenshot
from lab.demo.real_run.summary import CHEAT, SUMMARY_FILE, Event, Summary, read_job
from lab.demo.run import make_run_folder
from sentinel_market.network.join import parse_join_line
from sentinel_market.protocol.market import Lease
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.train.terminal import Terminal
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import FatalError, RecoverableError, UserError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.settings import environment_without_settings
from testbed.cutting_proxy import CuttingProxy
from testbed.network import LabNetwork
from testbed.ports import find_free_port
from testbed.servers import find_postgres, find_seaweedfs, run_postgres, run_seaweedfs

_POOL_OPTIONS: Final = (
    "--crowdfund=1d",
    "--title=A small model that writes English",
    "--replicas=4",
    # The quote would fit these to the measured speeds, but it cannot know that all programs share this machine.
    "--local-steps=16",
    "--round-seconds=120",
    "--timeout-seconds=600",
)
_WORKERS: Final = ("worker-1", "worker-2", "worker-3", "worker-4", CHEAT)
_NUM_VERIFIERS: Final = 2
_CUT_BYTES: Final = 12_000_000
"""No checkpoint passes in one connection."""
_POLL_SECONDS: Final = 3
_PATIENCE_SECONDS: Final = 1800


def run_swarm(out: Path, files: Sequence[Path], terminal: Terminal, *, tokens: str, keep: bool) -> Path:
    """Play the run in a new folder below `out`, and return that folder. See `sentinel-lab real-run --help`.

    Raises:
        UserError: A program or the text is missing.
        FatalError: A command has failed, or the run has stalled.
    """

    def tell(sentence: str) -> None:
        terminal.print(f"{time.strftime('%X')}  {sentence}")

    _require_programs()
    texts = [file.read_text("utf-8", errors="replace") for file in files] or fetch_novels()
    folder = make_run_folder(out).absolute()
    write_inputs(folder, texts)
    tell(f"Starting a network in {folder} ...")
    with _start_network(folder, tell) as run:
        try:
            run.play(tokens)
        finally:
            if keep:
                tell(f"{sys.exception() or 'The run is over'}. Press Enter to stop the network.")
                sys.stdin.readline()
    return folder


def _require_programs() -> None:
    programs = {"postgres": find_postgres(), "weed (SeaweedFS)": find_seaweedfs(), "chromium": shutil.which("chromium")}
    for name, path in programs.items():
        if path is None:
            raise UserError(f"the real run needs the program {name}; install it, and put it on the PATH")


@contextmanager
def _start_network(folder: Path, tell: Tell) -> Iterator[RealRun]:
    """Start PostgreSQL, S3, the chain and the coordinator, for a folder that `write_inputs` has filled."""
    with ExitStack() as stack:
        (folder / "store").mkdir()
        postgres = stack.enter_context(run_postgres())
        seaweed = stack.enter_context(run_seaweedfs(folder / "store"))
        stack.enter_context(mock.patch.dict(os.environ, seaweed.environment))
        port = find_free_port()
        worker_link = stack.enter_context(CuttingProxy(port, cut_after=_CUT_BYTES))
        # A presigned URL covers the host, so all parties share this proxy.
        store_link = stack.enter_context(CuttingProxy(seaweed.port, cut_after=_CUT_BYTES))
        options = {
            "port": port,
            "database": postgres.url(),
            "blobs": seaweed.create_prefix(),
            "store_url": store_link.url,
            "faucet_cap": "3",
        }
        network = LabNetwork(folder, verifiers=_NUM_VERIFIERS, workers=NUM_PEERS, min_pay=None, options=options)
        stack.enter_context(network)
        people = stack.enter_context(closing(People(network)))
        yield stack.enter_context(closing(RealRun(people, tell, worker_link=worker_link, store_link=store_link)))


class RealRun:
    """Plays the run's story, and writes the summary again after each event."""

    def __init__(self, people: People, tell: Tell, *, worker_link: CuttingProxy, store_link: CuttingProxy) -> None:
        self._people = people
        self._network = people.network
        self._folder = people.network.directory
        self._print = tell
        self._worker_link = worker_link
        self._store_link = store_link
        self._histories: list[JobHistory] = []
        self._summary = Summary()

    def close(self) -> None:
        """Close the connections to the coordinator."""
        for history in self._histories:
            history.coordinator.close()

    def play(self, tokens: str) -> None:
        """Fund and train the model. Raises FatalError if a command fails, or if the run stalls."""
        self._open_pool(tokens)
        fund_pool(self._people, self._network.reader.pools.get_pool(POOL), self._tell)
        self._train_first_job()
        self._continue()
        # Only now is it known how many steps the pool's money buys.
        steps = self._histories[0].job.recorded_steps + self._histories[1].job.terms.steps
        self._people.start("local", *list_local_arguments(self._folder, steps))
        self._train_successor()
        self._collect()
        self._tell("Waiting for the local run ...")
        while self._network.exit_code("local") is None:
            time.sleep(_POLL_SECONDS)

    def _open_pool(self, tokens: str) -> None:
        people, folder = self._people, self._folder
        self._network.start_verifiers()
        self._join("worker-1")
        self._join("worker-2")
        self._wait(lambda: people.count_listings() == _NUM_VERIFIERS + 2, "the first listings")

        arguments = ["tune", str(folder / MODEL), str(folder / TRAIN), f"--validation={folder / VALIDATION}", *RECIPE]
        arguments += [*_POOL_OPTIONS, f"--tokens={tokens}", f"--network={people.join_line}", f"--out={folder / 'out'}"]
        self._read_quote(arguments)
        people.start(ORGANIZER, *arguments, "--yes")
        self._wait(self._network.reader.pools.pool_count, "the pool")
        target = self._network.reader.pools.get_pool(POOL).target
        self._summary.page_url = f"{self._network.url}/#/run/{POOL}"
        self._tell(f"The organizer asks for {show_amount(target)}. Watch the run at {self._summary.page_url}")

    def _read_quote(self, arguments: Sequence[str]) -> None:
        command = [sys.executable, "-m", "sentinel_market", *arguments, "--dry-run", "--json"]
        environment = environment_without_settings() | {"SENTINEL_HOME": str(self._people.get_home(ORGANIZER))}
        result = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=False)
        if result.returncode:
            raise FatalError(f"the organizer has got no quote: {result.stdout}")
        quote = json.loads(result.stdout)
        self._summary.quoted_cost = {part: int(amount) for part, amount in quote["cost"].items()}
        self._summary.quoted_seconds = quote["seconds"]

    def _train_first_job(self) -> None:
        self._follow_next_job()
        self._train_until(percent=2)
        self._network.kill(ORGANIZER)
        self._tell("The organizer goes offline.")

        self._join(CHEAT)
        self._wait_until_paid(CHEAT)
        self._train_until(percent=10)
        self._people.send_signal(CHEAT, signal.SIGUSR1)
        self._tell(f"{CHEAT} starts to negate its updates. The verifier is not told.")
        self._wait(lambda: any(lease.slashed for lease in self._list_leases(CHEAT)), "the slash")
        self._tell(f"{CHEAT} is slashed and banned.", label="The cheat is slashed")

        self._join("worker-3")
        self._train_until(percent=33)
        self._people.send_signal("worker-2", signal.SIGTERM)
        self._tell("worker-2 leaves for good.")
        self._train_until(percent=40)

    def _continue(self) -> None:
        number = self._histories[0].job.number
        self._run(ORGANIZER, "job", "close", number)
        self._tell("The organizer closes the job, and continues the run.")
        self._people.start(ORGANIZER, "job", "continue", number, f"--out={self._folder / 'out'}", "--yes")
        self._follow_next_job(label="The run continues as a successor")

    def _train_successor(self) -> None:
        self._train_until(percent=50)
        self._join("worker-4")

        self._train_until(percent=60)
        self._people.sleep("worker-3")
        self._tell("worker-3 falls asleep.")
        self._wait(lambda: not self._is_training("worker-3"), "the drop of worker-3")
        self._people.wake("worker-3")
        self._tell("worker-3 has lost its slot, and wakes up.")

        self._train_until(percent=80)
        self._network.kill("worker-1")
        self._network.restart("worker-1")
        self._tell("worker-1 crashes, and starts again.")
        self._wait(lambda: self._histories[-1].job.is_settled, "the last settlement")
        self._tell("The run is trained and settled.")

    def _collect(self) -> None:
        people = self._people
        self._wait(lambda: self._network.exit_code(ORGANIZER) == 0, "the organizer's result")
        backer = next(reversed(BACKERS))
        self._run(backer, "job", "pull", self._histories[-1].job.number, self._folder / SWARM)
        self._run(backer, "model", "verify", self._folder / SWARM, "--chain")
        self._tell(f"{backer} pulls the model, and verifies it against the chain.")
        self._summary.money = read_money(people, _WORKERS, refund_backers(people, self._tell))
        self._save()
        take_screenshot(self._folder, self._summary.page_url)

    def _join(self, name: str) -> None:
        line = f"{self._worker_link.url}#{parse_join_line(self._people.join_line).digest}"
        program = ["lab.demo.open_run.machine", name] if name == CHEAT else ["sentinel_market"]
        command = [*program, "join", line, f"--name={name}", "--device=cpu", "--yes"]
        self._network.start_stranger(name, command, num_peers=NUM_PEERS)
        self._tell(f"{name} joins.")

    def _run(self, name: str, *words: object) -> None:
        self._people.start(name, *words)
        self._wait(lambda: self._network.exit_code(name) == 0, f"the command of {name}")

    def _follow_next_job(self, *, label: str = "") -> None:
        chain = self._network.reader
        self._wait(lambda: len(chain.pools.get_pool(POOL).accepted_jobs) > len(self._histories), "an accepted job")
        job = chain.pools.get_pool(POOL).accepted_jobs[-1]
        self._histories.append(JobHistory(chain, self._people.connect(next(iter(BACKERS))), job.id))
        self._tell(f"The verifier accepts job {job.number}, with {job.terms.steps:,} steps.", label=label)

    def _list_leases(self, name: str) -> list[Lease]:
        account = self._people.find_account(name)
        return [lease for lease in self._histories[-1].leases.values() if lease.worker == account]

    def _is_training(self, name: str) -> bool:
        return any(lease.id in self._histories[-1].job.holders for lease in self._list_leases(name))

    def _wait_until_paid(self, name: str) -> None:
        self._wait(lambda: any(lease.earned for lease in self._list_leases(name)), f"an update of {name}")

    def _train_until(self, *, percent: int) -> None:
        steps = self._histories[0].job.terms.steps * percent // 100
        self._wait(lambda: self._steps >= steps or self._histories[-1].job.has_ended, f"step {steps}")

    @property
    def _steps(self) -> int:
        return sum(history.job.recorded_steps for history in self._histories)

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        """Follow the run until a condition holds. Each recorded round renews the patience."""
        steps = self._steps
        deadline = time.monotonic() + _PATIENCE_SECONDS
        while time.monotonic() < deadline:
            self._people.require_alive()
            with suppress(RecoverableError):
                for history in self._histories:
                    history.refresh()
                if self._steps > steps:
                    steps = self._steps
                    deadline = time.monotonic() + _PATIENCE_SECONDS
                    self._tell(f"Step {steps:,} is recorded.")
                if condition():
                    return
            time.sleep(_POLL_SECONDS)
        raise FatalError(f"the run has waited in vain for {what}; see {self._folder / 'logs'}")

    def _tell(self, sentence: str, *, label: str = "") -> None:
        self._print(sentence)
        self._summary.events.append(Event(time=int(time.time()), steps=self._steps, sentence=sentence, label=label))
        self._save()

    def _save(self) -> None:
        summary = self._summary
        names = {self._people.find_account(name): name for name in _WORKERS}
        summary.jobs = [read_job(history, names) for history in self._histories if history.rounds]
        summary.uploaded_bytes = self._worker_link.sent
        summary.coordinator_bytes = self._worker_link.received
        summary.store_bytes = self._store_link.received
        summary.num_cuts = self._worker_link.num_cuts + self._store_link.num_cuts
        write_atomically(self._folder / SUMMARY_FILE, summary.model_dump_json(indent=2) + "\n")
