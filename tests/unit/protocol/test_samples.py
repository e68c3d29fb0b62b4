"""A swarm's samples, and what they cost in waits, fees, disk and time limits."""

from __future__ import annotations

from dataclasses import replace

import pytest

from sentinel_market.protocol.costs import fees
from sentinel_market.protocol.costs.storage import verifier_disk_bytes
from sentinel_market.protocol.job import JobSpec, RoundsSection, VerificationSection
from sentinel_market.protocol.rounds import audit_rate, max_record_seconds, max_stall_seconds
from sentinel_market.protocol.samples import count_samples, pay_wait_seconds, settling_seconds
from sentinel_market.protocol.settlement import MAX_SAMPLE_SECONDS
from tests.unit.protocol.support import make_spec

ROUND, REPLAY = 1000, 100


def make_swarm(num_rounds: int, *, per_record: int = 1, stages: int = 1, audit_seconds: int = REPLAY) -> JobSpec:
    return replace(
        make_spec(replicas=8, stages=stages, steps=8 * num_rounds),
        rounds=RoundsSection(steps=1, seconds=ROUND, audit_seconds=audit_seconds),
        verification=VerificationSection(samples_per_record=per_record),
    )


def test_a_single_replica_has_no_samples_and_a_swarm_no_draws() -> None:
    solo = make_spec()
    assert pay_wait_seconds(solo) == settling_seconds(solo) == count_samples(solo, 1) == 0
    assert audit_rate(solo) > audit_rate(make_swarm(10)) == 0


@pytest.mark.parametrize(
    ("num_rounds", "per_record", "seconds", "num_samples"),
    [
        pytest.param(200, 1, 20 * ROUND + REPLAY, 80, id="a tenth of the job"),
        pytest.param(20, 1, 8 * ROUND + REPLAY, 18 + 8, id="its turn"),
        pytest.param(20, 2, 4 * ROUND + 2 * REPLAY, 36 + 8, id="its turn among pairs"),
        pytest.param(3, 1, 3 * ROUND + 8 * REPLAY, 2 + 8, id="the end"),
    ],
)
def test_pay_waits_for(num_rounds: int, per_record: int, seconds: int, num_samples: int) -> None:
    spec = make_swarm(num_rounds, per_record=per_record)
    assert pay_wait_seconds(spec) == seconds
    assert count_samples(spec, 8) == num_samples


def test_a_long_job_pays_after_three_days() -> None:
    assert 0 < pay_wait_seconds(make_swarm(100_000)) - MAX_SAMPLE_SECONDS < 3 * ROUND


def test_settling_replays_all_stages_for_each_slot() -> None:
    assert settling_seconds(make_swarm(20, stages=3)) == 24 * 3 * REPLAY


def test_the_storage_fee_pays_for_the_settling() -> None:
    quick, slow = make_swarm(20), make_swarm(20, audit_seconds=2 * REPLAY)
    assert fees.storage_fee(slow, 1, 0, 10**18) == fees.storage_fee(quick, 1, 8 * REPLAY, 10**18)


def test_a_verifier_has_the_disk_for_four_samples_in_each_slot_and_those_of_four_records() -> None:
    spec = make_swarm(1000, per_record=8, stages=2)
    spec = replace(spec, model=replace(spec.model, layer_trained=10**8))
    sample_bytes = (4 + 1) * spec.model.trained_in_stage(stages=1)  # The weights in fp32, and an update of 8 bits.
    assert verifier_disk_bytes(spec) > (4 * 16 + 4 * 8) * sample_bytes


def test_time_limits_allow_for_the_samples_of_a_record() -> None:
    few, many = (make_swarm(20, per_record=count, stages=2) for count in (1, 6))
    assert max_stall_seconds(many) - max_stall_seconds(few) == 5 * 2 * REPLAY
    assert max_record_seconds(many, 0) - max_record_seconds(few, 0) == 5 * 2 * REPLAY


def test_time_limits_allow_for_the_wait_of_a_record_without_work() -> None:
    spec = make_swarm(20, audit_seconds=0)
    assert max_stall_seconds(spec) >= ROUND + spec.max_wait_seconds
    assert max_record_seconds(spec, 0) >= ROUND + spec.rounds.timeout_seconds
