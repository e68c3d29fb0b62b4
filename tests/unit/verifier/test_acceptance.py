"""The terms and the capacity with which a verifier accepts a job, and the order of its queue."""

import math
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.protocol.costs import fees
from sentinel_market.protocol.job import AuditMode, RoundsSection, VerificationSection
from sentinel_market.protocol.limits import STALL_TIMEOUT_SECONDS
from sentinel_market.utils.errors import ConfigError
from testbed.machines import MACHINES
from tests.unit.protocol.support import make_spec
from tests.unit.worker.support import accepted_job
from verifier.jobs import acceptance
from verifier.jobs.acceptance import require_fair_terms, require_room
from verifier.jobs.capacity import Candidate, Resources, choose_jobs, queue_position


def candidate(number: int, size: int, *, is_training: bool = False) -> Candidate:
    demand = Resources(host_bytes=size)
    return Candidate(job_id=str(number), demand=demand, position=(number, number), is_training=is_training)


def test_capacity_is_no_count_of_jobs_and_small_jobs_do_not_overtake_a_large_one() -> None:
    capacity = Resources(host_bytes=20)
    assert len(choose_jobs([candidate(number, 1) for number in range(30)], capacity)) == 20
    assert choose_jobs([candidate(3, 1), candidate(2, 15), candidate(1, 10)], capacity) == ["1"]
    assert choose_jobs([candidate(1, 15), candidate(2, 10, is_training=True)], capacity) == ["2"]


def test_a_job_is_refused_if_it_never_fits() -> None:
    small, large = Resources(gpu_bytes=1), Resources(gpu_bytes=2)
    require_room(small, small)
    with pytest.raises(ConfigError, match="GPU memory"):
        require_room(large, small)


@pytest.mark.parametrize(("audit", "num_replays"), [("sample", 20), ("all", 100)])
@pytest.mark.parametrize("short", [None, "verifier_price", "start_fee", "timeout_seconds"])
def test_a_job_is_refused_if_it_pays_too_little_or_can_stall_for_too_long(
    short: str | None, audit: AuditMode, num_replays: int
) -> None:
    spec, costs = make_spec(stages=2), {"gas_price": 10**9, "hourly_price": 10**9}
    timeout = STALL_TIMEOUT_SECONDS + (short == "timeout_seconds")
    spec = replace(
        spec,
        training=replace(spec.training, steps=1000, local_steps=10),
        rounds=RoundsSection(steps=10, audit_seconds=100, timeout_seconds=timeout),
        verification=VerificationSection(audit=audit, num_audits=20),
    )
    price = fees.min_verifier_price(spec, **costs, busy_seconds=num_replays * 2 * 100 / 1000)
    least = {
        "verifier_price": fees.divide_up(4 * price, 5),
        "start_fee": fees.divide_up(4 * fees.min_start_fee(spec, **costs, start_seconds=0), 5),
    }
    terms = replace(accepted_job(stages=2).terms, **{name: least[name] - (name == short) for name in least})
    subject = {"verifier_price": "price of a step", "start_fee": "start fee"}.get(short, short)

    with pytest.raises(ConfigError, match=subject) if short else nullcontext():
        require_fair_terms(spec, terms, **costs)


@pytest.mark.parametrize(
    ("is_pool", "audit", "is_refused"), [(True, "sample", True), (False, "sample", False), (True, "all", False)]
)
def test_only_a_pools_job_that_can_record_false_steps_is_refused_without_slashing(
    monkeypatch: pytest.MonkeyPatch, is_pool: bool, audit: AuditMode, is_refused: bool
) -> None:
    for name in ("ChildProcess", "_download_inputs", "_find_model_marker", "_inspect"):
        monkeypatch.setattr(acceptance, name, Mock())
    monkeypatch.setattr(acceptance, "call_all", lambda _, function, *arguments, **__: [function(*arguments)])
    participant = Mock()
    participant.chain.network.slashes_in.return_value = False
    participant.chain.pools.find_pool_number.return_value = 1 if is_pool else None
    participant.coordinator.get_listings.return_value = []
    job, spec = (
        Mock(is_accepted=False, submitter=""),
        replace(make_spec(), verification=VerificationSection(audit=audit)),
    )
    policy = JobPolicy(machine=MACHINES["cpu"].model_copy(update={"classes": (spec.compute_class,)}))

    with pytest.raises(ConfigError, match="needs slashing") if is_refused else nullcontext():
        acceptance.inspect_job(participant, job, spec, policy)


def test_jobs_are_queued_by_the_time_at_which_their_first_replica_was_complete() -> None:
    job = accepted_job([0, 1, 2], stages=2, replicas=2)
    held = [replace(slot, newest=replace(slot.newest, claimed_at=10 + n)) for n, slot in enumerate(job.slots[:3])]
    job = replace(job, slots=(*held, job.slots[3]))

    assert queue_position(job) == (11, 1)
    assert queue_position(accepted_job([0], stages=2)) == (math.inf, 1)
    assert queue_position(replace(job, closes_at=0)) == (math.inf, 1)


@pytest.mark.parametrize(("eval_sequences", "is_refused"), [(80, False), (81, True)])
def test_a_job_may_evaluate_as_many_sequences_as_it_trains_on(eval_sequences: int, is_refused: bool) -> None:
    spec = make_spec(steps=10_000, round_steps=10)
    spec = replace(spec, training=replace(spec.training, batch_size=8, eval_steps=1, eval_sequences=eval_sequences))

    with pytest.raises(ConfigError, match="--eval-steps") if is_refused else nullcontext():
        require_fair_terms(spec, accepted_job().terms, gas_price=0, hourly_price=0)
