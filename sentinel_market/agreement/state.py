"""The state of a job: a pure function of its decided blocks. Integers and bytes only."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from blake3 import blake3

from sentinel_market.agreement.entries import RoundWork, convictions_in, said_of, to_stage_sum, update_of
from sentinel_market.chain.eip712 import Domain, digest
from sentinel_market.domain.cross_audit import CROSS_AUDIT_DIVISOR, AuditRecord
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.messages import StepRecord
from sentinel_market.domain.pay import SEAT_PAY_LAG, Payroll, last_step
from sentinel_market.domain.step_record import GENESIS, NONE, StepBody, WorkDone
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.records import make_record

MISSES_TO_LEAVE: Final = 3
"""A seat that misses so many steps in a row is away: it gets no microbatches, and no pay for them."""
STEPS_TO_RETURN: Final = 10
"""It is back when it has been present in so many steps."""
MANIFEST_VERSION: Final = 2


@dataclass(frozen=True, slots=True)
class Absence:
    """Of a seat that has not worked ``since`` a step. ``present``: steps in which it has shown itself while away."""

    since: int
    present: int = 0


@dataclass(frozen=True, kw_only=True)
class JobState:
    """All that the seats agree on before ``step``. Do not change ``audits`` or ``payroll``: ``apply`` copies them."""

    domain: Domain
    job_id: int
    spec: JobSpec
    accounts: tuple[str, ...]
    weights: tuple[bytes, ...]
    moments: tuple[bytes, ...]
    """For each stage, the hash of its weights and of its optimizer's moments."""
    audits: AuditRecord
    payroll: Payroll
    step: int = 0
    trained: int = 0
    """Steps that made an update. Those after them only complete audits and pay."""
    stop: pb.Stop | None = None
    """Why the training ended early."""
    last_team: tuple[int, ...] = ()
    """The team of the last update. It says who keeps the weights."""
    absences: Mapping[int, Absence] = field(default_factory=dict)
    convictions: tuple[pb.Quarantine, ...] = ()
    record: StepRecord | None = None
    """Of the step before, with its ``body`` and its ``pay``."""
    body: StepBody = field(default_factory=StepBody)
    pay: Mapping[str, int] = field(default_factory=dict)

    @property
    def training(self) -> bool:
        """Whether this step is to make an update."""
        return self.stop is None and self.trained < self.spec.training.steps

    @property
    def final_step(self) -> int:
        """After an early stop, records go on until the seats' pay has caught up."""
        last = last_step(self.spec)
        return last if self.stop is None else min(last, self.trained + SEAT_PAY_LAG - 1)

    @property
    def away(self) -> frozenset[int]:
        """Seats that get no microbatches in this step: for their absence, or for their faults."""
        absent = {seat for seat, one in self.absences.items() if self.step - one.since >= MISSES_TO_LEAVE}
        return frozenset(absent | {seat for seat, one in enumerate(self.accounts) if self.audits.is_barred(one)})

    @property
    def team(self) -> tuple[int, ...]:
        """The team of round 0."""
        return tuple(sorted(set(range(len(self.accounts))) - self.away))

    @property
    def proposers(self) -> tuple[int, ...]:
        """In the order of the rounds. The seats of the team take turns to be the first."""
        team = self.team
        first = self.step % max(1, len(team))
        return (*team[first:], *team[:first], *sorted(self.away))

    @property
    def manifest(self) -> bytes:
        """Names the present weights as a checkpoint of the step before. Canonical JSON."""
        step, stages = self.step - 1, [{"weights": one.hex()} for one in self.weights]
        epoch = step // self.spec.training.epoch_steps + 1
        content = {"version": MANIFEST_VERSION, "job": self.job_id, "step": step, "epoch": epoch, "stages": stages}
        return json.dumps(content, sort_keys=True, separators=(",", ":")).encode()


def apply(state: JobState, block_bytes: bytes) -> JobState:
    """The state after one more block. ``verifier.agreement.blocks`` says which blocks are valid."""
    spec, block = state.spec, pb.Block.FromString(block_bytes)
    work = RoundWork.of(state.step, block)
    dones, audits = work.newest_dones(), state.audits.copy()
    said = {state.accounts[seat]: said_of(done) for seat, done in dones.items()}
    audits.take(state.step, said, spec.audit_ppm(state.step - 1) // CROSS_AUDIT_DIVISOR)
    convicted = convictions_in(dones.values(), {one.commitment_hash for one in state.convictions})
    after = replace(state, step=state.step + 1, audits=audits, convictions=(*state.convictions, *convicted))

    checkpoint = False
    if stop := work.agreed_stop(spec.seats):
        after = replace(after, stop=stop)
        checkpoint = state.trained > 0 and state.body.checkpoint == NONE
    else:
        after = replace(after, absences=_absences(state, work))
    if updates := [update_of(one) for one in work.primary_updates()]:
        weights, moments = tuple(one.new_weights for one in updates), tuple(one.new_state for one in updates)
        after = replace(after, trained=after.step, last_team=work.team, weights=weights, moments=moments)
        checkpoint = not after.training or after.trained % spec.training.epoch_steps == 0

    sums = zip(block.accounts, map(to_stage_sum, work.sums()), strict=True)
    body = StepBody(
        previous=GENESIS if state.record is None else digest(state.domain, state.record),
        block=block_hash(block_bytes),
        work=tuple(WorkDone(account, one.slot, one.microbatches) for account, one in sums),
        new_weights=after.weights,
        new_states=after.moments,
        checkpoint=blake3(after.manifest).digest() if checkpoint else NONE,
    )
    payroll = state.payroll.copy()
    pay = payroll.take(body.work, audits.audited, audits.faults, state.away - set(work.team))
    record = make_record(state.job_id, state.step, body, pay, last=state.step == after.final_step)
    return replace(after, payroll=payroll, record=record, body=body, pay=pay)


def block_hash(block_bytes: bytes) -> bytes:
    """32 bytes: what the seats vote for."""
    return blake3(block_bytes).digest()


def _absences(state: JobState, work: RoundWork) -> dict[int, Absence]:
    found = {}
    for seat in sorted(set(range(len(state.accounts))) - set(work.team)):
        before = state.absences.get(seat, Absence(state.step))
        present = before.present + (seat in state.away and seat in work.dones)
        if present < STEPS_TO_RETURN or state.audits.is_barred(state.accounts[seat]):
            found[seat] = Absence(before.since, present)
    return found
