"""One seat through a whole run: opens steps, hears the others, signs records, pays, and names who is missing."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

import grpc.aio
import torch
from blake3 import blake3

from sentinel_market.check.frame_screen import warm
from sentinel_market.data.batches import Batches
from sentinel_market.data.corpus import Corpus
from sentinel_market.domain import step_record
from sentinel_market.domain.cheque import Cheque
from sentinel_market.domain.cross_audit import LAG, Fault, FaultKind, Said
from sentinel_market.domain.pay import SEAT_PAY_LAG, Payroll, last_step
from sentinel_market.domain.quote import most_pay
from sentinel_market.errors import Fatal, PeerGone, SentinelError
from sentinel_market.evidence import recompute
from sentinel_market.machine import disk_trouble
from sentinel_market.models.evaluate import evaluate
from sentinel_market.ports import BlobStore, Court, Escrow, Events, SlotInfo, Slots
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.records import make_record, signed_record
from sentinel_market.wire.signed import to_wire
from verifier.agreement import checkpoints, record_archive, step_records
from verifier.agreement.seat_equivocation import SignedNumbers
from verifier.agreement.seat_messages import SeatMessages
from verifier.agreement.signing_protection import SignedMarks
from verifier.agreement.step_state import SlotSession, StepState
from verifier.audits.cross_audits import CrossAudits
from verifier.audits.findings import said_after, said_of
from verifier.cases.accusations import Accusations
from verifier.cases.accuser import Accuser
from verifier.cases.cosigner import Cosigner
from verifier.cases.prosecution import Prosecution
from verifier.cases.seat_reports import SeatReports
from verifier.cases.worker_equivocation import WorkerEquivocations
from verifier.cheques import Cheques
from verifier.context import SeatContext
from verifier.links.peer_client import GONE_SECONDS, PeerClient
from verifier.links.peer_server import PeerServer
from verifier.links.worker_server import WorkerServer
from verifier.liveness import first_of, is_peer_gone, watch_others, workers_ready
from verifier.reporting.reporter import Reporter
from verifier.slot_holders import SlotHolders
from verifier.slot_upkeep import SlotUpkeep
from verifier.tasks import Tasks
from verifier.work import weight_excerpt
from verifier.work.accepted_work import accepted_done
from verifier.work.cpu_meter import CpuMeter
from verifier.work.driver import Driver
from verifier.work.recompute import Recomputer
from verifier.work.reducer import Reducer, Update, check_aggregate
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
    cheque_path: Path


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
        self.payroll = self.payroll_type(context.spec, [seat.account for seat in context.seats])
        self.cheques = Cheques(context, outside.escrow, outside.cheque_path)
        evidence, court, events = home / "evidence", outside.court, outside.events
        self.prosecution = prosecution = Prosecution(context, self.peers, court, evidence, outside.blobs)
        self.cosigner = self.cosigner_type(
            context, self.weights, prosecution, self.meter, self.batches.hashes, self.payroll.keep, self._on_fault
        )
        self.accuser = Accuser(context, self.peers, self.weights, court, self.meter, evidence, self.cosigner)
        self.reporter = Reporter(context, outside.events)
        self.accusations = Accusations(
            context,
            self.peers,
            self.accuser,
            outside.events,
            self.holders.expel,
            self.reporter.series_of,
            prosecution,
        )
        self.equivocations = WorkerEquivocations(context, self.peers, court, self.accusations, outside.events)
        self.worker_server = WorkerServer(
            context, self.peer_server.hear, self.holders.met, self.holders.slot_of, self.accusations.turned_away
        )
        self.slot_upkeep = SlotUpkeep(context, self.peers, self.worker_server, outside.slots, self.holders.refresh)
        self._validations = Tasks()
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
        )
        self.seat_reports = SeatReports(context, prosecution, events, self.payroll.keep, self._on_fault)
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
        self.last: step_records.FinalRecord | None = None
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
        """Train to the end, or until the job is closed. Raises Fatal with the reason when it cannot go on."""
        posting = asyncio.create_task(self.cheques.watch())
        try:
            await self._run_with_others()
            self.phase = "settling"
            await self.accusations.cases_ended()
            await self.audits.ended()
        finally:
            posting.cancel()

    async def _run_with_others(self) -> None:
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
            running = (watch, work, *self.accusations.open)
            for one in running:
                one.cancel()
            await asyncio.gather(*running, return_exceptions=True)
            self.reporter.record(self.audits.ledger, last=True)

    async def _work(self) -> None:
        self._signed.require_unsigned(0)
        spec, steps = self.context.spec, 0
        places = asyncio.create_task(self.slot_upkeep.watch())
        try:
            await _unless(self._wait_for_workers(), lambda: self.cheques.job_closed)
            self.reporter.begin()
            while steps < spec.training.steps and await self._step_unless_closed(steps):
                steps += 1
        finally:
            places.cancel()
        if self.last is None:
            return
        # The others may still be measuring the held-out loss of several epochs.
        epochs = spec.training.steps // spec.training.epoch_steps + 1
        async with asyncio.timeout(self._step_limit() + epochs * self.context.pace.validation):
            if steps == spec.training.steps:
                await self._last_audits()
            # These records complete the seats' pay: the job's last one, or as many as the pay lags.
            for step in range(self.last.step + 1, min(steps + SEAT_PAY_LAG, last_step(spec) + 1)):
                await self._record_without_work(step, {})
        late = self.state_of(self.step)
        self.accusations.begin(late)
        self.accusations.prosecute(late)

    async def _step_unless_closed(self, step: int) -> bool:
        """Returns whether the step was done. A step that all seats have begun is done, also when the job closes."""
        self.step, self.phase = step, "waiting for the pace cap"
        # Closing freezes the cap. So it must cover this step, and the seats' pay that lags, before work begins.
        if not await self.cheques.may_promise(most_pay(self.context.spec, step + 1)):
            return False
        state = self.state_of(step)

        def skipped() -> bool:  # a seat saw the close in time, and signed this step as one without work
            return self.cheques.job_closed and bool(state.record_signatures.keys() - state.dones.keys())

        async with asyncio.timeout(self._step_limit()):
            return await _unless(self._one_step(step), skipped)

    async def stop(self, code: str, message: str, *, end_cases: bool = False) -> None:
        """Say goodbye to every worker, post the newest record, and close. ``end_cases``: stay until each worker that
        was convicted here has been to court. Without it that is left to the other seats."""
        for session in list(self.worker_server.sessions.values()):
            if self.last is not None:
                session.send(pb.ToWorker(record=self.last.signed))
            session.part(code, message)
        await asyncio.sleep(0.2)
        await self.cheques.post_newest()
        if end_cases:
            await self.accusations.cases_ended()
        self.accusations.cancel()
        self.audits.cancel()
        self._validations.cancel()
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
        """Put a blob where all can read it. Raises Fatal."""
        what = what or f"the checkpoint of step {self.step}"
        await self._with_store(lambda: self.outside.blobs.put(blob), f"{what} cannot be stored")

    async def _with_store(self, call: Callable[[], object], failure: str) -> None:
        """A coordinator that is started anew ends no run."""
        until = time.monotonic() + STORE_SECONDS
        while True:
            try:
                await asyncio.to_thread(call)
                return
            except PeerGone as error:
                if time.monotonic() > until:
                    raise Fatal(f"{failure}: {error}") from error
                log.warning("step %d: %s; trying again", self.step, error)
            except SentinelError as error:
                raise Fatal(f"{failure}: {error}") from error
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
        """Record, signatures, new weights out, and what an epoch's end asks for."""
        c = self.context
        self.phase = "signing"
        await state.until(lambda: step_records.rounds_known(c, state))
        dones = step_records.final_dones(c, state)
        for aggregate in state.aggregates.values():
            check_aggregate(c, state, aggregate)
        step_records.check_moments(c, state, self.last.signed if self.last else None)
        previous = self.last.digest if self.last is not None else step_record.GENESIS
        sums = [entry for stage in range(c.num_stages) for entry in state.aggregates[stage].sums]
        work = [await self.holders.work_of(state.step, entry) for entry in sums]
        built = step_records.build(c, state, dones, previous, self.weights.hashes[state.step], work)
        state.quarantines, body = built.quarantines, built.body
        if built.manifest is not None:
            await self.store(built.manifest)
            await self._with_store(
                lambda: checkpoints.read_back(self.outside.blobs, body.checkpoint, body.new_weights),
                f"the checkpoint of step {state.step} cannot be read back",
            )
        final = await self._agree(state, body, dones)
        self.audits.material.keep(state.step, self.driver.leaves, {s: update.kept for s, update in updates.items()})
        self.audits.close(state.step, {account: said_of(done) for account, done in dones.items()}, state.aggregates)
        self._adopt(state, updates, final)
        self.reporter.costs(self.worker_server.sessions.values())
        self.reporter.step(state, dones, len(self.accusations.quarantined))
        self.accusations.prosecute(state)
        if built.manifest is not None:
            await self._end_epoch(state.step, final)
        self._after_audits()

    async def _agree(self, state: StepState, body: step_record.StepBody, dones: dict[str, pb.Done]) -> pb.SignedRecord:
        """Compute the pay, sign the record, and wait for the others. Raises Fatal unless a quorum signed the same."""
        c, ledger = self.context, self.audits.ledger
        amounts = self.payroll.take(body.work, ledger.audited, ledger.faults)
        self._signed.record(state.step)
        signed = c.sign(make_record(c.job_id, state.step, body, amounts, last=state.step == last_step(c.spec)))
        heard = [*(done.root for done in dones.values()), *(self.last.signed.signed if self.last else ())]
        mine = pb.RecordSignature(record=to_wire(signed), secret=self._secrets[0], heard=heard)
        state.record_signatures[c.account] = mine
        try:
            await self.peers.broadcast(pb.SeatMessage(record_signature=mine))
            await state.until(lambda: len(state.record_signatures) == len(c.seats))
        finally:
            # Also when the run ends here: a seat that withholds its signature must not withhold the pay.
            alike = step_records.signed_alike(c, state, signed.message)
            final = signed_record(map(to_wire, alike.values()), body, amounts)
            if len(alike) >= c.quorum:
                self.last = step_records.FinalRecord(state.step, signed.digest, final)
                self.cheques.store(Cheque(signed.message, amounts, {i: one.signature for i, one in alike.items()}))
        if len(alike) < c.quorum:
            raise Fatal(f"the seats disagree about step {state.step}: {len(alike)} of {c.quorum} signed alike")
        self.archive.append(record_archive.line(final, dones, state))
        return final

    def _adopt(self, state: StepState, updates: dict[int, Update], signed: pb.SignedRecord) -> None:
        self.weights.advance(state.step + 1, list(signed.new_weights))
        for stage, reducer in self.reducers.items():
            reducer.adopt()
            self.weights.put(state.step + 1, stage, updates[stage].payload)
        self.holders.send_record(self.worker_server.sessions.values())
        self._secrets = (self._secrets[1], secrets.token_bytes(32))

    async def _end_epoch(self, step: int, final: pb.SignedRecord) -> None:
        """The submitter finds the result by this record. Every seat publishes it, so no single one can hide it. The
        seats take turns to measure the held-out loss, beside the next steps."""
        c, record = self.context, final.SerializeToString(deterministic=True)
        self.phase = "closing the epoch"
        await self.store(record)
        told = {"step": step, "checkpoint": final.checkpoint.hex(), "record": blake3(record).hexdigest()}
        self.outside.events.step(told)

        def validate(flats: list[torch.Tensor]) -> None:
            with self.meter.section("validation"):
                loss = evaluate(c.config, flats, self.batches.validation())
            self.outside.events.step({**told, "validation_loss": loss})

        if step // c.spec.training.epoch_steps % len(c.seats) == c.me:
            flats = [await self.weights.flat(step + 1, stage) for stage in range(c.num_stages)]
            self._validations.start(asyncio.to_thread(validate, flats))

    def _after_audits(self) -> None:
        """Tell what the records say of the seats. Raises Fatal when one has lost its place."""
        self.reporter.record(self.audits.ledger)
        self.audits.check_seats()

    # ---- after the last step

    async def _last_audits(self) -> None:
        """Exchange findings for ``LAG`` more records, until the audits of the last steps are in."""
        c, steps = self.context, self.context.spec.training.steps
        self.phase = "auditing"
        for step in range(steps, steps + LAG):
            self.step, state = step, self.state_of(step)
            self.accusations.begin(state)
            await self.audits.settled()
            await self.accusations.settled()
            findings = state.findings[c.account] = self.audits.findings(step, self._revealed(step - 1))
            await self.peers.broadcast(pb.SeatMessage(findings=findings))
            await state.until(lambda: len(state.findings) == len(c.seats))  # noqa: B023
            said = {account: said_after(told) for account, told in state.findings.items()}
            await self._record_without_work(step, said)
            self.audits.close(step, said, {})
            self._after_audits()
        await _unless(self._validations.ended(), lambda: self.cheques.job_closed)

    async def _record_without_work(self, step: int, said: Mapping[str, Said]) -> None:
        assert self.last is not None
        self.step = step
        await self._agree(self.state_of(step), step_records.without_work(said, self.last), {})
        self.holders.send_record(self.worker_server.sessions.values())

    # ---- faults

    def _on_fault(self, kind: FaultKind, account: str, step: int, subject: bytes, evidence: bytes) -> None:
        self.audits.faults.claim(Fault(kind, account, step, subject), evidence)

    async def _exclude(self, state: StepState, key: SlotSession, reason: str) -> None:
        slot, session = key
        if not state.exclude(slot, session, reason):
            return
        log.info("step %d: the sum of slot %d is dropped: %s", state.step, slot, reason)
        excluded = pb.SlotSession(slot=slot, session=session, reason=reason)
        message = pb.Exclude(step=state.step, slot=excluded)
        await self.peers.broadcast(pb.SeatMessage(exclude=message))
        self.holders.let_begin_anew(state, key)


async def _unless(work: Awaitable[None], give_up: Callable[[], bool]) -> bool:
    """Do ``work``, or cancel it when ``give_up`` says so. Returns whether it was done."""
    task = asyncio.ensure_future(work)
    try:
        while not (await asyncio.wait({task}, timeout=RETRY_SECONDS))[0]:
            if give_up():
                return False
        task.result()
        return True
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
