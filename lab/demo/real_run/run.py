"""The real run from start to end. Every person runs the real commands, and events follow the recorded steps."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final
from unittest import mock

from lab.demo.open_run.cast import BACKERS, ORGANIZER, POOL
from lab.demo.open_run.money import read_money
from lab.demo.open_run.people import People
from lab.demo.open_run.run import Tell, fund_pool, refund_backers
from lab.demo.real_run.cards import BUSY_FILE, SLOWDOWNS
from lab.demo.real_run.inputs import (
    BATCH_SIZE,
    REPLICAS,
    STAGES,
    fetch_novels,
    list_tune_arguments,
    write_inputs,
)
from lab.demo.real_run.report import PIPELINES, take_screenshot
from lab.demo.real_run.summary import SUMMARY_FILE, Event, Summary, count_traffic, read_gas_cost, read_job
from lab.demo.run import make_run_folder
from sentinel_market.network.join import parse_join_line
from sentinel_market.protocol.market import LeaseId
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
from testbed.shaping_proxy import ShapingProxy

_POOL_OPTIONS: Final = (
    "--allow-workers=any",
    "--crowdfund=1d",
    "--title=A small model that writes English",
    f"--replicas={REPLICAS}",
    f"--stages={STAGES}",
    f"--batch-size={BATCH_SIZE}",
    "--audit=sample",
)
_FIRST_WORKERS: Final = tuple(f"worker-{number + 1}" for number in range(REPLICAS * STAGES))
_NUM_WORKERS: Final = len(_FIRST_WORKERS) + 1
_NEWCOMER: Final = f"worker-{_NUM_WORKERS}"
_NUM_VERIFIERS: Final = 2
_HOME_LINK: Final = {"uplink": 20e6, "downlink": 100e6, "round_trip": 0.05}
_CUT_BYTES: Final = 12_000_000
"""No checkpoint of the whole model passes in one connection."""
_POLL_SECONDS: Final = 3
_PATIENCE_SECONDS: Final = 1800


def run_pipelines(out: Path, files: Sequence[Path], terminal: Terminal, *, tokens: str, keep: bool) -> Path:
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
                tell(f"{str(sys.exception() or '') or 'The run is over'}. Press Enter to stop the network.")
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
        options = {"port": port, "database": postgres.url(), "blobs": seaweed.create_prefix(), "faucet_cap": "3"}
        network = LabNetwork(folder, verifiers=_NUM_VERIFIERS, workers=_NUM_WORKERS, min_pay=None, options=options)
        # Each worker has a home link of its own, which ends at the proxy that cuts and counts.
        cutter = stack.enter_context(CuttingProxy(port, cut_after=_CUT_BYTES))
        links = {}
        for name in (*_FIRST_WORKERS, _NEWCOMER):
            links[name] = stack.enter_context(ShapingProxy(cutter.server_address[1], **_HOME_LINK))
        stack.enter_context(network)
        people = stack.enter_context(closing(People(network)))
        yield stack.enter_context(closing(RealRun(people, tell, links=links, cutter=cutter)))


class RealRun:
    """Plays the run's story, and writes the summary again after each event."""

    def __init__(self, people: People, tell: Tell, *, links: Mapping[str, ShapingProxy], cutter: CuttingProxy) -> None:
        self._people = people
        self._network = people.network
        self._folder = people.network.directory
        self._print = tell
        self._links = links
        self._cutter = cutter
        self._history: JobHistory | None = None
        self._summary = Summary()

    def close(self) -> None:
        """Close the connection to the coordinator."""
        if self._history:
            self._history.coordinator.close()

    def play(self, tokens: str) -> None:
        """Fund and train the model. Raises FatalError if a command fails, or if the run stalls."""
        self._open_pool(tokens)
        fund_pool(self._people, self._network.reader.pools.get_pool(POOL), self._tell)
        history = self._follow_job()
        self._train_until(history, history.job.terms.steps // 5)
        self._cheat(history)
        self._train_until(history, history.job.terms.steps // 2)
        self._crash(history)
        self._wait(lambda: history.job.is_settled, "the last settlement")
        self._tell("The job is trained and settled.")
        self._collect(history)

    def _open_pool(self, tokens: str) -> None:
        people = self._people
        self._network.start_verifiers()
        self._wait(lambda: people.count_listings() == _NUM_VERIFIERS, "the verifiers")
        # A worker measures its machine and its link when it joins, so the workers come one by one.
        for slot, name in enumerate(_FIRST_WORKERS):
            num_listings = people.count_listings()
            self._join(name, SLOWDOWNS[slot], f"--slot={slot}")
            self._wait(partial(self._are_online, num_listings + 1), f"the listing of {name}")

        arguments = [*list_tune_arguments(self._folder), *_POOL_OPTIONS, f"--tokens={tokens}"]
        arguments += [f"--network={people.join_line}", f"--out={self._folder / 'out'}"]
        self._read_quote(arguments)
        people.start(ORGANIZER, *arguments, "--yes")
        self._wait(self._network.reader.pools.pool_count, "the pool")
        target = self._network.reader.pools.get_pool(POOL).target
        self._summary.page_url = f"{self._network.url}/#/run/{POOL}"
        self._tell(f"The organizer asks for {show_amount(target)}. Watch the run at {self._summary.page_url}")

    def _are_online(self, count: int) -> bool:
        return self._people.count_listings() >= count

    def _read_quote(self, arguments: Sequence[str]) -> None:
        command = [sys.executable, "-m", "sentinel_market", *arguments, "--dry-run", "--json"]
        environment = environment_without_settings() | {"SENTINEL_HOME": str(self._people.get_home(ORGANIZER))}
        result = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=False)
        if result.returncode:
            raise FatalError(f"the organizer has got no quote: {result.stdout}")
        quote = json.loads(result.stdout)
        self._summary.quoted_cost = {part: int(amount) for part, amount in quote["cost"].items()}
        self._summary.quoted_seconds = quote["seconds"]

    def _follow_job(self) -> JobHistory:
        chain = self._network.reader
        self._wait(lambda: chain.pools.get_pool(POOL).accepted_jobs, "an accepted job")
        job = chain.pools.get_pool(POOL).accepted_jobs[0]
        self._history = JobHistory(chain, self._people.connect(next(iter(BACKERS))), job.id)
        self._tell(f"The verifier accepts job {job.number}, with {job.terms.steps:,} steps.")
        return self._history

    def _cheat(self, history: JobHistory) -> None:
        """Let a worker of the middle stage lie, and replace that worker once it is slashed."""
        lease, cheat = self._choose_worker(history, stage=STAGES // 2)
        self._summary.cheat = cheat
        self._people.may_fail |= {cheat, ORGANIZER}  # The cheat can taint the job.
        self._people.send_signal(cheat, signal.SIGUSR1)
        self._tell(f"{cheat} will negate its activations from its next round on. The verifier is not told.")
        self._train_until(history, self._steps + 1)
        self._summary.honest_steps = self._steps
        self._wait(lambda: lease in history.slashes or history.job.is_settled, "the slash")
        if lease not in history.slashes:
            raise FatalError(f"the job has ended before {cheat} was slashed; see {self._folder / 'logs'}")
        self._tell(f"{cheat} is slashed and banned.", label="The cheat is slashed")
        self._join(_NEWCOMER, self._summary.slowdowns[cheat])

    def _crash(self, history: JobHistory) -> None:
        """Kill a worker of the last stage while it computes, and start that worker again."""
        _, name = self._choose_worker(history, stage=STAGES - 1)
        self._network.kill(name)
        self._network.restart(name)
        self._tell(f"{name} crashes, and starts again.", label="A worker crashes")

    def _choose_worker(self, history: JobHistory, *, stage: int) -> tuple[LeaseId, str]:
        """Wait until the next round is under way, and return the lease and the name of a stage's worker in it."""
        self._train_until(history, self._steps + 1)
        time.sleep(history.spec.rounds.seconds / 3)
        lease = next(work.worker for work in history.records[-1].work if work.slot % STAGES == stage)
        return lease, self._get_names()[history.accounts[lease]]

    def _get_names(self) -> dict[str, str]:
        """Return the name of each worker that has an account, by that account."""
        return {account: name for name in self._links if (account := self._people.find_account(name))}

    def _collect(self, history: JobHistory) -> None:
        people = self._people
        self._wait(lambda: self._network.exit_code(ORGANIZER) is not None, "the organizer's result")
        expected = FatalError.exit_code if history.verdict.state == "tainted" else 0
        if self._network.exit_code(ORGANIZER) != expected:
            raise FatalError(f"the organizer's command has failed; see {self._folder / 'logs'}")
        backer = next(reversed(BACKERS))
        self._run(backer, "job", "pull", history.job.number, self._folder / PIPELINES)
        self._run(backer, "model", "verify", self._folder / PIPELINES, "--chain")
        self._tell(f"{backer} pulls the model, and verifies it against the chain.")
        self._summary.job = read_job(history, self._get_names())
        self._save()
        self._summary.money = read_money(people, list(self._links), refund_backers(people, self._tell))
        self._save()
        self._summary.gas_cost = read_gas_cost(self._network, history.job.terms.verifier)
        for name in self._summary.slowdowns:
            file = people.get_home(name) / BUSY_FILE
            file.touch()  # The newcomer may have come too late for a round.
            self._summary.busy_seconds[name] = sum(map(float, file.read_text().split()))
        self._save()
        take_screenshot(self._folder, self._summary.page_url)

    def _join(self, name: str, slowdown: int, *options: str) -> None:
        line = f"{self._links[name].url}#{parse_join_line(self._people.join_line).digest}"
        command = ["lab.demo.real_run.machine", str(slowdown), "join", line, f"--name={name}", "--device=cpu", "--yes"]
        self._network.start_stranger(name, [*command, *options], num_peers=_NUM_WORKERS)
        self._summary.slowdowns[name] = slowdown
        self._tell(f"{name} joins, with {1 / slowdown:.0%} of this CPU's speed.")

    def _run(self, name: str, *words: object) -> None:
        self._people.start(name, *words)
        self._wait(lambda: self._network.exit_code(name) == 0, f"the command of {name}")

    def _train_until(self, history: JobHistory, steps: int) -> None:
        self._wait(lambda: self._steps >= steps or history.job.has_ended, f"step {steps}")
        if history.job.has_ended:
            advice = history.failure or "use more --tokens"
            raise FatalError(f"the job has ended after {self._steps} steps, too early for its story; {advice}")

    @property
    def _steps(self) -> int:
        return self._history.job.recorded_steps if self._history else 0

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        """Follow the run until a condition holds. Each recorded round renews the patience."""
        steps = self._steps
        deadline = time.monotonic() + _PATIENCE_SECONDS
        while time.monotonic() < deadline:
            self._people.require_alive()
            with suppress(RecoverableError):
                if self._history:
                    self._history.refresh()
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
        summary.sent_bytes, summary.received_bytes = count_traffic(self._cutter.exchanges)
        summary.num_cuts = self._cutter.num_cuts
        write_atomically(self._folder / SUMMARY_FILE, summary.model_dump_json(indent=2) + "\n")
