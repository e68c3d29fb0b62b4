"""The processes of ``sentinel-lab bench cost``: real seats and workers over real gRPC, in a fixed roster.

No chain and no coordinator: nothing is settled, the run ends after the last measured step. At the beginning of each
step every process says what it has used so far, and the seats wait until they may begin it.
"""

from __future__ import annotations

import asyncio
import gc
import hashlib
import logging
import multiprocessing
import os
import threading
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, cast

import torch

from lab.cost.clock import Clock, leave_out
from lab.cost.job import bench_corpus
from sentinel_market.chain.eip712 import Domain
from sentinel_market.chain.signing import HotKey
from sentinel_market.check.policy import Policy
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.errors import Fatal
from sentinel_market.heap import keep_buffers
from sentinel_market.models.init import init_flat
from sentinel_market.models.jobs import frame_shapes
from sentinel_market.ports import BlobStore, Court, Deployment, Escrow, Money, SeatInfo, SlotInfo, Slots, SlotState
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire import tensors
from sentinel_market.wire.tensors import encode
from verifier.agreement.log import Log
from verifier.context import SeatContext
from verifier.links import peer_client
from verifier.links.message_sizes import WITH_TENSORS
from verifier.links.worker_server import listen
from verifier.seat import Outside, Seat
from worker.compute import StageRunner
from worker.context import WorkerContext
from worker.session import SeatLink, Stream
from worker.worker import Worker

JOB_ID = 1
CHAIN_ID = 31337
CONTRACTS = {name: f"0x{index:040x}" for index, name in enumerate(("JobMarket", "ViolationCourt", "JobEscrow"), 1)}
PATIENCE_SECONDS = 600.0
"""With a seat that does not answer: here the machine is busy, and nobody is gone."""


@dataclass(frozen=True, kw_only=True)
class NodePlan:
    """What every process of one mode is told."""

    spec: JobSpec
    policy: Policy
    hashing: bool
    counts_traffic: bool
    ports: tuple[int, ...]
    home: Path

    def names(self) -> list[str]:
        """Of all processes."""
        spec = self.spec
        return [f"seat-{i}" for i in range(spec.seats.num)] + [f"worker-{i}" for i in range(spec.parallelism.num_slots)]

    def log(self, name: str) -> Path:
        return self.home / f"{name}.log"


def key_of(name: str) -> HotKey:
    """A key for a process of the benchmark; everybody can make it."""
    return HotKey(hashlib.sha256(f"sentinel-lab bench cost {name}".encode()).digest())


def _seats(spec: JobSpec) -> tuple[SeatInfo, ...]:
    return tuple(
        SeatInfo(index=i, account=key_of(f"seat-cold-{i}").address, hot_key=key_of(f"seat-{i}").address)
        for i in range(spec.seats.num)
    )


def _slots(spec: JobSpec) -> dict[int, SlotInfo]:
    return {
        i: SlotInfo(
            slot=i,
            nonce=1,
            account=key_of(f"worker-cold-{i}").address,
            hot_key=key_of(f"worker-{i}").address,
            state=SlotState.ACTIVE,
        )
        for i in range(spec.parallelism.num_slots)
    }


class _NoMoney:
    """What a seat asks of an escrow before it settles."""

    def money(self, job_id: int) -> Money:
        del job_id
        return Money(steps_posted=0, allowance=2**95, closes_at=0, closed=False)

    def now(self) -> int:
        return int(time.time())


class _Silence:
    """An Events port that nobody listens to."""

    def step(self, data: Mapping[str, object]) -> None: ...
    def verdict(self, data: Mapping[str, object]) -> None: ...
    def seat(self, data: Mapping[str, object]) -> None: ...


class _Costs:
    """Tells what a process has used so far."""

    def __init__(self, plan: NodePlan, line: Connection) -> None:
        self._line = line
        self._clock = Clock()
        self._waited = 0.0
        if not plan.hashing:
            leave_out()
        self._clock.count(hashing=plan.hashing)

    def mark(self, step: int, **more: object) -> None:
        """A worker's is sent when the weights of ``step`` come, a seat's before it waits."""
        spent = time.process_time() - self._waited
        self._line.send({"step": step, "process": spent, "clock": dict(self._clock.seconds), **more})

    async def may_begin(self) -> None:
        """Seats talk to each other while another mode has its turn; that is no part of a step."""
        before = time.process_time()
        await asyncio.to_thread(self._line.recv)
        self.waited(before)

    def waited(self, since: float) -> None:
        """What this process used since then, as ``time.process_time`` had it, was for nothing but to stay in touch."""
        self._waited += time.process_time() - since


class _Seat(Seat):
    costs: _Costs
    looks: dict[str, int]
    traffic: Counter[str]
    turns: dict[int, asyncio.Task[None]]

    async def ready_for_step(self) -> None:
        if self.step not in self.turns:  # a step can have several rounds
            self.turns[self.step] = asyncio.create_task(self._await_turn())
        await asyncio.shield(self.turns[self.step])
        await super().ready_for_step()

    async def _await_turn(self) -> None:
        await self.audits.settled()  # what the last step began is a part of it
        await self.holders.sending.ended()
        await self.gossip.flush()
        for name in ("suspects", "confirmations", "audits", "recomputes"):
            self.looks[name] = self.looks.get(name, 0) + int(getattr(self.driver.counters, name))
        replay = self.driver.replay_micros / 1e6
        self.costs.mark(self.step, sections=self.meter.seconds, replay=replay, looks=self.looks, traffic=self.traffic)
        await self.costs.may_begin()


def count_traffic(peers: Any, counts: Counter[str]) -> None:
    """Count a ``PeerClient``'s questions with their envelopes, and the answers. The framing of gRPC is left out."""
    call, announce = peers._call, peers._announce

    def count(question: pb.SeatMessage, size: int) -> None:
        kind = "tensor" if question.WhichOneof("kind") in WITH_TENSORS else "agreement"
        counts.update({f"{kind}_messages": 1, f"{kind}_bytes": size})

    def announced(account: str, question: pb.SeatMessage, body: bytes, boot: bytes) -> bytes:
        envelope: bytes = announce(account, question, body, boot)
        count(question, len(envelope) + len(body))
        return envelope

    async def answered(account: str, question: pb.SeatMessage, *rest: object) -> pb.SeatMessage:
        answer: pb.SeatMessage = await call(account, question, *rest)
        count(question, answer.ByteSize())
        return answer

    peers._call, peers._announce = answered, announced


class _Worker(Worker):
    costs: _Costs
    ready: float | None = None
    """The process's CPU time when it had the weights of a step, until somebody asks it for work."""

    def _task(self, link: SeatLink, stream: Stream, message: pb.ToWorker) -> None:
        if self.ready is not None:
            self.costs.waited(self.ready)
            self.ready = None
        super()._task(link, stream, message)

    def _weights(self, weights: pb.Weights) -> None:
        if weights.step > self.runner.step:
            self.costs.mark(weights.step)
        super()._weights(weights)
        self.ready = time.process_time()


def _end_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None, "a node is a process of the benchmark"
    parent.join()
    os._exit(1)


def run_node(plan: NodePlan, name: str, line: Connection) -> None:
    """One process: a seat or a worker, until it is told to stop or the benchmark ends, however it does."""
    gc.freeze()  # a collection would write to every page that is shared with the fork server
    threading.Thread(target=_end_with_parent, daemon=True).start()
    with plan.log(name).open("a") as file:
        logging.basicConfig(stream=file, level=logging.WARNING, force=True)
        torch.set_num_threads(1)
        keep_buffers()
        kind, _, number = name.partition("-")
        try:
            if kind == "seat":
                asyncio.run(_run_seat(plan, int(number), _Costs(plan, line)))
            else:
                _worker(plan, int(number), _Costs(plan, line)).run()
        except Fatal as error:
            logging.getLogger("cost").error("%s: %s", name, error)
            raise SystemExit(1) from None


def _endpoints(plan: NodePlan, spec: JobSpec) -> dict[str, str]:
    return {seat.account: f"127.0.0.1:{port}" for seat, port in zip(_seats(spec), plan.ports, strict=True)}


async def _run_seat(plan: NodePlan, index: int, costs: _Costs) -> None:
    peer_client.GONE_SECONDS = peer_client.SLOW_SECONDS = PATIENCE_SECONDS
    spec = plan.spec
    slots = _slots(spec)
    context = SeatContext(
        job_id=JOB_ID,
        spec=spec,
        key=key_of(f"seat-{index}"),
        deployment=Deployment(chain_id=CHAIN_ID, contracts=CONTRACTS),
        seats=_seats(spec),
        slots=slots,
        quorum=spec.seats.quorum,
        me=index,
        policy=plan.policy,
    )
    nothing: Any = _NoMoney()
    outside = Outside(
        slots=cast(Slots, nothing),
        court=cast(Court, nothing),
        escrow=cast(Escrow, nothing),
        blobs=cast(BlobStore, nothing),
        events=_Silence(),
        cheque_path=plan.home / f"cheque-seat-{index}.json",
    )
    home = plan.home / f"seat-{index}"
    with closing(Log(home)) as log:
        log.set_complete_from(0)
    seat = _Seat(context, bench_corpus(spec.model), outside, _endpoints(plan, spec).get, home, lambda: slots)
    seat.costs, seat.looks, seat.traffic, seat.turns = costs, {}, Counter(), {}
    if plan.counts_traffic:
        count_traffic(seat.peers, seat.traffic)
    await seat.start(*listen("127.0.0.1", plan.ports[index]))
    await seat.run()


def _worker(plan: NodePlan, slot: int, costs: _Costs) -> Worker:
    spec = plan.spec
    config, stages = spec.model, spec.parallelism.stages
    stage = slot // spec.parallelism.replicas
    context = WorkerContext(
        job_id=JOB_ID,
        spec=spec,
        account=_slots(spec)[slot].account,
        cheque_path=plan.home / f"cheque-worker-{slot}.json",
        allowance=lambda: 2**95,
        slot=slot,
        nonce=1,
        key=key_of(f"worker-{slot}"),
        domain=Domain("JobMarket", "1", CHAIN_ID, CONTRACTS["JobMarket"]),
        seats=_seats(spec),
        quorum=spec.seats.quorum,
        shapes=frame_shapes(spec),
        state_dir=plan.home / f"worker-{slot}",
    )
    flat = init_flat(config, stage, stages, spec.seed)
    hashed = tensors.encoded_hash(encode(flat))  # whatever stands for the hash in this process
    worker = _Worker(context, StageRunner(config, stage, stages, JOB_ID), _endpoints(plan, spec).get, (flat, hashed))
    worker.costs = costs
    return worker
