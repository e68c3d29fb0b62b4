"""The fold from step records to pay."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sentinel_market.domain.cross_audit import Fault, FaultKind
from sentinel_market.domain.job_spec import parse_job
from sentinel_market.domain.pay import Payroll, last_step, most_seat_pay, most_stage_pay, work_pay
from sentinel_market.domain.quote import most_audits, most_pay, stage_prices
from sentinel_market.domain.step_record import NONE, WorkDone
from sentinel_market.errors import ProtocolError
from tests.support.models import job_file

STEPS = 14
SPEC = parse_job(job_file(training__steps=STEPS, training__epoch_steps=7, parallelism__stages=2))
SEATS = ("s0", "s1", "s2", "s3")
"""Of six microbatches the first two seats drive two each."""
PRICES, RELAY, AUDIT = stage_prices(SPEC), SPEC.market.relay_price, SPEC.market.audit_price
WORK = (WorkDone("ann", 0, (0, 1, 2, 3, 4, 5)), WorkDone("bob", 3, (0, 1, 2, 3, 4, 5)))


def run(work: tuple[WorkDone, ...] = WORK, audits: int = 0, faults: tuple[Fault, ...] = ()) -> list[dict[str, int]]:
    payroll = Payroll(SPEC, SEATS)
    return [payroll.take(work * (step < STEPS), {"s0": audits}, faults) for step in range(last_step(SPEC) + 1)]


def test_a_microbatch_pays_once_however_often_it_is_listed() -> None:
    work = [WorkDone("ann", 0, (0, 1, 1)), WorkDone("ann", 0, (0,)), WorkDone("bob", 1, (1,))]
    assert work_pay(SPEC, work) == {"ann": 2 * PRICES[0] - PRICES[0] // 2, "bob": PRICES[0] // 2}
    assert not work_pay(SPEC, [WorkDone("ann", 0, (6,)), WorkDone("ann", 6, (0,))]), "the job has no such work"


def test_workers_are_paid_at_once_and_seats_ten_steps_later() -> None:
    records = run()
    assert records[0] == {"ann": 6 * PRICES[0], "bob": 6 * PRICES[1]}
    assert [one.get("s3", 0) // RELAY for one in records] == [0] * 10 + [1, 2, 3, 4, 5, 6, 7, STEPS]
    assert sum(records[-1].values()) == STEPS * 6 * (SPEC.market.price_per_microbatch + RELAY)


def test_a_seat_is_paid_only_for_microbatches_that_went_through_all_stages() -> None:
    last = run((WORK[0], WorkDone("bob", 3, (0, 1, 2, 5))))[-1]
    assert [last.get(seat, 0) // (STEPS * RELAY) for seat in SEATS] == [1, 2, 1, 0]


def test_cross_audits_are_paid_up_to_their_limit() -> None:
    for audits, paid in ((2, 2), (10**6, most_audits(SPEC, STEPS))):
        assert run(audits=audits)[-1]["s0"] == 2 * STEPS * RELAY + paid * AUDIT


def test_a_fault_costs_its_seat_the_step() -> None:
    records = run(faults=(Fault(FaultKind.UNREVEALED, "s3", 1, NONE),))
    assert [one["s3"] // RELAY for one in records[10:13]] == [1, 1, 2]
    assert records[-1] == run()[-1] | {"s3": (STEPS - 1) * RELAY}


def test_a_convict_keeps_its_leaf_of_the_record_before_the_offence() -> None:
    payroll = Payroll(SPEC, SEATS)
    for _ in range(3):
        payroll.take(WORK, {}, ())
    assert [payroll.keep("ann", step) for step in range(4)] == [6 * PRICES[0] * step for step in range(4)]
    assert payroll.keep("a newcomer", 2) == 0
    with pytest.raises(ProtocolError, match="before step 4"):
        payroll.keep("ann", 4)


SUMS = st.builds(
    lambda slot, nonce, microbatches: WorkDone(f"{slot // 3} {slot} {nonce}", slot, tuple(microbatches)),
    st.integers(0, 6),
    st.integers(0, 1),
    st.just(range(6)) | st.lists(st.integers(0, 7), max_size=8),
)
FAULTS = st.builds(Fault, st.sampled_from(FaultKind), st.sampled_from(SEATS), st.integers(0, STEPS), st.just(NONE))
ENTRIES = st.tuples(st.lists(SUMS, max_size=5), st.integers(0, 9), st.lists(FAULTS, max_size=1))


@given(st.lists(ENTRIES, min_size=last_step(SPEC) + 1, max_size=last_step(SPEC) + 1))
@settings(max_examples=40, deadline=None)
def test_no_history_lowers_a_leaf_or_outruns_the_bounds(history: list[tuple[list[WorkDone], int, list[Fault]]]) -> None:
    """The bounds are those that a record is called false by, and the one that the budget must cover."""
    one, other, audits, faults = Payroll(SPEC, SEATS), Payroll(SPEC, SEATS), 0, list[Fault]()
    records: dict[int, dict[str, int]] = {-1: {}}
    for step, (sums, more, found) in enumerate(history):
        work, audits, faults = sums * (step < STEPS), audits + more, faults + found
        records[step] = one.take(work, dict.fromkeys(SEATS, audits), faults)
        assert records[step] == other.take(work[::-1], dict.fromkeys(SEATS, audits), faults[::-1])
        assert sum(records[step].values()) <= most_pay(SPEC, min(step + 1, STEPS))
    for (since, old), (step, new) in itertools.combinations(records.items(), 2):
        gain = {account: new.get(account, 0) - old.get(account, 0) for account in (*old, *new, *SEATS)}
        assert min(gain.values()) >= 0
        assert all(gain[account] <= most_seat_pay(SPEC, seat, step, since) for seat, account in enumerate(SEATS))
        for stage in (0, 1):
            assert sum(gain[who] for who in gain if who[0] == str(stage)) <= most_stage_pay(SPEC, stage, step, since)
