"""The choice of a slot, and the switch to another job."""

import itertools
from contextlib import nullcontext
from dataclasses import replace

import pytest

from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import GAP, Job, LeaseId
from sentinel_market.protocol.rounds import RoundPlan, plan_round
from sentinel_market.protocol.status import SeenStatus
from sentinel_market.utils.errors import ConfigError
from testbed.machines import MACHINES
from testbed.shapes import llama_spec
from tests.unit.protocol.support import JOB, PARENT, first_leases, make_record, make_spec
from tests.unit.worker.support import VERIFIER, accepted_job, verifier_status
from worker.job_selection import (
    Opening,
    Standstill,
    choose_slot,
    describe_opening,
    find_standstill,
    require_worthwhile,
    should_switch,
)

NO_PLAN = plan_round(JOB, make_spec(), None, JOB)
MAX_WAIT_SECONDS = 100


def best_opening(job: Job, *statuses: SeenStatus, hourly_pay: int = 0) -> Opening:
    slot = choose_slot(job, None)
    assert slot is not None
    return describe_opening(job, slot, statuses, hourly_pay=hourly_pay)


def standstill(job: Job, slot: int, *statuses: SeenStatus, plan: RoundPlan = NO_PLAN) -> Standstill | None:
    return find_standstill(job, plan, job.holders[LeaseId(slot, 1)], statuses)


def switches(own: Standstill, other: Opening, *, has_left_before: bool = False) -> bool:
    return should_switch(own, other, max_wait_seconds=MAX_WAIT_SECONDS, has_left_before=has_left_before)


def test_a_deposit_above_that_of_the_network_is_refused() -> None:
    job = accepted_job()
    require_worthwhile(job, make_spec(), JobPolicy(), account="", grace_period=1200, max_deposit=job.terms.deposit)
    with pytest.raises(ConfigError, match="deposit"):
        require_worthwhile(
            job, make_spec(), JobPolicy(), account="", grace_period=1200, max_deposit=job.terms.deposit - 1
        )


@pytest.mark.parametrize(
    ("changes", "transfer"),
    [
        ({}, None),
        ({"max_bandwidth": 3 * 10**5}, "upload an update"),
        ({"grace_period": 2}, "upload an update"),
        ({"max_bandwidth": 3 * 10**6}, "catch up"),
        ({"data_bytes": 10**10}, "catch up"),
        ({"num_records": 1000}, "catch up"),
    ],
)
def test_a_job_whose_bytes_do_not_pass_the_link_in_its_times_is_refused(
    changes: dict[str, int], transfer: str | None
) -> None:
    case = {"max_bandwidth": 10**8, "grace_period": 1200, "data_bytes": 1, "num_records": 1} | changes
    spec = llama_spec("8B", quantization="nf4", seq_len=512, steps=100_000, local_steps=8)
    rounds = RoundsSection(steps=8, step_seconds=75, timeout_seconds=120, checkpoint_steps=100_000)
    spec = replace(spec, rounds=rounds, data=replace(spec.data, size=case["data_bytes"]))
    job = replace(accepted_job(), rounds=case["num_records"])
    policy = JobPolicy(machine=MACHINES["24gb"], max_bandwidth=case["max_bandwidth"])

    with pytest.raises(ConfigError, match=transfer) if transfer else nullcontext():
        require_worthwhile(
            job, spec, policy, account="", grace_period=case["grace_period"], max_deposit=job.terms.deposit
        )


def test_work_that_can_start_comes_first_and_otherwise_all_workers_agree() -> None:
    openings = [
        best_opening(accepted_job([0, 2], stages=3, number=6), hourly_pay=2),
        best_opening(accepted_job(number=5), hourly_pay=1),
        best_opening(accepted_job([1], stages=3, number=3), hourly_pay=3),
        best_opening(accepted_job(stages=2, number=4), hourly_pay=9),
        best_opening(accepted_job(stages=3, number=2), hourly_pay=9),
        best_opening(accepted_job(number=1), verifier_status("queued"), hourly_pay=9),
    ]
    assert all(better.order < worse.order for better, worse in itertools.pairwise(openings))


def test_only_spare_and_queued_workers_stand_still() -> None:
    job = accepted_job([0, 1, 2], stages=2, replicas=2)
    assert [standstill(job, slot) is None for slot in range(3)] == [True, True, False]
    spec = make_spec(stages=2, replicas=2)
    plan = plan_round(JOB, spec, make_record((*first_leases(2, 1, 0), GAP), (0, 0)), PARENT)
    assert [standstill(job, slot, plan=plan) is None for slot in range(3)] == [False, True, True]
    abandoned = standstill(accepted_job([2], stages=2, replicas=2), 2, plan=plan)
    assert abandoned is not None
    assert abandoned.missing == 1
    assert abandoned.waiting == 1
    queued = standstill(accepted_job([0]), 0, verifier_status("queued"))
    assert queued is not None
    assert queued.missing == 0


def test_a_queued_worker_leaves_only_for_work_that_another_verifier_can_start() -> None:
    own = Standstill(number=1, missing=0, waiting=2, full_verifier=VERIFIER)
    job = accepted_job(number=2)
    assert switches(own, best_opening(job))
    assert not switches(own, best_opening(accepted_job(stages=2, number=2)))
    assert not switches(own, describe_opening(job, 0, (), hourly_pay=0, full_verifier=own.full_verifier))


def test_a_worker_moves_when_the_other_one_does_not() -> None:
    own, other = Standstill(number=1, missing=1, waiting=1), Opening(number=2, missing=1, waiting=1)
    assert not switches(own, other)
    assert switches(replace(own, seconds=MAX_WAIT_SECONDS), other)


def test_a_job_that_was_left_draws_the_worker_back_only_to_start() -> None:
    own = Standstill(number=2, missing=2, waiting=2)
    assert switches(own, Opening(number=1, missing=1, waiting=1), has_left_before=True)
    assert not switches(own, Opening(number=1, missing=2, waiting=1), has_left_before=True)


@pytest.mark.parametrize("num_workers", [1, 2, 3])
def test_workers_that_all_move_at_once_start_a_job_if_they_are_enough_and_else_come_to_rest(num_workers: int) -> None:
    for stages in itertools.product((1, 2, 3, 4), repeat=3):
        for start in itertools.combinations_with_replacement(range(3), num_workers):
            places = list(start)
            for _ in range(4):
                counts = [places.count(number) for number in range(3)]
                if has_started := any(count >= needed for count, needed in zip(counts, stages, strict=True)):
                    break
                openings = [Opening(number=n, missing=stages[n] - counts[n], waiting=counts[n]) for n in range(3)]
                before = list(places)
                for worker, place in enumerate(before):
                    own = Standstill(number=place, missing=openings[place].missing, waiting=counts[place])
                    better = [other for other in openings if other.number != place and switches(own, other)]
                    places[worker] = min(better, key=lambda other: other.order).number if better else place
            assert has_started or (num_workers < min(stages) and places == before), (stages, start)


def test_a_worker_takes_the_emptiest_stage() -> None:
    job = accepted_job([0, 1, 2], stages=2, replicas=3)

    assert {choose_slot(job, None) for _ in range(50)} == {3, 5}
    assert [choose_slot(job, only_slot) for only_slot in (4, 0)] == [4, None]


def test_a_job_below_its_minimum_stands_still_and_draws_no_worker_from_an_equal_one() -> None:
    job = accepted_job([0, 9, 20], replicas=64)
    own = find_standstill(job, NO_PLAN, job.holders[LeaseId(9, 1)], (), min_replicas=8)
    assert own is not None
    assert (own.missing, own.waiting) == (5, 3)

    other = describe_opening(replace(job, number=job.number + 1), 1, (), hourly_pay=0, min_replicas=8)
    assert (other.missing, other.waiting) == (5, 3)
    assert not switches(own, other)
    assert find_standstill(job, NO_PLAN, job.holders[LeaseId(9, 1)], (), min_replicas=3) is None
