"""The loop of the simulation. Start at `simulate`."""

import logging
import random
import tempfile
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, cast

from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.listing import ANY_SUBMITTER
from sentinel_market.protocol.signing import derive_key
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import JobUnavailableError, TransactionRejectedError
from testbed.in_memory import GRACE_SECONDS, ManualClock, MemoryChain, MultiJobCoordinator, Storage
from testbed.simulation.assertions import Referee, Result
from testbed.simulation.determinism import InlineExecutor, deterministic
from testbed.simulation.failures import Failure, Failures
from testbed.simulation.job import DEADLINE_SECONDS, SimulatedJob
from testbed.simulation.scenario import TICK_SECONDS, AuditMode, Scenario, draw_scenario
from testbed.simulation.strategies import HONEST
from testbed.simulation.workers import Crew
from verifier.court.judging import Judge

log = logging.getLogger(__name__)

_FAILING_TICKS: Final = 40
"""No failure begins after this tick, so that the jobs can be expected to finish."""
_LOSS_SHARE: Final = 1 / 3
"""This share of the failures loses the verifier's disk, the coordinator's feed, or the relay's tensors."""
_MAX_TICKS: Final = 300
_SETTLING_TICKS: Final = 40
"""A job gets this long after its end, a settlement or a restart, before its held pay counts as stuck."""
_BUSY_JUDGE_TICKS: Final = 10
"""A network's only judge is busy, and polls this rarely. So cases pile up, and slashes come late."""
_SLASHABLE_SECONDS: Final = 4 * 3600
_HANGING_SECONDS: Final = 1200
"""The download of a decoy's model fails after this time."""


def simulate(seed: int, scenario: Scenario | None = None, *, audit: AuditMode | None = None) -> Result:
    """Play a scenario until all money has left the chain. By default, the seed draws one, in the mode `audit`."""
    generator = random.Random(seed)
    scenario = scenario or draw_scenario(generator, audit)
    log.info("%s", scenario)
    with tempfile.TemporaryDirectory() as directory, deterministic(seed) as uploads:
        try:
            return World(scenario, generator, Path(directory), uploads=uploads).run()
        except Exception as error:
            error.add_note(f"The simulation's seed is {seed}.")
            raise


class World:
    """A chain with its jobs, accounts and judges.

    Attributes:
        random: The source of all moves and failures. The verifier's secrets have another one.
        strategies: The name of each worker's strategy, by account.
        coalition: The present account of each member.
        events: How often each kind of move and of failure has occurred.
    """

    def __init__(
        self, scenario: Scenario, generator: random.Random, directory: Path, *, uploads: list[Callable[[], None]]
    ) -> None:
        self.scenario = scenario
        self.random = generator
        self.directory = directory
        self.tick = 0
        self.clock = ManualClock()
        self.chain = MemoryChain(
            None, self.clock, coordinator_fee_bps=300, min_hold_period=TICK_SECONDS, slashable_period=_SLASHABLE_SECONDS
        )
        self.crews: list[Crew] = []
        self.strategies: dict[str, str] = {}
        self.events: Counter[str] = Counter()
        self.coordinator_failures = Failures(self.clock)
        self.coalition = [self.open_account(strategy) for strategy in scenario.coalition]
        self._storages: dict[str, Storage] = {}
        self._uploads = uploads
        self._unposted = list(scenario.jobs)
        self._judges = [_JudgeMachine(self) for _ in range(scenario.num_judges)]
        self._referee = Referee(self)

    def run(self) -> Result:
        while self.tick < _MAX_TICKS and not self.coordinator_failures.is_lasting:
            running = [crew for crew in self.crews if self._is_running(crew.job)]
            if not running and not self._unposted:
                break
            self._play_tick(running)
        self._referee.check_jobs()
        self._finish_cases()
        self._referee.check_proven_jobs()
        self._empty_chain()
        return self._referee.conclude(self._digest_history())

    def open_account(self, strategy: str | None = None) -> str:
        """Return a new account. A worker's has a strategy."""
        account = derive_key(self.random.randbytes(32), "account").address
        if strategy is not None:
            self.strategies[account] = strategy
        return account

    def connect(self, account: str) -> Participant:
        """Register an account's hot key, and return its participant."""
        key = derive_key(account.encode(), "hot key")
        self.chain.hot_keys[account] = key.address
        return Participant(
            chain=cast("Any", self.chain.connect(key.address)),
            coordinator=cast("Any", MultiJobCoordinator(self._storages, key.address)),
            key=key,
            account=account,
            directory=self.directory / account,
            clock=self.clock,
        )

    def is_honest(self, account: str) -> bool:
        return self.strategies[account] == HONEST

    def makes_move(self, factor: float = 1.0) -> bool:
        """Toss the coin of a random move, whose rate is the scenario's times `factor`."""
        return self.random.random() < factor * self.scenario.move_rate

    def note(self, event: str, details: str) -> None:
        self.events[event] += 1
        log.info("Tick %d: %s: %s.", self.tick, event, details)

    def poll_verifier(self, job: SimulatedJob, *, seconds: int) -> None:
        """Give the verifier two turns, so that it can act on a replay within one tick."""
        for waited in (seconds, 0):
            job.machine.poll(waited)
            while self._uploads and not job.storage.is_down:
                self._uploads.pop(0)()

    # One tick.

    def _is_running(self, job: SimulatedJob) -> bool:
        state = job.on_chain
        if job.machine.failures.is_lasting and self.tick > _FAILING_TICKS:
            return False
        if not state.is_over:
            return True
        restarted_at = job.machine.failures.ends_at.get(Failure.CRASH, 0.0)
        if state.time > max(state.ends_at, state.payroll.settled_at, restarted_at) + _SETTLING_TICKS * TICK_SECONDS:
            return False
        return job.machine.has_duties or job.machine.verifier is not None

    def _play_tick(self, running: list[Crew]) -> None:
        self.tick += 1
        self.clock.advance(TICK_SECONDS)
        for crew in running:
            if self.tick <= _FAILING_TICKS and self.random.random() < self.scenario.failure_rate:
                self._break_something(crew)
        is_connected = self._update_coordinator()
        for crew in running:
            if is_connected:
                crew.move()
            self._close_at_random(crew.job)
            self.poll_verifier(crew.job, seconds=TICK_SECONDS)
        if is_connected:
            self._post_jobs()
        if len(self._judges) > 1 or self.tick % _BUSY_JUDGE_TICKS == 0:
            for judge in self._judges:
                judge.poll()
        for account in self.coalition:
            self._take_out_money(account)
        self._referee.check_stakes()

    def _update_coordinator(self) -> bool:
        """Begin or end the coordinator's outage, and return whether it answers."""
        is_down = Failure.CRASH in self.coordinator_failures
        for storage in self._storages.values():
            storage.is_down = is_down
        return not is_down

    def _post_jobs(self) -> None:
        for plan in [plan for plan in self._unposted if plan.posted_at < self.tick]:
            self._unposted.remove(plan)
            job = SimulatedJob(self, plan)
            self._storages[job.id] = job.storage
            self.crews.append(Crew(job))
            self.note("post a decoy" if plan.is_decoy else "post", f"job {len(self.crews)}, {plan}")

    def _close_at_random(self, job: SimulatedJob) -> None:
        if self.makes_move(1 if job.plan.is_decoy else 1 / 10) and not job.on_chain.is_closed:
            self.chain.close_job(job.id)
            job.was_closed = True
            self.note("close", f"job {job.on_chain.number}")

    def _break_something(self, crew: Crew) -> None:
        job = crew.job.on_chain
        if self.random.random() < _LOSS_SHARE:
            losses = {"lost disk": crew.job.machine.lose_disk, "lost feed": crew.job.lose_feed}
            if crew.job.plan.stages > 1:
                losses["restart of the relay"] = crew.job.storage.restart_relay
            loss = self.random.choice(list(losses))
            losses[loss]()
            self.note(loss, f"job {job.number}")
            return
        choices = [("verifier", crew.job.machine.failures, failure) for failure in Failure]
        choices.append(("coordinator", self.coordinator_failures, Failure.CRASH))
        choices += [("judge", judge.failures, Failure.CRASH) for judge in self._judges]
        if job.holders:
            choices.append(("worker", crew.job.failures[self.random.choice(list(job.holders))], Failure.CRASH))
        for members, pipeline in crew.job.pipelines.items():
            if pipeline.is_stepping and crew.job.record_numbers[pipeline.plan.run] > job.rounds:
                choices += [("stage in mid-round", crew.job.failures[member], Failure.CRASH) for member in members]
        program, failures, failure = self.random.choice(choices)
        ticks = failures.begin(failure, self.random)
        self.note(f"{failure} of a {program}", f"job {job.number}, {ticks} ticks")

    def _take_out_money(self, account: str) -> None:
        with suppress(TransactionRejectedError):
            self.chain.unbond(account, self.chain.get_account(account).free_stake)
        with suppress(TransactionRejectedError):
            self.chain.withdraw(account)

    # The end.

    def _finish_cases(self) -> None:
        for _ in range(_SLASHABLE_SECONDS // _HANGING_SECONDS):
            self.clock.advance(_HANGING_SECONDS)
            self._update_coordinator()
            for judge in self._judges:
                judge.poll()

    def _empty_chain(self) -> None:
        """Let the owner decide the remaining pay in favour of the honest workers, and let everybody withdraw."""
        chain = self.chain
        self.clock.advance(DEADLINE_SECONDS + GRACE_SECONDS + _SLASHABLE_SECONDS)
        for job_id in chain.list_jobs():
            chain.refund_job(job_id)  # An early refund must leave enough for the owner's releases.
            for position in chain.list_job_positions(chain.get_job(job_id)):
                for frozen, steps in ((False, position.steps.held), (True, position.steps.frozen)):
                    if steps:
                        chain.resolve_pay(
                            job_id, position.worker, frozen=frozen, release=self.is_honest(position.worker)
                        )
                        self.events["decision of the owner"] += 1
        for job_id in chain.list_jobs():
            chain.refund_job(job_id)
        accounts = sorted({*chain.books.stakes, *chain.books.balances})
        for _ in ("unbond", "withdraw"):
            for account in accounts:
                self._take_out_money(account)
            self.clock.advance(_SLASHABLE_SECONDS)

    def _digest_history(self) -> str:
        messages: list[str] = []
        for storage in self._storages.values():
            messages.extend(signed.signer + signed.digest for signed in storage.feed)
        return digest_blob(repr((messages, sorted(self.chain.books.wallets.items()))).encode())


class _JudgeMachine(InlineExecutor):
    """An admitted verifier that only judges. It is the executor of its own replays."""

    def __init__(self, world: World) -> None:
        self.failures = Failures(world.clock)
        self._world = world
        self._participant = world.connect(world.open_account())
        self._judge: Judge | None = None
        self._hanging: dict[Future[Any], float] = {}
        world.chain.admit(self._participant.account)

    def poll(self) -> None:
        if Failure.CRASH in self.failures:
            self._judge = None
            return
        for replay, fails_at in self._hanging.items():
            if self._world.clock.now() >= fails_at and not replay.done():
                replay.set_exception(JobUnavailableError("the model cannot be downloaded"))
        self._judge = self._judge or Judge(self._participant, JobPolicy(private_submitters=(ANY_SUBMITTER,)))
        self._judge.advance(self)

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        (case,) = args
        decoys = [crew.job.id for crew in self._world.crews if crew.job.plan.is_decoy]
        if case.job.id not in decoys:
            return super().submit(function, case)
        replay: Future[Any] = Future()
        self._hanging[replay] = self._world.clock.now() + _HANGING_SECONDS
        return replay
