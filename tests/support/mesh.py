"""A whole mesh in one process: real gRPC over loopback, real torch, seats and slots from a fixed roster.

For tests of the pipeline itself. The chain's place is taken by the fakes below, which pass the abstract suites of
``tests/ports``; processes, chain and coordinator are real in the end-to-end tests.
"""

from __future__ import annotations

import asyncio
import hashlib
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import blake3
import torch

from lab.attacks import get_attack
from lab.corpus import small_llama
from lab.liars.compute import AttackingRunner
from lab.liars.framing_seat import Grudge, HostileSeat
from lab.liars.workers import LIARS
from sentinel_market.chain.eip712 import Domain, pair_digest
from sentinel_market.chain.signing import HotKey
from sentinel_market.check.policy import check_policy
from sentinel_market.data.corpus import Corpus
from sentinel_market.data.job_start import fetch_start, first_weights
from sentinel_market.domain.cheque import Cheque
from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.domain.job_spec import JobSpec, parse_job
from sentinel_market.domain.messages import SeatSigned, Signed, SlotEviction, Work
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import Fatal, PeerGone, Rejected
from sentinel_market.models.jobs import frame_shapes
from sentinel_market.ports import (
    CaseInfo,
    Deployment,
    Escrow,
    JobInfo,
    Money,
    SeatInfo,
    SignedReport,
    SlotInfo,
    SlotState,
)
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.tensors import encode, encoded_hash
from tests.support.models import corpus_for, job_file
from verifier.agreement.log import Log
from verifier.context import SeatContext
from verifier.links.worker_server import listen
from verifier.seat import Outside, Seat
from worker.compute import StageRunner
from worker.context import WorkerContext
from worker.worker import Worker

JOB_ID = 1
ZERO = "0x" + "00" * 20
CONTRACTS = {name: f"0x{index:040x}" for index, name in enumerate(("JobMarket", "ViolationCourt", "JobEscrow"), 1)}

MARKET = Domain("JobMarket", "1", 31337, CONTRACTS["JobMarket"])


def key(name: str) -> HotKey:
    return HotKey(hashlib.sha256(name.encode()).digest())


def job_toml(
    *,
    steps: int = 6,
    replicas: int = 3,
    stages: int = 4,
    layers: int = 4,
    microbatches: int = 6,
    policy: str = "screen+confirm+audit",
    seats: int = 3,
    quorum: int = 0,
    epoch_steps: int = 0,
    warmup_steps: int = 10,
    audit_ppm: int = 10_000,
    warmup_audit_ppm: int = 100_000,
    seed: int = 7,
    model: ModelSection | None = None,
    corpus: Corpus | None = None,
    dim: int = 32,
    seq_len: int = 32,
    extra: str = "",
) -> str:
    model = model or small_llama(
        dim=dim, num_layers=layers, num_heads=2, num_kv_heads=2, ffn_dim=2 * dim, seq_len=seq_len
    )
    whole = job_file(model, corpus)
    if not policy.endswith("+audit"):
        audit_ppm = warmup_audit_ppm = 0
    return f"""
name = "mesh"
seed = {seed}
{whole[whole.index("[model]") : whole.index("[training]")]}
[training]
steps = {steps}
microbatches = {microbatches}
microbatch_size = 4
learning_rate = 0.003
epoch_steps = {epoch_steps or steps}
validation_sequences = 8
[parallelism]
stages = {stages}
replicas = {replicas}
[seats]
num = {seats}
quorum = {quorum or 2 * seats // 3 + 1}
[verification]
policy = "{policy}"
audit_ppm = {audit_ppm}
warmup_audit_ppm = {warmup_audit_ppm}
warmup_steps = {warmup_steps}
[market]
budget = "5000"
price_per_microbatch = "0.1"
relay_price = "0.01"
audit_price = "0.01"
slot_stake = "100"
seat_stake = "500"
{extra}
"""


class FixedRoster:
    """Roster port from a fixed table."""

    def __init__(self, spec: JobSpec) -> None:
        self.spec = spec
        p = spec.parallelism
        self.worker_keys = {slot: key(f"worker-{slot}") for slot in range(p.num_slots)}
        self.seat_keys = {index: key(f"seat-{index}") for index in range(spec.seats.num)}
        self._seats = tuple(
            SeatInfo(index=i, account=key(f"seat-cold-{i}").address, hot_key=k.address)
            for i, k in self.seat_keys.items()
        )
        self._slots = tuple(
            SlotInfo(
                slot=slot,
                nonce=1,
                account=key(f"worker-cold-{slot}").address,
                hot_key=k.address,
                state=SlotState.CLAIMED,
            )
            for slot, k in self.worker_keys.items()
        )

    def deployment(self) -> Deployment:
        return Deployment(chain_id=31337, contracts=CONTRACTS)

    def job(self, job_id: int) -> JobInfo:
        p = self.spec.parallelism
        return JobInfo(
            job_id=job_id,
            spec_digest=self.spec.digest(),
            submitter="0x" + "11" * 20,
            state="active",
            budget=self.spec.market.budget,
            stages=p.stages,
            replicas=p.replicas,
            num_seats=self.spec.seats.num,
            quorum=self.spec.seats.quorum,
        )

    def seats(self, job_id: int) -> tuple[SeatInfo, ...]:
        return self._seats

    def slots(self, job_id: int) -> tuple[SlotInfo, ...]:
        return self._slots


class MemorySlots:
    """Slots port that remembers what the seats said."""

    def __init__(self) -> None:
        self.assignments: dict[tuple[int, int], SlotInfo] = {}
        self.activated: list[tuple[int, tuple[int, ...]]] = []
        self.evicted: list[tuple[SlotEviction, tuple[int, ...]]] = []

    def now(self) -> int:
        return int(time.time())

    def assignment(self, job_id: int, slot: int, nonce: int) -> SlotInfo:
        nobody = SlotInfo(slot=slot, nonce=nonce, account=ZERO, hot_key=ZERO, state=SlotState.VACANT)
        return self.assignments.get((slot, nonce), nobody)

    def activate(self, job_id: int, seat: int, slots: Sequence[int]) -> str:
        self.activated.append((seat, tuple(slots)))
        return "0x00"

    def evict(self, eviction: SlotEviction, signatures: Sequence[tuple[int, bytes]]) -> str:
        self.evicted.append((eviction, tuple(seat for seat, _ in signatures)))
        return "0x00"


class MemoryCourt:
    """Court port that executes at once. Shared by all seats of a mesh."""

    def __init__(self) -> None:
        self.cases: dict[bytes, CaseInfo] = {}
        self.reports: list[tuple[int, int]] = []
        self.complaints: list[tuple[ViolationKind, int]] = []
        self.keeps: dict[int, int] = {}
        """Slot -> what its report lets it keep."""
        self.of_seats: list[tuple[ViolationKind, int]] = []
        """(kind, seat) of each report against a seat."""
        self.outcome = "upheld"

    def case_id(self, job_id: int, slot: int, nonce: int, kind: ViolationKind, commitment_hash: bytes) -> bytes:
        return hashlib.sha256(repr((job_id, slot, nonce, kind)).encode() + commitment_hash).digest()

    def report(
        self,
        job_id: int,
        slot: int,
        nonce: int,
        kind: ViolationKind,
        commitment_hash: bytes,
        keep: int,
        reports: Sequence[SignedReport],
    ) -> str:
        case_id = self.case_id(job_id, slot, nonce, kind, commitment_hash)
        voted = tuple(one.seat for one in reports)
        if known := self.cases.get(case_id):
            self.cases[case_id] = replace(known, voted=tuple(sorted({*known.voted, *voted})))
            return "0x" + case_id.hex()
        self.cases[case_id] = CaseInfo(
            case_id=case_id, state="appealable", slot=slot, nonce=nonce, accused="", deadline=self.now(), voted=voted
        )
        if kind.of_seat:
            self.of_seats.append((kind, slot))
        else:
            self.reports.append((slot, len(reports)))
            self.keeps[slot] = keep
        return "0x" + case_id.hex()

    def report_seat_equivocation(
        self, job_id: int, seat: int, first: Signed[SeatSigned], second: Signed[SeatSigned], report: SignedReport
    ) -> str:
        commitment = pair_digest(first.digest, second.digest)
        case_id = self.case_id(job_id, seat, 0, ViolationKind.VERIFIER_EQUIVOCATION, commitment)
        if case_id in self.cases:
            raise Rejected("WrongCaseState", "the case is upheld already")
        self.of_seats.append((ViolationKind.VERIFIER_EQUIVOCATION, seat))
        self.cases[case_id] = CaseInfo(case_id=case_id, state="upheld", slot=seat, nonce=0, accused="", deadline=0)
        return "0x" + case_id.hex()

    def report_equivocation(self, first: Signed[Work], second: Signed[Work], report: SignedReport) -> str:
        about, m = pair_digest(first.digest, second.digest), first.message
        case_id = self.case_id(m.job_id, m.slot, m.nonce, ViolationKind.EQUIVOCATION, about)
        self.cases[case_id] = CaseInfo(
            case_id=case_id, state="upheld", slot=m.slot, nonce=m.nonce, accused="", deadline=0
        )
        self.reports.append((m.slot, 1))
        return "0x" + case_id.hex()

    def complain(
        self, job_id: int, slot: int, nonce: int, kind: ViolationKind, commitment_hash: bytes, evidence_hash: bytes
    ) -> bytes:
        case_id = self.case_id(job_id, slot, nonce, kind, commitment_hash + evidence_hash)
        self.complaints.append((kind, slot))
        self.cases[case_id] = CaseInfo(case_id=case_id, state="upheld", slot=slot, nonce=nonce, accused="", deadline=0)
        return case_id

    def case(self, case_id: bytes) -> CaseInfo:
        none = CaseInfo(case_id=case_id, state="none", slot=0, nonce=0, accused="", deadline=0)
        return self.cases.get(case_id, none)

    def execute(self, case_id: bytes) -> str:
        self.cases[case_id] = replace(self.cases[case_id], state="executed", deadline=0, outcome=self.outcome)
        return "0x" + case_id.hex()

    def settle_bond(self, case_id: bytes, seat: int) -> str:
        return "0x" + case_id.hex()

    def now(self) -> int:
        return int(time.time())


@dataclass
class MemoryEscrow:
    """Escrow port without money."""

    posted: list[Cheque] = field(default_factory=list)
    allowance: int = 2**95
    closes_at: int = 0
    closed: bool = False

    def money(self, job_id: int) -> Money:
        return Money(
            steps_posted=max((one.record.step + 1 for one in self.posted), default=0),
            allowance=self.allowance,
            closes_at=self.closes_at,
            closed=self.closed,
        )

    def post(self, cheque: Cheque) -> str:
        if any(one.record == cheque.record for one in self.posted):
            raise Rejected("RecordKnown", "the record is posted already")
        if cheque.record.total > self.allowance:
            raise Rejected("RateExceeded", "the total is above the pace cap")
        self.posted.append(cheque)
        self.closed |= cheque.record.last
        return "0x00"


class MemoryBlobs:
    """BlobStore port in a dict."""

    def __init__(self) -> None:
        self.blobs: dict[str, bytes] = {}

    def put(self, data: bytes) -> str:
        digest = blake3.blake3(data).hexdigest()
        self.blobs[digest] = data
        return digest

    def get(self, digest: str) -> bytes:
        if digest not in self.blobs:
            raise PeerGone(f"no blob {digest}")
        return self.blobs[digest]


@dataclass
class ListEvents:
    """Events port that remembers."""

    steps: list[dict[str, object]] = field(default_factory=list)
    verdicts: list[dict[str, object]] = field(default_factory=list)
    seats: list[dict[str, object]] = field(default_factory=list)

    def step(self, data: Mapping[str, object]) -> None:
        self.steps.append(dict(data))

    def verdict(self, data: Mapping[str, object]) -> None:
        self.verdicts.append(dict(data))

    def seat(self, data: Mapping[str, object]) -> None:
        self.seats.append(dict(data))

    @property
    def losses(self) -> list[float]:
        return [float(str(s["loss"])) for s in self.steps if "loss" in s]


class Mesh:
    """Seats in this thread's event loop, workers in threads of their own."""

    def __init__(
        self,
        toml: str | JobSpec,
        home: Path,
        attacks: Mapping[int, tuple[str, int]] | None = None,
        corpus: Corpus | None = None,
    ) -> None:
        """``attacks``: slot -> (attack name, onset step). ``corpus``: the one that ``job_toml`` was given."""
        torch.set_num_threads(1)
        self.spec = parse_job(toml) if isinstance(toml, str) else toml
        self.roster = FixedRoster(self.spec)
        self.corpus = corpus or corpus_for(self.spec.model)
        self.home = home
        self.attacks = dict(attacks or {})
        self.court, self.escrow, self.blobs = MemoryCourt(), MemoryEscrow(), MemoryBlobs()
        self.chain_slots = MemorySlots()
        self.holders = {slot.slot: slot for slot in self.roster.slots(JOB_ID)}
        """Who holds which slot now, as the chain would say."""
        self.endpoints: dict[str, str] = {}
        self.grudges: dict[int, Grudge] = {}
        self.seat_types: dict[int, type[Seat]] = {}
        self.escrows: dict[int, Escrow] = {}
        """Of single seats, by index: whom they lie about, what else they are, where they post records."""
        self.seats: list[Seat] = []
        self._seated: set[int] = set()
        self.events = [ListEvents() for _ in range(self.spec.seats.num)]
        self.workers: dict[int, Worker] = {}
        self.worker_errors: dict[int, str] = {}
        self._started: list[Worker] = []
        """Also those whose slot has another worker by now."""
        self._threads: list[threading.Thread] = []

    def seat(self, index: int) -> Seat:
        context = SeatContext(
            job_id=JOB_ID,
            spec=self.spec,
            key=self.roster.seat_keys[index],
            deployment=self.roster.deployment(),
            seats=self.roster.seats(JOB_ID),
            slots=dict(self.holders),
            quorum=self.spec.seats.quorum,
            me=index,
            policy=check_policy(self.spec),
            start=fetch_start(self.spec, self.blobs),
        )
        outside = Outside(
            slots=self.chain_slots,
            court=self.court,
            escrow=self.escrows.get(index, self.escrow),
            blobs=self.blobs,
            events=self.events[index],
            cheque_path=self.home / f"seat-{index}" / "cheque.json",
        )
        if index not in self._seated:
            self._seated.add(index)
            with closing(Log(self.home / f"seat-{index}")) as log:
                log.set_complete_from(0)
        make: Callable[..., Seat] = self.seat_types.get(index, Seat)
        if index in self.grudges:
            make = partial(HostileSeat, self.grudges[index])
        return make(
            context,
            self.corpus,
            outside,
            self.endpoints.get,
            self.home / f"seat-{index}",
            lambda: dict(self.holders),
        )

    def worker(self, slot: int, home: Path | None = None) -> Worker:
        spec = self.spec
        stage = slot // spec.parallelism.replicas
        config = spec.model
        name, onset = self.attacks.get(slot, ("", 0))
        context = WorkerContext(
            job_id=JOB_ID,
            slot=slot,
            nonce=self.holders[slot].nonce,
            key=self.roster.worker_keys[slot],
            domain=Domain("JobMarket", "1", 31337, self.roster.deployment().contracts["JobMarket"]),
            seats=self.roster.seats(JOB_ID),
            quorum=spec.seats.quorum,
            shapes=frame_shapes(spec),
            state_dir=home or self.home / f"worker-{slot}",
            spec=spec,
            account=self.holders[slot].account,
            cheque_path=self.home / f"{self.holders[slot].account}.json",
            allowance=lambda: self.escrow.allowance,
        )
        flat = first_weights(spec, stage, fetch_start(spec, self.blobs, moments=False))
        make_runner: Callable[..., StageRunner] = StageRunner
        make_worker: Callable[..., Worker] = Worker
        if name in LIARS:
            make_worker = partial(LIARS[name], onset)
        elif name:
            make_runner = partial(AttackingRunner, attack=get_attack(name, seed=slot, onset=onset))
        runner = make_runner(config, stage, spec.parallelism.stages, JOB_ID)
        return make_worker(context, runner, self.endpoints.get, (flat, encoded_hash(encode(flat))))

    def start_worker(self, slot: int) -> Worker:
        worker = self.workers[slot] = self.worker(slot)
        self._started.append(worker)

        def serve() -> None:
            torch.set_num_threads(1)
            try:
                worker.run()
            except Fatal as error:
                self.worker_errors[slot] = str(error)

        thread = threading.Thread(target=serve, daemon=True, name=f"worker-{slot}")
        thread.start()
        self._threads.append(thread)
        return worker

    def records(self, seat: int = 0) -> list[pb.SignedRecord]:
        """By step, from a seat's log."""
        with closing(Log(self.home / f"seat-{seat}")) as log:
            return [one.record for one in log.decided()]

    def hand_over(self, slot: int) -> None:
        """Who held a slot is gone, and somebody else has taken it; it does not work yet."""
        before = self.holders[slot]
        name = f"worker-{slot}-{before.nonce + 1}"
        self.roster.worker_keys[slot] = key(name)
        self.holders[slot] = self.chain_slots.assignments[slot, before.nonce + 1] = replace(
            before, nonce=before.nonce + 1, account=key(f"{name}-cold").address, hot_key=key(name).address
        )

    async def start_seats(self) -> None:
        self.seats = [self.seat(index) for index in range(self.spec.seats.num)]
        for seat in self.seats:
            server, port = listen("127.0.0.1", 0)
            await seat.start(server, port)
            self.endpoints[seat.context.account] = f"127.0.0.1:{port}"

    async def train(self, meanwhile: object = None) -> None:
        """Everything until the job is done. ``meanwhile``: a coroutine to run beside it."""
        await self.start_seats()
        for slot in range(self.spec.parallelism.num_slots):
            self.start_worker(slot)
        beside = asyncio.ensure_future(meanwhile) if asyncio.iscoroutine(meanwhile) else None
        try:
            await asyncio.gather(*(seat.run() for seat in self.seats))
        finally:
            if beside is not None:
                beside.cancel()
            await self.close()

    async def close(self) -> None:
        await asyncio.gather(*(seat.stop("finished", "the job is done") for seat in self.seats))
        for worker in self._started:
            worker.stop("the test is over")
        for thread in self._threads:
            await asyncio.to_thread(thread.join, 60)  # it says why it was sent home only when it has ended
