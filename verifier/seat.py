"""One seat through a whole run: its parts, the loop over steps and rounds, and what follows from a decision."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import grpc.aio

from sentinel_market.agreement.entries import RoundWork
from sentinel_market.agreement.state import JobState
from sentinel_market.check.frame_screen import warm
from sentinel_market.data.batches import Batches
from sentinel_market.data.corpus import Corpus
from sentinel_market.data.job_start import first_moments, first_weights
from sentinel_market.domain.cross_audit import AuditRecord, Fault, FaultKind
from sentinel_market.domain.pay import Payroll
from sentinel_market.domain.quote import most_pay
from sentinel_market.domain.step_record import NONE
from sentinel_market.errors import Fatal, SentinelError
from sentinel_market.evidence import recompute
from sentinel_market.machine import disk_trouble
from sentinel_market.ports import BlobStore, Court, Escrow, Events, SlotInfo, Slots
from sentinel_market.wire import relay_pb2 as pb
from verifier.agreement.blocks import Validator
from verifier.agreement.consensus import Consensus, NoHonestQuorum, block_of
from verifier.agreement.gossip import Gossip
from verifier.agreement.log import Log
from verifier.agreement.round_state import TrainingStops
from verifier.audits.cross_audits import CrossAudits
from verifier.cases.accusations import Accusations
from verifier.cases.cosigner import Cosigner
from verifier.cases.prosecution import Prosecution
from verifier.cases.seat_reports import SeatReports
from verifier.cases.worker_equivocation import WorkerEquivocations
from verifier.checkpoints import Checkpoints
from verifier.cheques import Cheques
from verifier.context import SeatContext
from verifier.links import timeouts
from verifier.links.file_server import FileServer
from verifier.links.peer_client import PeerClient
from verifier.links.peer_server import PeerServer
from verifier.links.worker_server import WorkerServer
from verifier.reporting.reporter import Reporter
from verifier.round import Round
from verifier.seat_messages import SeatMessages
from verifier.slot_holders import SlotHolders
from verifier.slot_upkeep import SlotUpkeep
from verifier.tasks import first_of
from verifier.work import weight_excerpt
from verifier.work.cpu_meter import CpuMeter
from verifier.work.driver import Driver
from verifier.work.recompute import Recomputer
from verifier.work.reducer import Reducer
from verifier.work.reviewer import Reviewer
from verifier.work.stage_gradient import StageGradients
from verifier.work.tensor_store import TensorStore
from verifier.work.updates import Updater, store_stage
from verifier.work.weights import KEPT_STEPS, WeightsStore

log = logging.getLogger("verifier")

LOOK_SECONDS = 0.25
AUDIT_SECONDS = 30.0
"""How long a step without work waits for this seat's cross-audits."""
ROUND_TASKS = 3
ROUND_STEPS = 3
"""Round 0 may take so many time limits of a task, plus so many times as long as the step before."""


@dataclass(frozen=True, kw_only=True)
class Outside:
    """Adapters that a seat needs."""

    slots: Slots
    court: Court
    escrow: Escrow
    blobs: BlobStore
    events: Events
    cheque_path: Path


class Seat:
    """Build, ``start`` to listen, ``run`` to train."""

    # The laboratory replaces these parts with ones that lie.
    cosigner_type: type[Cosigner] = Cosigner
    payroll_type: type[Payroll] = Payroll
    reducer_type: type[Reducer] = Reducer
    updater_type: type[Updater] = Updater
    round_type: type[Round] = Round

    def __init__(
        self,
        context: SeatContext,
        corpus: Corpus,
        outside: Outside,
        endpoint_of: Callable[[str], str | None],
        home: Path,
        refresh_slots: Callable[[], dict[int, SlotInfo]],
    ) -> None:
        """``endpoint_of(account)``: where another seat listens. ``refresh_slots()`` reads the slots from the chain
        (blocking): a worker that claimed after the start is found by it.

        Reads the log in ``home``; raises Fatal, OSError."""
        self.context = context
        self.outside = outside
        self.batches = Batches(context.spec, corpus)
        self.meter = CpuMeter()
        self.peers = PeerClient(context, endpoint_of)
        self.seat_messages = SeatMessages(self)
        self.holders = SlotHolders(self, refresh_slots)
        self.peer_server = PeerServer(context, self.seat_messages.hear)
        log_ = Log(home)
        self.weights = WeightsStore(context, self.peers, TensorStore(home / "tensors", log_.length() + 1))
        self.updater = self.updater_type(context, self.weights, self.meter)
        self.checkpoints = Checkpoints(self)
        self.recomputer = Recomputer(context, self.weights, self.meter)
        self.cheques = Cheques(context, outside.escrow, outside.cheque_path)
        self.files = FileServer(home, context.spec, corpus)
        evidence, court, events = self.files.evidence_dir, outside.court, outside.events
        self.prosecution = prosecution = Prosecution(context, self.peers, court, evidence, outside.blobs)
        self.cosigner = self.cosigner_type(
            context, self.weights, prosecution, self.meter, self.batches.hashes, self._keep, self._on_fault
        )
        self.reporter = Reporter(context, outside.events)
        self.accusations = Accusations(
            context,
            self.peers,
            self.weights,
            self.meter,
            self.cosigner,
            prosecution,
            events,
            self._announce,
            self.holders.expel,
            self.reporter.series_of,
        )
        self.equivocations = WorkerEquivocations(context, self.peers, court, self.accusations, outside.events)
        self.worker_server = WorkerServer(
            context, self.peer_server.hear, self.holders.met, self.holders.slot_of, self.accusations.turned_away
        )
        self.slot_upkeep = SlotUpkeep(context, self.peers, self.worker_server, outside.slots, self.holders.refresh)
        self.driver = Driver(
            context,
            self.worker_server,
            self.weights,
            self.recomputer,
            self.meter,
            self.batches,
            self.accusations.on_offence,
            self.reporter.verdict,
            self.accusations.barred,
            self.accusations.on_ban,
        )
        self.reviewer = Reviewer(self)
        self.seat_reports = SeatReports(context, prosecution, events, self._keep, self._on_fault)
        self.audits = CrossAudits(
            context,
            self.peers,
            self.weights,
            self.recomputer,
            self.batches.hashes,
            self.cosigner,
            self.accusations.on_offence,
            self.reporter.cross_audit,
            self.reporter.fault,
            self.reporter.recorded,
            self.seat_reports,
            self.updater,
        )
        self.stage_gradients = StageGradients(
            context, self.peers, self.recomputer, self.driver, self.reviewer, self.batches.hashes
        )
        self.validator = Validator(
            context, self.cosigner.check_certificate, self.audits.faults.check, self.holders.account_of
        )
        self.consensus = Consensus(context, log_, self._first_state(), self.validator, self.seat_reports.equivocated)
        self.gossip = Gossip(context, self.peers, self.consensus)
        self.weights.advance(self.consensus.state)
        self.audits.record = self.consensus.state.audits
        self.round: Round | None = None
        self._step_seconds = float(context.pace.step)
        self._has_workers = False
        self._returning = self.step > 0 or self.consensus.abstains or bool(self.consensus.pool.entries)
        self._started_in_step = self.step

    def _first_state(self) -> JobState:
        """Before step 0. Every seat makes or fetches the same first weights."""
        c, accounts = self.context, tuple(self.context.hot_keys)
        stages = (
            (first_weights(c.spec, stage, c.start), *first_moments(c.spec, stage, c.start))
            for stage in range(c.num_stages)
        )
        weights, moments = zip(*(store_stage(self.weights.tensors, 0, *flats) for flats in stages), strict=True)
        return JobState(
            domain=c.domain,
            job_id=c.job_id,
            spec=c.spec,
            accounts=accounts,
            weights=weights,
            moments=moments,
            audits=AuditRecord(c.job_id),
            payroll=self.payroll_type(c.spec, accounts),
        )

    @property
    def step(self) -> int:
        """The first one without a record."""
        return self.consensus.state.step

    @property
    def liars(self) -> set[int]:
        """Seats against which this process holds a proof, or the log has one."""
        state = self.consensus.state
        recorded = {seat for seat, account in enumerate(state.accounts) if state.audits.proven_lie(account)}
        return recorded | self.seat_reports.liars

    @property
    def unfit(self) -> set[int]:
        """Seats that this one does not wait for: they are missing, or have lied."""
        return self.gossip.missing | self.liars

    # ---- life

    async def start(self, server: grpc.aio.Server, port: int) -> None:
        """Serve on the port that ``worker_server.listen`` holds."""
        # Compile now, while nobody waits for an answer: on a busy machine it can take longer than others' time-outs.
        await asyncio.to_thread(warm)
        await asyncio.to_thread(weight_excerpt.warm)
        await asyncio.to_thread(recompute.warm)
        self.files.add_to(server)
        await self.worker_server.start(server, port)

    async def run(self) -> None:
        """Go on from the log to the job's last record, or until the job is closed without a quorum.

        Raises Fatal when this seat cannot go on. ``stop_reason`` says why a run ended early for all."""
        try:
            async with asyncio.TaskGroup() as group:
                posting = group.create_task(self.cheques.watch())
                beside = [group.create_task(one) for one in (self.gossip.run(), self.slot_upkeep.watch())]
                self._resume()
                while self.step <= self.consensus.state.final_step and await self._one_step():
                    await asyncio.sleep(0)  # a seat that catches up must still answer the others
                await self.gossip.flush()
                await self.checkpoints.pending.ended(self.round_seconds())
                for task in beside:
                    task.cancel()
                # Convictions that no block has yet must still go to court.
                self.accusations.prosecute(self.accusations.unrecorded())
                await self.accusations.cases_ended()
                await self.audits.ended()
                posting.cancel()
        except* SentinelError as errors:
            await self.audits.ended()
            raise first_of(errors) from None
        except* OSError as errors:
            # The disk failed, and a seat signs only what it could write down first.
            trouble = disk_trouble(first_of(errors), self.consensus.log.path.parent)
            raise Fatal(
                f"step {self.step}: trouble on the machine of verifier seat {self.context.me}: {trouble}"
            ) from None
        finally:
            self.accusations.open.cancel()
            self.reporter.record(self.audits.record, last=True)

    async def stop(self, code: str, message: str, *, end_cases: bool = False) -> None:
        """Say goodbye to every worker, post the newest record, and close. ``end_cases``: stay until each worker that
        was convicted here has been to court. Without it that is left to the other seats."""
        self.holders.send_record(self.worker_server.sessions.values())
        for session in list(self.worker_server.sessions.values()):
            session.part(code, message, retry=code == "paused")
        await asyncio.sleep(0.2)
        await self.cheques.post_newest()
        if end_cases:
            await self.accusations.cases_ended()
        await self.close()

    async def close(self) -> None:
        """End all tasks and connections without a word."""
        for part in (self.accusations, self.audits, self.checkpoints.pending, self.consensus, self.holders.sending):
            part.cancel()
        await self.worker_server.stop()
        await self.peers.close()
        self.consensus.log.close()

    def _resume(self) -> None:
        """Do what an earlier process may have left undone. All of it is safe to repeat."""
        consensus, state = self.consensus, self.consensus.state
        if consensus.last is not None:
            self.cheques.store(consensus.cheque_of(consensus.last))
        self.accusations.prosecute(state.convictions)
        if (found := consensus.checkpoint_at_start) and found[0].trained > state.trained - KEPT_STEPS:
            self.checkpoints.publish(*found)

    # ---- one step

    async def _one_step(self) -> bool:
        """Rounds, until a quorum has signed the record. False if the job is closed and that can no longer happen."""
        consensus, began = self.consensus, timeouts.now()
        while (decided := consensus.advance()) is None:
            if self._is_abandoned(began):
                return False
            self.round = round_ = self.round_type(self, consensus.rounds.round)
            async with asyncio.TaskGroup() as group:
                work = group.create_task(round_.run())
                while not self._is_abandoned(began):
                    self._require_honest_quorum()
                    round_.look()
                    if consensus.state.training:
                        self.holders.send_weights(round_.state)
                    if consensus.advance() is not None or consensus.rounds.round != round_.state.round:
                        break
                    await consensus.signal.wait(LOOK_SECONDS)
                work.cancel()
        self._commit(*decided)
        return True

    def round_seconds(self) -> float:
        """The time limit of round 0. Each later round has as much more."""
        pace, limit = self.context.pace, ROUND_TASKS * self.driver.time_limit() + ROUND_STEPS * self._step_seconds
        return limit if self.consensus.state.training else limit + pace.validation

    async def ready_for_step(self) -> None:
        """Wait for all that this seat needs before it works in a step. The round's time limit begins after this.

        Raises TrainingStops when the job is closed."""
        state, cheques, checkpoints = self.consensus.state, self.cheques, self.checkpoints
        if not state.training:
            with suppress(TimeoutError):  # a liar can keep this seat busy with claims
                async with asyncio.timeout(AUDIT_SECONDS + self.context.pace.step):
                    await self.audits.settled()
            await self.accusations.settled()
            # The last record completes the seats' pay. So the submitter must have the result by then.
            while state.step == state.final_step and checkpoints.pending and not cheques.job_closed:
                await checkpoints.pending.ended(LOOK_SECONDS)
            return
        while not self._has_workers and not cheques.job_closed:
            self._has_workers = self.holders.ready()
            self.reporter.begin(state.step)
            await asyncio.sleep(0.05)
        # Closing freezes the pace cap. So it must cover this step, and the seats' pay that lags, before work begins.
        if not await cheques.may_promise(most_pay(self.context.spec, state.step + 1)):
            raise TrainingStops(pb.Stop(reason=pb.Stop.CLOSED), "the job is closed")

    def _is_abandoned(self, began: float) -> bool:
        c = self.context
        no_quorum = len(c.seats) - len(self.gossip.missing) < c.quorum
        return self.cheques.job_closed and (no_quorum or timeouts.now() > began + len(c.seats) * self.round_seconds())

    def _require_honest_quorum(self) -> None:
        c, liars = self.context, self.liars
        if lie := self.audits.record.proven_lie(c.account):
            raise Fatal(f"this seat has lost its place in job {c.job_id}: {lie.kind.name} in step {lie.step}")
        if len(c.seats) - len(liars) < c.quorum:
            raise NoHonestQuorum(
                f"the others are no quorum without the seats that have lied ({', '.join(map(str, sorted(liars)))}). "
                "The run stops: signed records are paid, the rest is refunded"
            )

    def _commit(self, decided: pb.Decided, after: JobState) -> None:
        """The step has its record: write it down, then act on it."""
        c, before, events, round_ = self.context, self.consensus.state, self.outside.events, self.round
        # In the step where this seat started again, its signature can be from before the crash.
        if self._returning and before.step > self._started_in_step and self.consensus.pool.find("record", 0, c.me):
            self._returning = False
            events.seat({"kind": "rejoined", "step": before.step})
        self.cheques.store(self.consensus.commit(decided, after))
        self.round = None
        self.weights.advance(after)
        self.holders.send_record(self.worker_server.sessions.values())
        self.audits.advance(after.audits)
        self.accusations.prosecute(after.convictions[len(before.convictions) :])
        if after.trained > before.trained:
            if round_ is not None and round_.began < timeouts.now():
                # It has a bound, so a liar that answers at the last moment cannot stretch the limit at will.
                self._step_seconds = min(timeouts.now() - round_.began, c.pace.step + self.driver.time_limit())
            work = RoundWork.of(before.step, pb.Block.FromString(block_of(decided)))
            excluded = 0 if round_ is None else len(round_.state.excluded)
            self.reporter.costs(self.worker_server.sessions.values())
            self.reporter.step(work, after, len(self.accusations.quarantined), excluded)
        if before.stop is None and after.stop is not None:
            events.step({"step": after.trained, "stopped": stop_reason(after)})
        if after.body.checkpoint != NONE:
            self.checkpoints.publish(after, decided.record)
        self.reporter.record(after.audits)

    # ---- for the parts

    def _keep(self, account: str, offence_step: int) -> int:
        return self.consensus.state.payroll.keep(account, offence_step)

    def _announce(self, quarantine: pb.Quarantine) -> None:
        self.consensus.say(self.consensus.rounds.round, pb.EntryBody(quarantine=quarantine))

    def _on_fault(self, kind: FaultKind, account: str, step: int, subject: bytes, evidence: bytes) -> None:
        self.audits.faults.claim(Fault(kind, account, step, subject), evidence)


def stop_reason(state: JobState) -> str:
    """Why the training ended early, for people; "" if it did not."""
    if state.stop is None:
        return ""
    why = {
        pb.Stop.CLOSED: "the job was closed",
        pb.Stop.DIVERGED: "the model has diverged and gives NaN or Inf; try a lower learning rate",
        pb.Stop.NO_WORKERS: f"stage {state.stop.stage} has no live worker left",
    }
    return why[state.stop.reason]
