"""One seat through a whole run: opens steps, hears the others, signs records, pays, and names who is missing."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import grpc.aio

from sentinel_market.check.frame_screen import warm
from sentinel_market.data.batches import Batches
from sentinel_market.data.corpus import Corpus
from sentinel_market.domain import step_record
from sentinel_market.domain.cross_audit import LAG, Fault, FaultKind
from sentinel_market.domain.messages import StepRecord
from sentinel_market.domain.quote import QuoteParams
from sentinel_market.errors import Fatal, PeerGone, ProtocolError, SentinelError
from sentinel_market.evidence import recompute
from sentinel_market.machine import disk_trouble
from sentinel_market.ports import BlobStore, Court, Escrow, Events, SlotInfo, Slots
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import to_wire
from verifier.agreement import record_archive, step_records
from verifier.agreement.seat_equivocation import SignedNumbers
from verifier.agreement.seat_messages import SeatMessages
from verifier.agreement.signing_protection import SignedMarks
from verifier.agreement.step_state import SlotSession, StepState
from verifier.audits.cross_audits import CrossAudits
from verifier.audits.findings import said_after, said_of
from verifier.cases.accusations import Accusations
from verifier.cases.accuser import Accuser
from verifier.cases.canaries import Canaries
from verifier.cases.cosigner import Cosigner
from verifier.cases.prosecution import Prosecution
from verifier.cases.seat_reports import SeatReports
from verifier.cases.worker_equivocation import WorkerEquivocations
from verifier.context import SeatContext
from verifier.links.peer_client import GONE_SECONDS, PeerClient
from verifier.links.peer_server import PeerServer
from verifier.links.receipt_delivery import ReceiptDelivery
from verifier.links.worker_server import WorkerServer
from verifier.liveness import first_of, is_peer_gone, watch_others, workers_ready
from verifier.pay.payroll import Payroll, paid_units
from verifier.pay.settlement import Finished, JobSettlement
from verifier.reporting.reporter import Reporter
from verifier.slot_holders import SlotHolders
from verifier.slot_upkeep import SlotUpkeep
from verifier.work import weight_excerpt
from verifier.work.accepted_work import accepted_done
from verifier.work.cpu_meter import CpuMeter
from verifier.work.driver import Driver
from verifier.work.recompute import Recomputer
from verifier.work.reducer import Lost, Reducer, Update, check_aggregate
from verifier.work.stage_gradient import StageGradients
from verifier.work.weights import WeightsStore

log = logging.getLogger("verifier")

STORE_SECONDS = 120.0
"""How long the coordinator may be away at the end of an epoch."""
RETRY_SECONDS = 0.5
STEP_TASKS = 40
"""A step that lasts longer than this many task time-outs stands still."""


@dataclass(frozen=True, kw_only=True)
class Outside:
    """Adapters that a seat needs."""

    slots: Slots
    court: Court
    escrow: Escrow
    blobs: BlobStore
    events: Events
    params: QuoteParams


class Seat:
    """Build, ``start`` to listen, ``run`` to train."""

    # What it judges accusations, pay and sums with.
    cosigner_type: type[Cosigner] = Cosigner
    payroll_type: type[Payroll] = Payroll
    reducer_type: type[Reducer] = Reducer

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
        (blocking): a worker that claimed after the start is found by it."""
        self.context = context
        self.outside = outside
        self.batches = Batches(context.spec, corpus)
        self.meter = CpuMeter()
        self.peers = PeerClient(context, endpoint_of)
        self.seat_messages = SeatMessages(self)
        self.holders = SlotHolders(self, refresh_slots)
        self.peer_server = PeerServer(context, self.seat_messages.hear)
        self.weights = WeightsStore(context, self.peers)
        self.recomputer = Recomputer(context, self.weights, self.meter)
        self.payroll = self.payroll_type(context, outside.params, outside.escrow)
        evidence, court, events = home / "evidence", outside.court, outside.events
        self.cosigner = self.cosigner_type(
            context, self.weights, court, self.meter, evidence, self.batches.hashes, self._on_fault
        )
        step_of = self.cosigner.step_of
        self.accuser = Accuser(
            context, self.peers, self.weights, court, self.meter, evidence, events, self._on_fault, step_of
        )
        self.reporter = Reporter(context, outside.events)
        prosecution = Prosecution(context, court, evidence, outside.blobs)
        self.accusations = Accusations(
            context,
            self.peers,
            self.accuser,
            self.payroll,
            outside.events,
            self.holders.expel,
            self.reporter.series_of,
            prosecution,
        )
        self.equivocations = WorkerEquivocations(context, self.peers, court, self.accusations, outside.events)
        self.canaries = Canaries(context, self.weights, self.recomputer, self.accuser.probe, self.accusations)
        self.worker_server = WorkerServer(
            context, self.peer_server.hear, self.holders.met, self.holders.slot_of, self.accusations.turned_away
        )
        self.receipts = ReceiptDelivery(self.worker_server)
        self.slot_upkeep = SlotUpkeep(context, self.peers, self.worker_server, outside.slots, self.holders.refresh)
        self.settlement = JobSettlement(
            context, self.peers, self.payroll, self.weights, outside.blobs, outside.events, self.batches, self.meter
        )
        self.archive = record_archive.Archive(home / "records.jsonl")
        self._signed = SignedMarks(home / "signed.json")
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
            self.canaries.consider,
        )
        self.seat_reports = SeatReports(context, court, events, evidence, self._on_fault, prosecution.serve)
        self.signed_numbers = SignedNumbers(context, self.seat_reports.equivocated)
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
            self.signed_numbers,
        )
        self.stage_gradients = StageGradients(context, self.peers, self.recomputer, self.driver, self.batches.hashes)
        charge = self.accusations.charge
        self.reducers = {
            stage: self.reducer_type(
                context,
                self.worker_server,
                stage,
                self.meter,
                self.driver,
                self.stage_gradients,
                self.reporter,
                self._exclude,
                charge,
            )
            for stage in context.my_stages
        }
        self.book: dict[int, StepState] = {}
        self.step = 0
        self.phase = "waiting for workers"
        self.last: Finished | None = None
        self._secrets = (secrets.token_bytes(32), secrets.token_bytes(32))
        self.started: set[str] = set()

    # ---- life

    async def start(self, server: grpc.aio.Server, port: int) -> None:
        """Serve on the port that ``worker_server.listen`` holds."""
        # Compile now, while nobody waits for an answer: on a busy machine it can take longer than others' time-outs.
        await asyncio.to_thread(warm)
        await asyncio.to_thread(weight_excerpt.warm)
        await asyncio.to_thread(recompute.warm)
        self.weights.genesis()
        await self.worker_server.start(server, port)

    async def run(self) -> None:
        """Train to the end. Raises Fatal with the reason when it cannot go on; money and finished work are safe."""
        watch = asyncio.create_task(watch_others(self.context, self.peers, self.ping))
        work = asyncio.create_task(self._work())
        try:
            done, _ = await asyncio.wait({watch, work}, return_when=asyncio.FIRST_COMPLETED)
            if work in done and is_peer_gone(work):
                # A call to another seat failed: the watch finds out within seconds whether it is gone, and names it.
                await asyncio.wait({watch}, timeout=2 * GONE_SECONDS)
                done = {watch} if watch.done() else done
            for task in done:
                task.result()
        except* SentinelError as group:
            await self.audits.ended()
            raise first_of(group) from None
        except* TimeoutError:
            raise Fatal(f"step {self.step} did not end within {self._step_limit():.0f} s ({self.phase})") from None
        except* OSError as group:
            # The disk failed, and a seat signs only what it could write down first. The workers get this message, too.
            trouble = disk_trouble(first_of(group), self.archive.path.parent)
            raise Fatal(
                f"step {self.step} ({self.phase}): trouble on the machine of verifier seat {self.context.me}: {trouble}"
            ) from None
        finally:
            accusations = set(self.accusations.open)
            for task in (watch, work, *accusations):
                task.cancel()
            await asyncio.gather(watch, work, *accusations, return_exceptions=True)
            self.reporter.record(self.audits.ledger, last=True)

    async def _work(self) -> None:
        self._signed.require_unsigned(0)
        places = asyncio.create_task(self.slot_upkeep.watch())
        try:
            await self._wait_for_workers()
            self.reporter.begin()
            for step in range(self.context.spec.training.steps):
                await asyncio.wait_for(self._one_step(step), self._step_limit())
        finally:
            places.cancel()
        await asyncio.wait_for(self._last_audits(), self._step_limit())
        self.phase = "settling"
        await self.accusations.cases_ended()
        await self.audits.ended()
        assert self.last is not None, "a job has at least one step"
        await self.settlement.close_job(self.last)

    async def stop(self, code: str, message: str, *, end_cases: bool = False) -> None:
        """Say goodbye to every worker and close. ``end_cases``: stay until each worker that was convicted here has been
        to court. Without it that is left to the other seats."""
        self.receipts.hand_out()
        for session in list(self.worker_server.sessions.values()):
            session.part(code, message)
        await asyncio.sleep(0.2)
        if end_cases:
            await self.accusations.cases_ended()
        self.accusations.cancel()
        self.audits.cancel()
        self.settlement.cancel()
        await self.worker_server.stop()
        await self.peers.close()

    def ping(self) -> pb.SeatMessage:
        """Where this seat stands."""
        return pb.SeatMessage(ping=pb.Ping(step=self.step, phase=self.phase))

    async def _wait_for_workers(self) -> None:
        """Until enough of them are ready here; then agree with the others to start."""
        await workers_ready(self.context, self.worker_server)
        slots = sorted(s.slot.slot for s in self.worker_server.sessions.values() if s.ready is not None)
        await self.peers.broadcast(pb.SeatMessage(start=pb.Start(slots=slots)), patience=120.0)
        while len(self.started) < len(self.context.others):
            await asyncio.sleep(0.02)

    # ---- one step

    def _step_limit(self) -> float:
        return STEP_TASKS * (self.driver.time_limit() + self.context.pace.step)

    def state_of(self, step: int) -> StepState:
        """What is known of a step."""
        state = self.book.get(step)
        if state is None:
            state = self.book[step] = StepState(step)
        return state

    async def _one_step(self, step: int) -> None:
        self.step, self.phase = step, "driving"
        state = self.state_of(step)
        for old in [old for old in self.book if old < step - 2]:
            del self.book[old]
        self.signed_numbers.forget(step)
        self.receipts.hand_out()
        self.accusations.begin(state)
        await self.driver.begin(state, self._secrets[0])
        async with asyncio.TaskGroup() as group:
            reductions = {
                stage: group.create_task(self._reduce(state, reducer)) for stage, reducer in self.reducers.items()
            }
            group.create_task(self._drive(state))
        updates = {stage: task.result() for stage, task in reductions.items()}
        await self._finish(state, updates)

    async def _drive(self, state: StepState) -> None:
        await self.driver.drive()
        round_ = self._signed.next_round(state.step)
        while True:
            await self.accusations.settled()
            await self.driver.repair()
            if self.accusations.open:
                continue
            known = self._known(state)
            await self._say_done(state, round_)
            self.phase = "reducing"
            await state.until(lambda: len(state.aggregates) == self.context.num_stages or self._known(state) != known)  # noqa: B023
            if len(state.aggregates) == self.context.num_stages:
                return
            round_ += 1

    def _known(self, state: StepState) -> tuple[frozenset[tuple[int, int]], frozenset[tuple[int, int]]]:
        return frozenset(state.excluded), frozenset(state.quarantines)

    async def _say_done(self, state: StepState, round_: int) -> None:
        self._signed.root(state.step, round_)
        done = accepted_done(self.context, self.driver, state, round_, self._secrets)
        done.findings.CopyFrom(self.audits.findings(state.step, self._revealed(state.step - 1)))
        self.seat_messages.take_done(self.context.account, done)
        await self.peers.broadcast(pb.SeatMessage(done=done))

    def _revealed(self, step: int) -> list[bytes]:
        """The secrets of a step as they were told here, in seat order; empty where one was not."""
        if step not in self.book:
            return []
        told = self.book[step].record_signatures
        return [told[seat.account].secret if seat.account in told else b"" for seat in self.context.seats]

    async def store(self, blob: bytes, what: str = "") -> None:
        """Put a blob where all can read it. A coordinator that is started anew ends no run. Raises Fatal."""
        what = what or f"the checkpoint of step {self.step}"
        until = time.monotonic() + STORE_SECONDS
        while True:
            try:
                await asyncio.to_thread(self.outside.blobs.put, blob)
                return
            except PeerGone as error:
                if time.monotonic() > until:
                    raise Fatal(f"{what} cannot be stored: {error}") from error
                log.warning("step %d: %s; trying again", self.step, error)
            except SentinelError as error:
                raise Fatal(f"{what} is not taken: {error}") from error
            await asyncio.sleep(RETRY_SECONDS)

    async def _reduce(self, state: StepState, reducer: Reducer) -> Update:
        update = await reducer.reduce(state)
        if self.context.ends_epoch(state.step):
            for blob in reducer.checkpoint():
                await self.store(blob)
        state.aggregates[reducer.stage] = update.aggregate
        state.changed()
        await self.peers.broadcast(pb.SeatMessage(aggregate=update.aggregate))
        return update

    async def _finish(self, state: StepState, updates: dict[int, Update]) -> None:
        """Record, signatures, receipts, new weights out, and what an epoch's end asks for."""
        c = self.context
        self.phase = "signing"
        await state.until(lambda: step_records.rounds_known(c, state))
        dones = step_records.final_dones(c, state)
        for aggregate in state.aggregates.values():
            check_aggregate(c, state, aggregate)
        step_records.check_moments(c, state, self.last.signed if self.last else None)
        previous = self.last.hash if self.last is not None else step_record.GENESIS
        epoch = state.step // c.spec.training.epoch_steps + 1 if c.ends_epoch(state.step) else None
        built = step_records.build(c, state, dones, previous, self.weights.hashes[state.step], epoch)
        state.quarantines, record = built.quarantines, built.record
        if built.manifest is not None:
            await self.store(built.manifest)
        barred = {slot for slot, nonce in state.quarantines if c.is_present(slot, nonce)}
        for holder, quarantine in state.quarantines.items():
            self.payroll.offences.setdefault(holder, quarantine.offence_step)
        self.payroll.driven += len(c.my_microbatches())
        # Not counted here: cross-audits (paid by the public record) and spot checks (paid as part of relaying).
        paid_elsewhere = self.audits.auditor.recomputes + self.driver.confirmer.spot_checks
        self.payroll.recomputes = self.recomputer.count + self.cosigner.recomputes - paid_elsewhere
        self._signed.record(state.step)
        signed = c.sign(record)
        mine = pb.RecordSignature(
            record=to_wire(signed),
            receipts=self.payroll.close_step(state.step, self._units(state), barred),
            counts=self.payroll.counts(),
            secret=self._secrets[0],
            heard=[*(done.root for done in dones.values()), *(self.last.signed.signed if self.last else ())],
        )
        state.record_signatures[c.account] = mine
        self.receipts.take(mine.receipts)
        await self.peers.broadcast(pb.SeatMessage(record_signature=mine))
        await state.until(lambda: len(state.record_signatures) == len(c.seats))
        alike = []
        for account, theirs in sorted(state.record_signatures.items()):
            try:
                if c.from_seat(account, theirs.record, StepRecord).message != record:
                    raise ProtocolError("record", f"seat {account} signed another record of step {state.step}")
                # A record is final with q signatures of seats that pay: one with false receipts does not count.
                self.payroll.check(account, theirs)
                alike.append(theirs.record)
            except ProtocolError as error:
                log.warning("%s", error)
        if len(alike) < c.quorum:
            raise Fatal(f"the seats disagree about step {state.step}: {len(alike)} of {c.quorum} signed alike")
        said = {account: said_of(done) for account, done in dones.items()}
        self.audits.material.keep(state.step, self.driver.leaves, {s: update.kept for s, update in updates.items()})
        self.audits.close(state.step, said, state.aggregates)
        for account, theirs in state.record_signatures.items():
            await self._take_receipts(state, account, theirs)
        final = pb.SignedRecord(signed=alike, new_weights=built.new_weights, new_states=built.new_states)
        self.last = Finished(record, signed.digest, final)
        self.archive.append(record_archive.line(final, dones, state))
        self._adopt(state, updates, final)
        self.reporter.costs(self.worker_server.sessions.values())
        self.reporter.step(state, dones, len(self.accusations.quarantined))
        self.accusations.prosecute(state)
        if epoch is not None:
            self.phase = "closing the epoch"
            await self.settlement.end_epoch(self.last)
        self._after_audits()

    def _after_audits(self) -> None:
        """What a finished step's findings mean for pay, and for a seat that was found out too often."""
        ledger = self.audits.ledger
        self.reporter.record(ledger)
        self.settlement.audited(ledger.step - LAG, ledger)
        self.audits.check_seats()

    async def _last_audits(self) -> None:
        """After the last step: exchange findings for ``LAG`` more rounds, until the audits of the last steps end."""
        c, steps = self.context, self.context.spec.training.steps
        self.phase = "auditing"
        for step in range(steps, steps + LAG):
            self.step = step
            await self.audits.settled()
            findings = self.audits.findings(step, self._revealed(step - 1))
            state = self.state_of(step)
            state.findings[c.account] = findings
            await self.peers.broadcast(pb.SeatMessage(findings=findings))
            await state.until(lambda: len(state.findings) == len(c.seats))  # noqa: B023
            self.audits.close(step, {account: said_after(told) for account, told in state.findings.items()}, {})
            self._after_audits()
        await self.accusations.settled()
        late = self.state_of(steps + LAG)
        self.accusations.begin(late)
        for holder, quarantine in late.quarantines.items():
            self.payroll.offences.setdefault(holder, quarantine.offence_step)
        self.accusations.prosecute(late)
        self.settlement.audited(steps - 1, self.audits.ledger)

    async def _take_receipts(self, state: StepState, account: str, theirs: pb.RecordSignature) -> None:
        """Count each correct receipt, even if others in the message are false: workers are paid by them."""
        if not self.payroll.knows(theirs):
            try:
                await self.holders.refresh()
            except SentinelError as error:
                log.warning("step %d: the slots cannot be read again: %s", state.step, error)
        # Its newest Done, even if the record was made from an older one: work that it repeated since then is paid, too.
        done = state.latest(account)
        accepted = len(done.leaf_digests) if done is not None else 0
        dropped = len(state.excluded) + len(state.quarantines)
        refused = self.payroll.hear(account, theirs, accepted=accepted, dropped=dropped)
        self.reporter.receipts(state.step, account, refused)

    def _units(self, state: StepState) -> dict[int, int]:
        slots = self.context.slots
        backwards = (
            (entry.slot, entry.session)
            for entry in self.driver.accepted
            if entry.signed.message.nonce == slots[entry.slot].nonce
        )
        return paid_units(self.driver.units, backwards, state.lies)

    def _adopt(self, state: StepState, updates: dict[int, Update], signed: pb.SignedRecord) -> None:
        self.weights.advance(state.step + 1, list(signed.new_weights))
        for stage, reducer in self.reducers.items():
            reducer.adopt()
            payload = updates[stage].payload
            self.weights.put(state.step + 1, stage, payload)
            message = pb.ToWorker(weights=pb.Weights(record=signed, payload=payload, step=state.step + 1))
            for session in self.worker_server.sessions.values():
                if session.stage == stage:
                    session.send(message)
        self._secrets = (self._secrets[1], secrets.token_bytes(32))

    # ---- faults

    def _on_fault(self, kind: FaultKind, account: str, step: int, subject: bytes, evidence: bytes) -> None:
        self.audits.faults.claim(Fault(kind, account, step, subject), evidence)

    async def _exclude(self, state: StepState, key: SlotSession, lost: Lost) -> None:
        slot, session = key
        if not state.exclude(slot, session, lost.reason, lie=bool(lost.claim)):
            return
        log.info("step %d: the sum of slot %d is dropped: %s", state.step, slot, lost.reason)
        excluded = pb.SlotSession(slot=slot, session=session, reason=lost.reason)
        message = pb.Exclude(step=state.step, slot=excluded, claim=lost.claim)
        await self.peers.broadcast(pb.SeatMessage(exclude=message))
        self.holders.let_begin_anew(state, key)
