"""Which posted records are false, and that those of an honest seat never are."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import pytest

from sentinel_market.domain.cross_audit import Fault, FaultKind
from sentinel_market.domain.false_record import SignedPay, why_false
from sentinel_market.domain.job_spec import parse_job
from sentinel_market.domain.pay import Payroll, last_step, most_seat_pay, most_stage_pay
from sentinel_market.domain.step_record import WorkDone
from tests.support.models import job_file

SPEC = parse_job(job_file(parallelism__stages=3, parallelism__replicas=2, training__steps=20, training__epoch_steps=20))
SEATS = [f"seat-{index}" for index in range(SPEC.seats.num)]
WORKERS = frozenset({("ann", 0), ("bob", 1), ("eve", 2)})
STEP = most_stage_pay(SPEC, 0, 0)


def record(step: int, signers: tuple[int, ...] = (0, 1, 2), **amounts: int) -> SignedPay:
    return SignedPay(step, amounts, frozenset(signers), WORKERS)


def judged(one: SignedPay, *others: SignedPay) -> str:
    return why_false(SPEC, SEATS, one, [one, *others]) or "true"


@pytest.mark.parametrize("seed", range(20))
def test_no_record_of_an_honest_seat_is_false(seed: int) -> None:
    """Workers change stages and repeat work; seats audit in bursts and are charged for faults."""
    draw, payroll = random.Random(seed), Payroll(SPEC, SEATS)
    audited, faults, claims, records = Counter[str](), list[Fault](), set[tuple[str, int]](), []
    holders, everything = {slot: f"worker-{slot}" for slot in range(6)}, tuple(range(SPEC.training.microbatches))
    for step in range(last_step(SPEC) + 1):
        if draw.random() < 0.2:
            holders[draw.randrange(6)] = f"worker-{draw.randrange(9)}"
        claims |= {(account, slot) for slot, account in holders.items()}
        work = [WorkDone(account, slot, everything) for slot, account in holders.items() if draw.random() < 0.9]
        audited[draw.choice(SEATS)] += draw.choice((0, 1, 500))
        if draw.random() < 0.2:
            faults.append(Fault(draw.choice(list(FaultKind)), draw.choice(SEATS), max(0, step - 3), bytes(32)))
        amounts = payroll.take(work if step < SPEC.training.steps else (), audited, faults)
        records.append(SignedPay(step, amounts, frozenset(range(4)), frozenset(claims)))
    assert {judged(one, *records) for one in records} == {"true"}


def test_one_base_unit_for_a_stranger_makes_a_record_false() -> None:
    assert "who is no worker or verifier" in judged(record(5, stranger=1))


def test_the_workers_of_a_stage_share_what_its_steps_cost() -> None:
    assert judged(record(1, ann=STEP, bob=STEP)) == "true"
    assert "go to ann, bob" in judged(record(1, ann=STEP, bob=STEP + 1))
    assert "go to ann, bob" in judged(record(10**9, ann=20 * STEP + 1)), "steps that the job does not have pay nothing"


def test_a_seat_has_a_limit_of_its_own() -> None:
    most = most_seat_pay(SPEC, 1, 15)
    assert judged(replace(record(15), amounts={"seat-1": most})) == "true"
    assert "go to seat-1" in judged(replace(record(15), amounts={"seat-1": most + 1}))


@pytest.mark.parametrize(
    "second",
    [record(6, ann=STEP - 1), record(6, ann=STEP, bob=STEP + 1), record(5, ann=STEP, eve=1), record(4, ann=STEP + 1)],
    ids=["a leaf shrinks", "leaves grow too fast", "same step", "an earlier one pays more"],
)
def test_a_contradiction_convicts_only_where_all_signers_signed_both(second: SignedPay) -> None:
    first = record(5, (0, 1, 2, 3), ann=STEP)
    assert judged(second) == "true"
    assert "also signed a record of step 5" in judged(second, first)
    assert judged(first, second) == "true", "seat 3 may be honest"
