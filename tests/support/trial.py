"""A job on a real chain with one frame of a worker, right or wrong, and everybody who may judge it."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import uvicorn

from sentinel_market.chain.job_escrow import PostedRecord
from sentinel_market.chain.job_market import JobTerms
from sentinel_market.chain.job_ports import ChainRoster
from sentinel_market.chain.local import free_port
from sentinel_market.chain.signing import sign
from sentinel_market.check import Verdict, VerdictKind
from sentinel_market.check.policy import check_policy
from sentinel_market.check.tolerance import Tolerance
from sentinel_market.coordinator import CoordinatorSettings, create_app
from sentinel_market.domain.cheque import Cheque
from sentinel_market.domain.ids import FORWARD
from sentinel_market.domain.job_spec import parse_job
from sentinel_market.domain.messages import AggregateCommitment, FrameCommitment, Signed
from sentinel_market.domain.step_record import StageSum, gradient_set_digest
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.evidence import Bundle, write_bundle
from sentinel_market.evidence.update import UpdateBundle, write_update_bundle
from sentinel_market.models.init import init_flat
from sentinel_market.models.jobs import optimizer_config
from sentinel_market.models.stage import Stage
from sentinel_market.ports import SlotInfo
from sentinel_market.wire.http_client import CoordinatorClient
from sentinel_market.wire.tensors import pair_hash, tensor_hash
from tests.support.localnet import TOKEN, Actor, LocalNet, signed_cheque, signed_votes
from tests.support.models import corpus_for, job_file

SPEC = parse_job(
    job_file(
        parallelism__stages=3,
        parallelism__replicas=1,
        seats__num=4,
        seats__quorum=3,
        market__budget="100",
        market__slot_stake="40",
        market__seat_stake="50",
        market__planned_seconds=100,
    )
)
ACCUSED = 1
"""The slot in the middle."""
PRIMARY = 1
"""The seat that makes the updates of stage 1."""
QUORUM = (0, 2, 3)
"""All seats but the primary."""


class Trial:
    """A job of three stages with a worker each, and four seats of which three are a quorum."""

    def __init__(self, net: LocalNet, seed: int) -> None:
        self.net = net
        self.submitter = submitter = net.actor(seed, tokens=200 * TOKEN)
        self.reader = submitter.cold
        _, job_id = submitter.cold.market.post_job(JobTerms.of(SPEC, now=self.reader.now(), params_version=1), "")
        assert job_id is not None
        self.job_id = job_id
        self.seats = [net.actor(seed + 11 + index, stake=100 * TOKEN) for index in range(4)]
        self.workers = [net.actor(seed + 1 + index, stake=60 * TOKEN) for index in range(3)]
        net.seat(job_id, *self.seats)
        self.slots: list[SlotInfo] = [
            ChainRoster(worker.hot).claim_slot(job_id, slot) for slot, worker in enumerate(self.workers)
        ]

    @property
    def accused(self) -> Actor:
        return self.workers[ACCUSED]

    def _sign(
        self, slot: int, step: int, given: bytes, output: torch.Tensor, weights: bytes
    ) -> Signed[FrameCommitment]:
        key, domain = self.workers[slot].hot_key, self.net.network.domain("JobMarket")
        nonce, seat = self.slots[slot].nonce, self.seats[0].account
        message = FrameCommitment(
            self.job_id, slot, nonce, seat, 9, 7 + step, step, 0, FORWARD, given, tensor_hash(output), weights
        )
        return sign(key, domain, message)

    def evidence(self, folder: Path, *, step: int, wrong: bool) -> tuple[bytes, bytes]:
        """Write a bundle about a forward of the accused that says VIOLATION in any case; its hash and the frame's."""
        config = SPEC.model
        flat = init_flat(config, ACCUSED, 3, SPEC.seed)
        module = Stage(config, ACCUSED, 3)
        module.load_flat(flat)
        torch.manual_seed(step)
        given = torch.randn(SPEC.training.microbatch_size, config.seq_len, config.dim)
        with torch.no_grad():
            true = module(given)
        claimed, weights = (-true if wrong else true), tensor_hash(flat)
        commitment = self._sign(ACCUSED, step, tensor_hash(given), claimed, weights)
        bundle = Bundle(
            domain=self.net.network.domain("JobMarket"),
            model=config,
            num_stages=3,
            num_replicas=1,
            commitment=commitment,
            upstream=(self._sign(0, step, bytes(32), given, bytes(32)),),
            policy=check_policy(SPEC),
            tolerance=Tolerance(),
            screening=Verdict(VerdictKind.SUSPECT, "a test"),
            verdict=Verdict(VerdictKind.VIOLATION, "the recompute disagrees"),
            input=given,
            output=claimed,
            recompute=-claimed,
            weights=flat,
        )
        hashed = write_bundle(folder, bundle, weights_directory=folder.parent / "weights")
        return hashed, commitment.digest

    def update(self, folder: Path, *, step: int, wrong: bool) -> tuple[bytes, bytes]:
        """The same about an update of the primary, which walks uphill if it is ``wrong``."""
        before = init_flat(SPEC.model, 1, 3, SPEC.seed)
        generator = torch.Generator().manual_seed(step)
        flat = torch.randn(before.shape, generator=generator)
        entries = (StageSum(ACCUSED, 9, 3, bytes(32), tensor_hash(flat), ()),)
        m = v = torch.zeros_like(before)
        seat, domain = self.seats[PRIMARY], self.net.network.domain("JobMarket")
        hashes = (tensor_hash(before), tensor_hash(before), pair_hash(tensor_hash(m), tensor_hash(v)), bytes(32))
        message = AggregateCommitment(self.job_id, 1, step, seat.account, gradient_set_digest(entries), *hashes)
        bundle = UpdateBundle(
            domain=domain,
            model=SPEC.model,
            num_stages=3,
            rule=SPEC.verification.aggregation,
            optimizer=optimizer_config(SPEC),
            commitment=sign(seat.hot_key, domain, message),
            entries=entries,
            sums=(flat,),
            m=m,
            v=v,
            weights=before,
            verdict=Verdict(VerdictKind.VIOLATION, "a test"),
        )
        after, *moments = map(tensor_hash, replace(bundle, sums=(-flat if wrong else flat,)).remade)
        signed = sign(seat.hot_key, domain, replace(message, new_weights=after, new_state=pair_hash(*moments)))
        bundle = replace(bundle, commitment=signed)
        return write_update_bundle(folder, bundle, weights_directory=folder.parent / "weights"), signed.digest

    def report(
        self,
        evidence: bytes,
        commitment: bytes,
        seats: tuple[int, ...] = QUORUM,
        kind: ViolationKind = ViolationKind.BAD_COMPUTE,
        slot: int = ACCUSED,
        keep: int = 0,
    ) -> bytes:
        """Some seats report the worker on a slot, or the primary; returns the case id."""
        court, accusation = self.seats[0].hot.court, self._accusation(commitment, kind, slot)
        case_id = court.case_id(*accusation)
        court.report(*accusation, keep, signed_votes(case_id, keep, evidence, {one: self.seats[one] for one in seats}))
        return case_id

    def complain(
        self,
        evidence: bytes,
        commitment: bytes,
        party: Actor,
        kind: ViolationKind = ViolationKind.BAD_COMPUTE,
        slot: int = ACCUSED,
    ) -> bytes:
        """One party complains of a worker, the primary, or the record whose id is ``commitment``; the case id."""
        return ChainRoster(party.hot).complain(*self._accusation(commitment, kind, slot), evidence)

    def _accusation(
        self, commitment: bytes, kind: ViolationKind, slot: int
    ) -> tuple[int, int, int, ViolationKind, bytes]:
        slot, nonce = (PRIMARY, 0) if kind.of_seat else (slot, self.slots[slot].nonce)
        return self.job_id, slot, nonce, kind, commitment

    def cheque(
        self, step: int, amounts: Mapping[str, int], seats: tuple[int, ...] = QUORUM, last: bool = False
    ) -> Cheque:
        """A signed record. The clock is moved until the pace cap admits it."""
        if self.reader.escrow.allowance(self.job_id) < sum(amounts.values()):
            self.net.chain.warp(SPEC.market.planned_seconds // 2)
        signers = {seat: self.seats[seat] for seat in seats}
        return signed_cheque(self.net.network, self.job_id, step, amounts, signers, last)

    def post(self, cheque: Cheque) -> PostedRecord:
        return self.reader.escrow.record(self.reader.escrow.post(cheque).event("RecordPosted"))


@contextmanager
def coordinator_of(net: LocalNet, folder: Path, **limits: Any) -> Iterator[CoordinatorClient]:
    """A coordinator that listens, in a thread of this process, with the job's spec."""
    port = free_port()
    settings = CoordinatorSettings(
        database=folder / "coordinator.db",
        blob_dir=folder / "blobs",
        chain_id=net.network.chain_id,
        contracts=net.network.contracts,
        events=net.client(),
        first_block=net.network.deployed_block,
        **limits,
    )
    server = uvicorn.Server(uvicorn.Config(create_app(settings), port=port, log_level="warning", ws="none"))
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    while not server.started:
        time.sleep(0.02)
    with CoordinatorClient(f"http://127.0.0.1:{port}") as client:
        client.put_spec(SPEC)
        client.put(corpus_for(SPEC.model).to_bytes())
        yield client
    server.should_exit = True
    thread.join(10)
