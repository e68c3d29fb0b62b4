"""The state of a job as a function of its blocks. Nothing there checks a signature, so these blocks have none."""

from __future__ import annotations

import random
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import replace
from itertools import accumulate

import pytest
from blake3 import blake3

from sentinel_market.agreement.state import JobState, apply
from sentinel_market.chain.eip712 import Domain
from sentinel_market.domain.assignment import keepers_of
from sentinel_market.domain.cross_audit import AuditRecord, FaultKind, Outcome, secret_hash
from sentinel_market.domain.false_record import SignedPay, why_false
from sentinel_market.domain.job_spec import parse_job
from sentinel_market.domain.messages import AggregateCommitment, RoundMessage, Signed, StageGradient, Typed
from sentinel_market.domain.pay import Payroll
from sentinel_market.domain.step_record import NONE
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import SIGNATURE_BYTES, to_wire
from tests.support.models import job_file

STEPS = 20
SPEC = parse_job(
    job_file(
        parallelism__stages=1,
        seats__num=4,
        seats__quorum=3,
        training__steps=STEPS,
        training__epoch_steps=5,
        training__microbatches=4,
        verification__warmup_audit_ppm=1_000_000,
    )
)
WORKER, *SEATS = (f"0x{number:040}" for number in range(1, 6))
ALL, THREE = (0, 1, 2, 3), (0, 1, 2)


def first() -> JobState:
    return JobState(
        domain=Domain("JobMarket", "1", 1, WORKER),
        job_id=1,
        spec=SPEC,
        accounts=tuple(SEATS),
        weights=(NONE,),
        moments=(NONE,),
        audits=AuditRecord(1),
        payroll=Payroll(SPEC, SEATS),
    )


def hashed(*name: object) -> bytes:
    return blake3(repr(name).encode()).digest()


def unsigned(message: Typed) -> bytes:
    return to_wire(Signed(message, b"", bytes(SIGNATURE_BYTES), ""))


def entry(step: int, seat: int, body: pb.EntryBody) -> pb.Entry:
    return pb.Entry(seat=seat, signed=unsigned(RoundMessage(1, step, 0, 1, 0, NONE)), body=body.SerializeToString())


def block(state: JobState, present: Sequence[int], *, audits: bool = False, faults: Sequence[pb.Fault] = ()) -> bytes:
    """Seats that are away work only where the others are no quorum."""
    step, team = state.step, [seat for seat in present if seat not in state.away]
    made = pb.Block(team=team if len(team) >= 3 else present)
    for seat in present:
        secret, before = hashed(seat, step), hashed(seat, step - 1)
        done = pb.Done(secret_hash=secret_hash(secret), last_secret=before, faults=faults)
        if audits and state.training:
            done.leaf_digests.extend(hashed(seat, step, frame) for frame in range(2))
        for draw in state.audits.draws.get(step - 2, ()):
            done.audited.add(step=draw.step, subject=draw.subject, outcome=Outcome.AGREES)
        made.entries.append(entry(step, seat, pb.EntryBody(done=done)))
    if state.training:
        made.accounts.append(WORKER)
        gradient = unsigned(StageGradient(1, 0, 1, SEATS[0], 1, 1, step, NONE, 4, NONE, NONE))
        for seat in keepers_of(0, tuple(made.team), 4):
            result = AggregateCommitment(1, 0, step, SEATS[seat], NONE, NONE, hashed(step), NONE, hashed("m", step))
            update = pb.Aggregate(signed=unsigned(result), sums=[pb.StageSum(signed=gradient, microbatches=range(4))])
            made.entries.append(entry(step, seat, pb.EntryBody(update=update)))
    return made.SerializeToString()


def stop_block(state: JobState) -> bytes:
    body = pb.EntryBody(stop=pb.Stop(reason=pb.Stop.DIVERGED))
    return pb.Block(team=state.team, entries=[entry(state.step, seat, body) for seat in (0, 1)]).SerializeToString()


def after(state: JobState, steps: int, present: Sequence[int] = ALL) -> JobState:
    for _ in range(steps):
        assert state.record is None or not state.record.last
        state = apply(state, block(state, present))
    return state


def final_pay(state: JobState, present: Sequence[int] = ALL) -> list[int]:
    """Of the worker, then of each seat."""
    state = after(state, state.final_step + 1 - state.step, present)
    assert state.record is not None and state.record.last
    return [state.pay.get(account, 0) for account in (WORKER, *SEATS)]


def pay_for(steps: int, steps_of_seat_3: int) -> list[int]:
    relay = SPEC.market.relay_price
    return [4 * steps * SPEC.market.price_per_microbatch, *[steps * relay] * 3, steps_of_seat_3 * relay]


def history(seed: int) -> tuple[list[bytes], list[JobState]]:
    """A whole job with absences, audits and faults. Half of them stop early."""
    draw, state, blocks, states = random.Random(seed), first(), [], []
    present, stop = list(ALL), draw.randrange(STEPS) if seed % 2 else None
    while state.step <= state.final_step:
        if draw.random() < 0.25:
            present = sorted(draw.sample(ALL, draw.choice((3, 4))))
        fault = pb.Fault(kind=draw.choice(list(FaultKind)), seat=SEATS[3], step=max(0, state.step - 2), subject=NONE)
        faults = [fault] if draw.random() < 0.15 else []
        blocks.append(stop_block(state) if state.step == stop else block(state, present, audits=True, faults=faults))
        states.append(state := apply(state, blocks[-1]))
    return blocks, states


def test_a_block_leaves_the_state_before_it_unchanged() -> None:
    state = first()
    for one in history(0)[0]:
        before, following = deepcopy(state), apply(state, one)
        assert vars(state.payroll) == vars(before.payroll)
        assert state == replace(before, payroll=state.payroll)
        state = following
    assert state.audits.audited and state.audits.faults


@pytest.mark.parametrize("seed", range(12))
def test_a_replay_gives_the_same_records_and_none_is_false(seed: int) -> None:
    blocks, states = history(seed)
    _, *replayed = accumulate(blocks, apply, initial=first())
    assert [one.record for one in replayed] == [one.record for one in states]
    records = [SignedPay(one.step - 1, one.pay, frozenset(ALL), frozenset({(WORKER, 0)})) for one in states]
    assert {why_false(SPEC, SEATS, one, records) for one in records} == {None}


def test_a_seat_is_away_after_three_misses_in_a_row_and_back_after_ten_steps() -> None:
    state = after(after(after(first(), 2, THREE), 1), 2, THREE)
    assert state.team == ALL
    state = after(state, 1, THREE)
    assert state.team == THREE and state.proposers[-1] == 3
    state = after(after(state, 9), 1, THREE)
    assert state.away == {3}, "only steps in which it is present count"
    assert after(state, 1).team == ALL


def test_nobody_is_paid_for_the_share_of_a_seat_that_is_away() -> None:
    assert final_pay(after(first(), 2, THREE)) == pay_for(STEPS, STEPS)
    assert final_pay(after(first(), 3, THREE)) == pay_for(STEPS, STEPS - 10)
    assert final_pay(first(), THREE) == pay_for(STEPS, 3)


@pytest.mark.parametrize(("steps", "checkpoint"), [(0, False), (2, True), (5, False), (STEPS - 1, True)])
def test_a_stop_keeps_the_weights_and_pays_the_finished_steps(steps: int, checkpoint: bool) -> None:
    """After 5 steps the epoch has ended, so these weights are a checkpoint already."""
    before = after(first(), steps)
    state = apply(before, stop_block(before))
    assert not state.training and (state.trained, state.weights) == (steps, before.weights)
    assert state.body.checkpoint == (blake3(state.manifest).digest() if checkpoint else NONE)
    assert final_pay(state) == pay_for(steps, steps)
