"""The machine of a job's verifier. It runs the real loop, kills it at the worst moments, and notes what it does."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from sentinel_market.node.job.presence import send_status
from sentinel_market.node.job.session import find_periods_file
from sentinel_market.protocol.market import LeaseId, RoundRecord
from sentinel_market.protocol.messages import (
    Envelope,
    Finding,
    Reason,
    ReportMessage,
    RoundMessage,
    VerifierStopMessage,
    open_envelope,
)
from sentinel_market.protocol.settlement import Settlement
from sentinel_market.utils.errors import CoordinatorUnavailableError, RecoverableError
from sentinel_market.verification.periods import RecordedUpdate
from sentinel_market.verification.strikes import Members, Outlier
from testbed.scripted_job import Verifier
from testbed.simulation.failures import Failure, Failures
from verifier.audits.replica import SignedReplica

if TYPE_CHECKING:
    from testbed.simulation.job import SimulatedJob

KILL_POINTS: Final = ("record", "closing", "report", "settlement", "strike", "burn")
"""The verifier can be killed right before and right after each of these. A burn settles steps without an update."""
_TICKS_AFTER_KILL: Final = (0, 0, 0, 1, 3, 12)
_SLOW_REPLAY_RATE: Final = 0.25
"""A replay outlasts a poll with this probability, so records arrive while it runs."""
_RELOAD_TICKS: Final = 12
"""A verifier loads an ended job again after this pause, if some pay is still held."""


@dataclass(frozen=True, kw_only=True)
class SeenSettlement:
    """A settlement that the chain has taken, and the state of the machine at that moment. See `VerifierMachine`.

    Attributes:
        forfeited: The replica in which the account has delivered no update for these steps, as the verifier says.
    """

    settlement: Settlement
    secret: bytes
    lost_records: int
    passed: Mapping[str, int]
    num_records: int
    replayed: frozenset[str]
    forfeited: RecordedUpdate | None


@dataclass(frozen=True, kw_only=True)
class Strike:
    """A stop with which the verifier has struck a worker, in the round before the record with this number."""

    number: int
    replica: int
    worker: LeaseId


class _Killed(BaseException):
    """Ends the loop as `kill -9` does: no handler of the verifier catches it."""


class _Intercepted:
    """A client with some of its members replaced."""

    def __init__(self, client: Any, **members: Any) -> None:
        self._client = client
        vars(self).update(members)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)


class VerifierMachine:
    """Starts and stops the verifier's loop for one job, in place of `JobTable`.

    Attributes:
        secret: The first secret for the draws that its present disk has had.
        lost_records: The job's records when the disk was last lost, or 0.
        passed: For each update that has passed a replay after its record, the job's records when that replay began.
        replayed: The runs whose replays have ended. A run is one round of a replica.
        strikes: The strike of each struck run.
        drops: The reason for each drop, by record.
        settlements: Those of accounts that were not slashed yet.
        reports: The findings of the reports that it has posted since the disk was last lost.
        left_out: The replicas that each record's merge has left out.
    """

    def __init__(self, job: SimulatedJob) -> None:
        self.failures = Failures(job.clock)
        self.verifier: Verifier | None = None
        self.secret = b""
        self.lost_records = 0
        self.passed: dict[str, int] = {}
        self.replayed: set[str] = set()
        self.strikes: dict[str, Strike] = {}
        self.drops: dict[RoundRecord, Sequence[Reason]] = {}
        self.settlements: list[SeenSettlement] = []
        self.reports: list[Finding] = []
        self.left_out: dict[RoundRecord, Sequence[int]] = {}
        self._job = job
        self._world = job.world
        market = _Intercepted(job.party.chain.market, close_round=self._send_record, settle=self._settle)
        chain: Any = _Intercepted(job.party.chain, market=market)
        coordinator: Any = _Intercepted(job.party.coordinator, get_blob=self._download, post_message=self._post)
        self._participant = replace(job.party, chain=chain, coordinator=coordinator)
        self._folder = job.party.directory / job.id
        self._reload_at = 0
        self._store: Any = None
        self._quiet_at: object = None  # The progress before a poll that computed nothing.

    def poll(self, seconds: float) -> None:
        """Run the loop up to its next wait, as far as the machine's failures allow."""
        job = self._job
        if Failure.CRASH in self.failures:
            self.verifier = None
            return
        progress = job.storage.feed_id, len(job.storage.feed), len(job.records), len(self.settlements)
        if seconds == 0 and progress == self._quiet_at:
            return
        self._quiet_at = None
        if Failure.LOST_WEIGHTS in self.failures:
            for path in self._folder.rglob("*.weights"):
                path.unlink()
        if self.verifier is None and not self._is_needed():
            send_status(self._participant, job.id, "verifier", "accepted")
            return
        try:
            if not self._run_loop(seconds):
                self._quiet_at = progress
        except RecoverableError, _Killed:
            self.verifier = None
        self._note_secret()

    def lose_disk(self) -> None:
        """Kill the verifier, and delete all its files of the job."""
        shutil.rmtree(self._folder, ignore_errors=True)
        self.verifier = None
        self.secret = b""
        self.lost_records = len(self._job.records)
        self.reports.clear()

    def forget_unrecorded_strikes(self) -> None:
        """Forget the strikes that only a lost feed has held. A verifier that is still running posts them again."""
        self.strikes = {run: strike for run, strike in self.strikes.items() if strike.number <= len(self._job.records)}

    def _is_needed(self) -> bool:
        job = self._job.on_chain
        if job.has_ended:
            return job.payroll.steps.held > 0 and self._world.tick >= self._reload_at
        return bool(job.holders) or job.is_closed or job.payroll.steps.held > 0

    def _run_loop(self, seconds: float) -> bool:
        """Return whether the loop has computed anything, or waits for a replay."""
        verifier = self.verifier = self.verifier or self._start()
        is_slow = self._world.random.random() < _SLOW_REPLAY_RATE
        verifier.replays.is_held = is_slow or Failure.STALLED_REPLAYS in self.failures
        before = verifier.num_runs, dict(self.passed)
        verifier.poll(seconds)
        if not verifier.is_active:
            self.verifier = None
            self._reload_at = self._world.tick + _RELOAD_TICKS
        return (verifier.num_runs, self.passed) != before or bool(verifier.replays.waiting)

    def _start(self) -> Verifier:
        verifier = Verifier(self._job, self._participant)
        replays: Any = verifier.replays
        strikes: Any = verifier.loop._state.ema_checks.strikes
        auditor: Any = verifier.loop._state.auditor
        store = self._store = auditor._periods
        replays.submit = partial(self._begin_replay, replays.submit)
        store._save_closed = partial(self._close_periods, store._save_closed)
        if strikes is not None:
            strikes.observe = partial(self._observe, strikes.observe)
        return verifier

    # Watch the loop.

    def _note_secret(self) -> None:
        file = find_periods_file(self._participant, self._job.id)
        if not self.secret and file.exists():
            self.secret = bytes.fromhex(json.loads(file.read_bytes())["secret"])

    def _begin_replay(
        self, submit: Callable[..., Any], replay: Callable[..., Any], replica: SignedReplica, *args: Any
    ) -> Any:
        began_at = len(self._job.records)

        def run() -> Any:
            result = replay(replica, *args)
            self.replayed.add((replica.steps[0][0] if replica.steps else replica.updates[0]).message.run)
            if not result.failures:
                self.passed |= {update.digest: began_at for update in replica.updates.values()}
            return result

        return submit(run)

    def _observe(self, observe: Callable[..., Any], members: Members, cursor: int, *args: Any) -> Any:
        """Run the EMA check. No lie on a toy model misleads it, so a cheat is simply granted that."""
        stage = self._job.pipelines[members].find_framed(cursor)
        return observe(members, cursor, *args) if stage is None else Outlier(stage, "its input was false", None)

    def _download(self, *args: Any, **kwargs: Any) -> Any:
        if Failure.NO_DOWNLOADS in self.failures:
            raise CoordinatorUnavailableError("the download has failed")
        return self._job.party.coordinator.get_blob(*args, **kwargs)

    # Kill it around each of the `KILL_POINTS`.

    @contextmanager
    def _kill_point(self, name: str) -> Iterator[None]:
        self._kill_at_random(f"before a {name}")
        yield
        self._kill_at_random(f"after a {name}")

    def _kill_at_random(self, moment: str) -> None:
        world = self._world
        if world.random.random() < world.scenario.kill_rate:
            ticks = self.failures.begin(Failure.CRASH, world.random, _TICKS_AFTER_KILL)
            world.note(f"kill {moment}", f"job {self._job.on_chain.number}, {ticks} ticks")
            raise _Killed

    def _send_record(self, record: RoundRecord) -> Any:
        with self._kill_point("record"):
            return self._job.party.chain.market.close_round(record)

    def _close_periods(self, save: Callable[..., None], *args: Any) -> None:
        with self._kill_point("closing"):
            save(*args)

    def _post(self, job_id: str, envelope: Envelope) -> None:
        message = open_envelope(envelope).message
        with ExitStack() as stack:
            if isinstance(message, ReportMessage):
                stack.enter_context(self._kill_point("report"))
            elif isinstance(message, VerifierStopMessage) and message.struck:
                stack.enter_context(self._kill_point("strike"))
            self._job.party.coordinator.post_message(job_id, envelope)
            self._note_message(message)

    def _note_message(self, message: object) -> None:
        job = self._job
        if isinstance(message, ReportMessage):
            self.reports.append(message.finding)
        elif isinstance(message, RoundMessage):
            self.left_out[message.record] = message.left_out
            self.drops[message.record] = message.drops
        elif isinstance(message, VerifierStopMessage) and message.struck and message.run not in self.strikes:
            number = job.record_numbers[message.run]
            self.strikes[message.run] = Strike(number=number, replica=message.replica, worker=message.struck)
            self._world.note("strike", f"job {job.on_chain.number}, {message.struck}")

    def _settle(self, job_id: str, settlements: Sequence[Settlement]) -> Any:
        market = self._job.party.chain.market
        periods = [self._store._saved.closed.get(item.number) for item in settlements]
        with ExitStack() as stack:
            stack.enter_context(self._kill_point("settlement"))
            if any(period and period.is_forfeited for period in periods):
                stack.enter_context(self._kill_point("burn"))
            receipt = market.settle(job_id, settlements)
            self.settlements += [
                SeenSettlement(
                    settlement=item,
                    secret=self.secret,
                    lost_records=self.lost_records,
                    passed={**self.passed},
                    num_records=len(self._job.records),
                    replayed=frozenset(self.replayed),
                    forfeited=period.kept if period and period.is_forfeited else None,
                )
                for item, period in zip(settlements, periods, strict=True)
                if not market.get_position(job_id, item.worker).slashed
            ]
            return receipt
