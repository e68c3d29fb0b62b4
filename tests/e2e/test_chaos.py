"""The chaos campaign: real programs train four tiny jobs, while one machine after another fails.

    CHAOS_SEED=7 .venv/bin/pytest -m soak -s tests/e2e/test_chaos.py -k pipeline

The seed fixes each job's disturbances, but not the timing of the programs. The test prints its schedule, a timeline,
and a folder that has the terminal of each program. It needs root, and is skipped with a warning without it.
"""

import os
import re
import secrets
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, suppress
from pathlib import Path
from typing import Final

import pytest

from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.protocol.market import Job, LeaseId
from sentinel_market.protocol.signing import to_checksum_address
from sentinel_market.protocol.waits import workers_by_stage
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.submitter.results.receipt import read_receipt
from sentinel_market.submitter.results.verify import verify_result
from sentinel_market.train.output.record import read_record
from sentinel_market.utils.errors import RecoverableError
from testbed.localnet import UNIT
from tests.support.chaos.machines import WORKERS, Machine
from tests.support.chaos.network import SERVICES, VACANCY, ChaosNetwork, run_chaos_network, wait_for
from tests.support.chaos.schedule import JOBS, Disturbance, draw_schedule
from tests.support.command_line import PASSWORD

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.live, pytest.mark.timeout(1800)]

SEED: Final = int(os.environ.get("CHAOS_SEED", "0"))
STEPS: Final = 80
LONG_STALL_SECONDS: Final = 90
"""After this time without a recorded step, each terminal and route that can be reached must have shown the stall.

A job that is not staffed owes no record. Its terminals and its page must say that it waits for workers instead.
With `ROUNDS`, a record is overdue after 33 s. A request to a frozen coordinator can hold up a terminal for 60 s.
"""
DATA: Final = Path(__file__).parents[2] / "examples" / "commands" / "train.jsonl"
TRAINING: Final = (
    f"--steps {STEPS} --batch-size 4 --microbatch-size 2 --learning-rate 0.0003 --bits 8 --eval-sequences 2 "
    "--eval-steps 20"
)
"""At the default learning rate, rounds of one small step fail the loss check, and the job ends as damaged."""
ROUNDS: Final = "--round-seconds 10 --step-seconds 8 --timeout-seconds 15 --checkpoint-steps 24"


def note(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


def is_staffed(job: Job) -> bool:
    return min(workers_by_stage(job)) > 0


class DisturbedJob:
    """Posts a job, disturbs it, and collects all that was confirmed or shown meanwhile.

    Attributes:
        job: The newest state that the chain has shown.
        records: The digests of the round records that the chain has shown.
        payments: The recipient of each `sentinel send`, by the name of its program.
    """

    def __init__(self, network: ChaosNetwork, name: str) -> None:
        self.network, self.name, self.shape = network, name, JOBS[name]
        self.submitter = network.machines["submitter"]
        self.result = self.submitter.disk / name
        self.records: set[str] = set()
        self.payments: dict[str, str] = {}
        self.stakes = self._read_stakes()
        self._recorded_at = time.monotonic()
        self._staffing_changed_at = time.monotonic()
        self._shown: set[str] = set()
        self._terminals: dict[str, tuple[Machine, str, int]] = {}

        self._tune = ["tune", "tiny", DATA, "--offline", "--yes", *TRAINING.split(), "--stages", self.shape.stages]
        self._tune += ["--replicas", self.shape.replicas, "--local-steps", 1]  # So no fault can shorten a round.
        self._tune += ["--activation-bits", 8] if self.shape.stages > 1 else []
        options = [*ROUNDS.split(), "--audit=sample", "--key=submitter", f"--name={name}", "--out", self.result]
        for flag, names in (("--verifier", [self.shape.verifier]), ("--allow-workers", self.shape.workers)):
            options += [flag, ",".join(network.accounts[name] for name in names)]
        self._limit_uploads("900kbit")  # A step's update then takes two seconds, so the job outlasts its faults.
        wait_for(network.is_everybody_listed, "the listings")  # A jump of the operator's clock lets them expire.
        self.submitter.start(name, *self._tune, *options)

        def find_number() -> re.Match[str] | None:
            assert self.submitter.exit_code(name) is None, self.submitter.read_terminal(name)
            return re.search(r"Job (\d+) is posted", self.submitter.read_terminal(name))

        market = network.chain.market
        self.job = market.get_job(market.find_job_id(int(wait_for(find_number, "the posting")[1])) or "")
        self._wait_until_training(victim=None)

    def disturb(self, disturbance: Disturbance) -> None:
        """Hold one fault, check that a stall is shown, and wait until the job trains again."""
        time.sleep(disturbance.delay)
        kind, victim = disturbance.kind, self._choose_victim(disturbance)
        is_frozen = kind in ("kill", "stop")
        if (kind, victim.name) == ("kill", "operator"):
            assert self.network.wait_for_exit("submitter", self._start_payment()) == 0
        wait_for(self._read_chain, "the chain")
        assert self.job.recorded_steps < STEPS - 8, "the job has outrun its faults"
        self._open_terminals(but=victim if is_frozen else None)
        note(f"{kind} of {victim.name} at step {self.job.recorded_steps}")

        with self._apply(disturbance, victim):
            payment = self._start_payment() if (kind, victim.name) == ("full disk", "operator") else None
            ends_at = time.monotonic() + disturbance.seconds
            while True:
                is_shown = self._observe(has_operator=not (is_frozen and victim.name == "operator"))
                if time.monotonic() > ends_at and (is_shown or self._recorded_at > ends_at):
                    break
                time.sleep(1)
            if payment and self.submitter.exit_code(payment) == 0:
                with victim.killed():
                    note("  a payment is confirmed, so the power is cut before the disk has room")
        outcome = f"stall shown by {sorted(self._shown)}" if self._shown else "no stall shown"
        note(f"  over; {outcome}{'' if is_staffed(self.job) else '; the job waits for workers'}")
        self._wait_until_training(victim)

    def finish(self) -> None:
        """Let the job end, and pull its result."""
        self._limit_uploads("1gbit")
        self._open_terminals(but=None)
        while self.job.recorded_steps < STEPS:
            self.network.restart_services(allowed=())
            self._observe()
            assert time.monotonic() < self._recorded_at + 2 * LONG_STALL_SECONDS, "the job stands still"
            time.sleep(1)
        assert self.network.wait_for_exit("submitter", self.name) == 0, self.submitter.read_terminal(self.name)
        if not self.result.exists():  # `job watch` has taken the place of `tune`.
            self.network.run("submitter", "pull", "job", "pull", self.job.number, self.result, "--key=submitter")

    def assert_result_equals_a_local_run(self) -> None:
        local = self.submitter.disk / f"{self.name}-local"
        self.network.run("submitter", "local", *self._tune, "--local", "--out", local)
        assert read_record(self.result).checkpoint == read_record(local).checkpoint

    def assert_audits_are_proven(self) -> None:
        """The verifier has proven all it owes, and no warning stays."""
        key = Keystore(self.submitter.home / "keys").open_cold("submitter", PASSWORD)
        with closing(connect_coordinator(self.network.chain, key)) as coordinator:
            history = JobHistory(self.network.chain, coordinator, self.job.id)

            def is_proven() -> bool:
                history.refresh()
                return history.job.is_settled and history.audits.proven == history.audits.owed

            wait_for(is_proven, "the proofs of all settlements")  # The last replays follow its end.
        note(history.audits.describe())
        assert history.audits.proven > 0
        wait_for(self.network.shows_no_overdue_audits, "the end of the coordinator's warning")
        assert read_receipt(self.result).proofs
        assert verify_result(self.result, None).problems == ()

    def close(self) -> None:
        """After a failure, free the network for the next job."""
        self.network.restart_services(allowed=SERVICES)
        if not wait_for(lambda: self.network.chain.market.get_job(self.job.id), "the chain").is_closed:
            self.network.run("submitter", "close", "job", "close", self.job.number, "--key=submitter")

    def assert_money_is_safe(self) -> None:
        """Each confirmed record and transfer is on the chain, and only leases that were never paid have cost stake."""
        chain = self.network.chain
        job = chain.market.get_job(self.job.id)
        assert self.records <= {job.id, *(record.digest() for record in chain.market.list_records(job))}
        for program, recipient in self.payments.items():
            is_confirmed = self.network.wait_for_exit("submitter", program) == 0
            balance = chain.token.balance_of(recipient)
            note(f"{program} is {'confirmed' if is_confirmed else 'not confirmed'}, and {balance / UNIT} has arrived")
            assert balance in ((UNIT,) if is_confirmed else (0, UNIT))

        leases = [
            chain.market.get_lease(job.id, LeaseId(index, number + 1))
            for index, slot in enumerate(job.slots)
            for number in range(slot.newest.id.lease if slot.newest else 0)
        ]
        for name, stake in self._read_stakes().items():
            dropped = [lease for lease in leases if lease.dropped and lease.worker == self.network.accounts[name]]
            unpaid, lost = sum(lease.earned == 0 for lease in dropped), self.stakes[name] - stake
            note(f"{name}: {len(dropped)} drops, {unpaid} of them before any pay, {lost / UNIT} of stake lost")
            assert lost == unpaid * job.terms.deposit
        assert not any(lease.slashed or (lease.burnt and lease.earned) for lease in leases)

    def _choose_victim(self, disturbance: Disturbance) -> Machine:
        names = {"worker": self._list_holders(), "verifier": [self.shape.verifier]}.get(disturbance.party)
        return self.network.machines[names[disturbance.victim % len(names)] if names else disturbance.party]

    def _apply(self, disturbance: Disturbance, victim: Machine) -> AbstractContextManager[None]:
        return {
            "kill": victim.killed(),
            "stop": victim.stopped(),
            "partition": victim.partitioned(),
            "full disk": victim.with_full_disk(),
            "wrong clock": victim.with_wrong_clock(disturbance.clock_offset),
        }[disturbance.kind]

    def _wait_until_training(self, victim: Machine | None) -> None:
        """Restart the victim's program if it has ended. Wait until all holders get paid, and no stall is shown."""
        allowed = () if victim is None else (victim.name,)
        since = time.monotonic()

        def is_training() -> bool:
            for name in self.network.restart_services(allowed):
                note(f"  {name} is started again")
            if self.submitter.exit_code(self.name) is not None:
                assert victim is self.submitter, self.submitter.read_terminal(self.name)
                note("  the submitter follows the job again")
                self.submitter.start(self.name, "job", "watch", self.job.number, "--key=submitter")
            self._observe()
            paid_holders = [lease for lease in self.job.holders.values() if lease.earned]
            if self._recorded_at < since + 1 or len(paid_holders) < self.shape.stages:
                return False
            is_gone = self.network.read_coordinator(self.job.number) == {"page": False, "metrics": False}
            return is_gone and not any(map(self._ends_in_stall, ("submitter", *self._list_holders())))

        wait_for(is_training, "the job to train again, with no stall shown")
        note(f"  training at step {self.job.recorded_steps}")

    def _observe(self, *, has_operator: bool = True) -> bool:
        """Read the chain and all displays. Return whether each reachable one has shown why the job stands still."""
        shown, waiting = {}, set()
        if has_operator:
            with suppress(RecoverableError):
                self._read_chain()
            shown = self.network.read_coordinator(self.job.number)
            waiting.add("metrics")  # No metric counts the jobs that wait for workers.
            if not is_staffed(self.job) and self.network.shows_vacancy(self.job.number):
                waiting.add("page")
        for name, (machine, program, start) in self._terminals.items():
            text = machine.read_terminal(program)[start:]
            # A worker can leave a job without a verifier before the record is overdue, and then follows it no longer.
            if machine.exit_code(program) is None and ("released slot" not in text or "is stalled" in text):
                shown[name] = "is stalled" in text
            if VACANCY.search(text):
                waiting.add(name)
        self._shown |= {place for place, is_shown in shown.items() if is_shown}
        silent = shown.keys() - self._shown
        if not is_staffed(self.job):
            silent -= waiting
        since = max(self._recorded_at, self._staffing_changed_at)
        is_long = self.job.recorded_steps > 0 and time.monotonic() > since + LONG_STALL_SECONDS
        assert not (is_long and silent), f"{sorted(silent)} do not show why the job stands still"
        return not silent

    def _read_chain(self) -> bool:
        job = self.network.chain.market.get_job(self.job.id)
        assert job.paid >= self.job.paid, "a confirmed payment is gone"
        self.records.add(job.newest_record)
        if job.recorded_steps > self.job.recorded_steps:
            self._recorded_at = time.monotonic()
        if is_staffed(job) != is_staffed(self.job):
            self._staffing_changed_at = time.monotonic()
        self.job = job
        return True

    def _open_terminals(self, *, but: Machine | None) -> None:
        """Begin to read the terminals of the submitter and of the workers in the job's slots."""
        self._shown.clear()
        self._terminals.clear()
        for name in ("submitter", *self._list_holders()):
            machine, program = self._find_program(name)
            if machine is not but:
                self._terminals[name] = machine, program, len(machine.read_terminal(program))

    def _ends_in_stall(self, name: str) -> bool:
        """Return whether a terminal's newest stall is followed by neither its end, a new lease nor a new process."""
        machine, program = self._find_program(name)
        events = re.findall(r"is stalled|no longer stalled|claimed slot|pid \d+:", machine.read_terminal(program))
        return events[-1] == "is stalled"

    def _find_program(self, name: str) -> tuple[Machine, str]:
        return self.network.machines[name], name if name in SERVICES else self.name

    def _start_payment(self) -> str:
        program = f"{self.name}-payment-{len(self.payments) + 1}"
        self.payments[program] = to_checksum_address(secrets.token_bytes(20))
        self.submitter.start(program, "send", 1, self.payments[program], "--key=payer", "--yes")
        return program

    def _list_holders(self) -> list[str]:
        holders = {lease.worker for lease in self.job.holders.values()}
        return [name for name in WORKERS if self.network.accounts[name] in holders]

    def _read_stakes(self) -> dict[str, int]:
        return {name: self.network.chain.vault.get_account(self.network.accounts[name]).stake for name in WORKERS}

    def _limit_uploads(self, rate: str) -> None:
        for name in WORKERS:
            self.network.machines[name].limit_upload(rate)


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ChaosNetwork]:
    with run_chaos_network(tmp_path_factory.mktemp("chaos")) as network:
        yield network


@pytest.mark.parametrize("name", JOBS)
def test_a_disturbed_job_ends_exactly_loses_no_money_and_shows_its_stalls(network: ChaosNetwork, name: str) -> None:
    disturbances, folder = draw_schedule(SEED)[name], network.machines["operator"].folder.parent
    print(f"\nJob {name} with seed {SEED}. The logs are in {folder}.", *disturbances, sep="\n  ")
    with closing(DisturbedJob(network, name)) as job:
        for disturbance in disturbances:
            job.disturb(disturbance)
        job.finish()
    if job.shape.replicas == job.shape.stages == 1:  # Otherwise the weights depend on which updates came in time.
        job.assert_result_equals_a_local_run()
    job.assert_audits_are_proven()
    job.assert_money_is_safe()
    logs = [*folder.glob("*/*.log"), *network.machines["operator"].home.glob("logs/*")]
    assert not [log for log in logs if "Traceback" in log.read_text(errors="replace")]
