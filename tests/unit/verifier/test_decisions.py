"""Which jobs a verifier accepts and serves, whom it blames for a wait, and when it judges a case."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import Job, Report
from sentinel_market.protocol.messages import RulingMessage
from sentinel_market.utils.errors import ConfigError
from sentinel_market.verification.cases import Case
from tests.unit.protocol.support import JOB, make_spec
from tests.unit.worker.support import CONTACT_SECONDS, FIRST, accepted_job, worker_address, worker_status
from verifier.acceptance import require_fair_terms, require_room
from verifier.capacity import Candidate, Resources, choose_jobs
from verifier.judging import count_turns
from verifier.timeouts import LEFT, LOST_CONTACT, TOO_SLOW, Deadline, WorkerClocks, find_deadline, find_liable

ROUNDS = RoundsSection(steps=10, step_seconds=300, timeout_seconds=120)


@pytest.mark.parametrize(
    ("state", "age", "waited", "has_left", "expected"),
    [
        ("working", 5, 100, False, Deadline(320, TOO_SLOW)),
        ("working", 70, 70, False, Deadline(-10, LOST_CONTACT)),
        ("working", 500, 10, False, Deadline(50, LOST_CONTACT)),  # The time before the wait does not count.
        ("working", 5, 100, True, Deadline(260, LEFT)),
        ("skipping", 5, 10, True, Deadline(0, LEFT)),
    ],
)
def test_silence_ends_a_wait_long_before_slowness(
    state: str, age: int, waited: int, has_left: bool, expected: Deadline
) -> None:
    status = worker_status(state, age=age)
    assert expected == find_deadline(
        ROUNDS, status, waited=waited, delay=waited, has_left=has_left, contact_seconds=CONTACT_SECONDS
    )


def test_a_worker_gets_a_new_contact_period_after_the_verifier_was_away() -> None:
    job, clocks = accepted_job([0]), WorkerClocks(ROUNDS, CONTACT_SECONDS)
    clocks.add_wait(FIRST, "message", 59)
    assert clocks.deadline(job.holders[FIRST], "message", (), has_left=False).seconds_left == 1

    clocks.observe(job, is_watching=False)

    assert clocks.deadline(job.holders[FIRST], "message", (), has_left=False).seconds_left == CONTACT_SECONDS


def test_only_the_first_to_leave_a_replica_is_liable_and_nobody_in_a_closed_job() -> None:
    staffed = accepted_job([0, 1, 2], stages=3)
    first, second, third = staffed.holders.values()
    members = [replace(first, ends_at=995), replace(second, ends_at=996), third]
    everybody, deserted = set(staffed.holders), accepted_job([2], stages=3)

    assert find_liable([first, second, third], staffed, everybody) == everybody
    assert find_liable(members, deserted, everybody) == {first.id}
    assert find_liable(members, deserted, {third.id}) == set()
    assert find_liable([first, second, third], replace(staffed, closes_at=999), everybody) == set()


def candidate(number: int, size: int, *, is_training: bool = False) -> Candidate:
    demand = Resources(host_bytes=size)
    return Candidate(job_id=str(number), demand=demand, position=(number, number), is_training=is_training)


def test_capacity_is_no_count_of_jobs_and_small_jobs_do_not_overtake_a_large_one() -> None:
    capacity = Resources(host_bytes=20)
    assert len(choose_jobs([candidate(number, 1) for number in range(30)], capacity)) == 20
    assert choose_jobs([candidate(3, 1), candidate(2, 15), candidate(1, 10)], capacity) == ["1"]
    assert choose_jobs([candidate(1, 15), candidate(2, 10, is_training=True)], capacity) == ["2"]


def test_a_job_is_refused_if_it_never_fits_or_the_queue_outlasts_it() -> None:
    small, large = Resources(gpu_bytes=1), Resources(gpu_bytes=2)
    require_room(small, small, backlog_seconds=10, seconds_left=10)
    with pytest.raises(ConfigError, match="GPU memory"):
        require_room(large, small, backlog_seconds=0, seconds_left=10)
    with pytest.raises(ConfigError, match="deadline"):
        require_room(small, small, backlog_seconds=11, seconds_left=10)


def test_a_job_whose_workers_could_stall_it_too_cheaply_is_refused() -> None:
    def check(job: Job, **changes: Any) -> None:
        terms = replace(job.terms, highest_price=1000, stake=10_000, **changes)
        require_fair_terms(make_spec(stages=2), terms, hourly_price=0, paid_seconds=0, gas_price=0, min_deposit=1)

    check(accepted_job(stages=2), deposit=2500)
    with pytest.raises(ConfigError, match="deposit"):
        check(accepted_job(stages=2), deposit=100)


VERIFIERS = [worker_address(number) for number in range(5)]


def find_turns(*outcomes: Any, with_class: tuple[str, ...] = ()) -> list[int | None]:
    """Return the turns of all verifiers in a case that the first has reported, and on which the next have ruled."""
    report = Report(job=JOB, accused=FIRST, key=VERIFIERS[0], reporter=VERIFIERS[0], violation=JOB, evidence=JOB)
    rulings = tuple(
        RulingMessage(job=JOB, case=JOB, verifier=verifier, outcome=outcome, result=None, reason="", signature=None)
        for verifier, outcome in zip(VERIFIERS[1:], outcomes, strict=False)
    )
    case = Case(JOB, report, "", rulings, None)
    return [
        count_turns(case, account, admitted=VERIFIERS, with_class=with_class, countersignatures=1)
        for account in VERIFIERS
    ]


def test_judges_take_turns_until_a_report_is_upheld_or_two_have_refused_it() -> None:
    assert sorted(turn for turn in find_turns() if turn is not None) == [0, 1, 2, 3]
    for number in range(1, 5):
        assert find_turns(with_class=(VERIFIERS[number],))[number] == 0
    after_refusal = find_turns("refused")
    assert (after_refusal[:2], set(after_refusal[2:])) == ([None, None], {0, 1, 2})
    assert find_turns("upheld") == find_turns("refused", "undecided") == [None] * 5
