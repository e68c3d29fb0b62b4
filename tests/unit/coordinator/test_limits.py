"""The limits leave room for all that honest parties send."""

from dataclasses import replace
from pathlib import Path

import pytest

from sentinel_market.coordinator.settings import CoordinatorSettings
from sentinel_market.coordinator.storage.limits import (
    Role,
    compute_storage_limits,
    max_message_bytes,
)
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.costs.fees import storage_fee
from sentinel_market.protocol.costs.storage import (
    StoragePlan,
    Usage,
    checkpoint_bytes,
    find_storage_excess,
    plan_storage,
)
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.market import MAX_SLOTS, LeaseId, Report, RoundRecord, Work
from sentinel_market.protocol.messages import (
    MAX_EMA_POINTS,
    MAX_FINDINGS,
    MAX_WORKER_CURVES,
    EmaHistory,
    Finding,
    Reason,
    ReplayProof,
    ReportMessage,
    RoundMessage,
    RulingMessage,
    WorkerCheck,
    encode_ema_value,
    sign_message,
)
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.verification.proofs import make_proof
from testbed.small_job import DIGEST, make_spec, make_terms, make_update

SETTINGS = CoordinatorSettings(directory=Path())
ADDRESS = "0x" + "a" * 40
SENTENCE = '"' * 1000


@pytest.mark.parametrize(("stages", "replicas"), [(1, 1), (2, 8), (1, 176)])
def test_the_largest_message_of_each_kind_fits(stages: int, replicas: int) -> None:
    terms = make_terms(make_spec(stages=stages, replicas=replicas, steps=5000))
    num_slots = stages * replicas
    leases = (LeaseId(MAX_SLOTS - 1, 2**32 - 1),) * num_slots
    record = RoundRecord(
        job=DIGEST,
        parent=DIGEST,
        work=tuple(Work(**vars(lease), steps=2**32 - 1, newest_update=DIGEST) for lease in leases),
        checkpoint=DIGEST,
        roster=leases,
        cursors=(2**32 - 1,) * replicas,
        dropped=leases,
        faulty=leases,
        last=False,
    )
    lowest = encode_ema_value(-1e30)
    points = ((2**32 - 1, lowest, lowest, lowest),) * MAX_EMA_POINTS
    ema = EmaHistory(stage=2**16 - 1, tensor="t" * 24, metric="m" * 24, is_logarithm=False, points=points)
    curve = ema.model_copy(update={"points": points[: max(1, MAX_EMA_POINTS // (MAX_WORKER_CURVES * num_slots))]})
    finding = Finding(
        accused=leases[0],
        replica=2**16 - 1,
        cursor=2**32 - 1,
        trigger=max(Trigger, key=len),
        details=SENTENCE,
        reason=SENTENCE,
        ema=ema,
    )
    reason = Reason(cause=max(Cause, key=len), details=SENTENCE)
    report = Report(job=DIGEST, accused=leases[0], key=ADDRESS, reporter=ADDRESS, violation=DIGEST, evidence=DIGEST)
    update = make_update(2**32 - 1, 2**53 - 1).model_copy(update={"audit_key": ADDRESS, "grad_norm": 2**53 - 1})
    key = SigningKey(b"k" * 32)
    messages = [
        update,
        make_proof(ADDRESS, sign_message(key, update), key),
        RoundMessage(
            job=DIGEST,
            record=record,
            flagged=(MAX_SLOTS - 1,) * replicas,
            left_out=(MAX_SLOTS - 1,) * replicas,
            drops=(reason,) * num_slots,
            findings=(finding,) * min(num_slots, MAX_FINDINGS),
            failure=reason,
            checks=(WorkerCheck(worker=leases[0], strikes=3, curves=(curve,) * MAX_WORKER_CURVES),) * num_slots,
        ),
        ReportMessage(job=DIGEST, report=report, signature="0" * 130, finding=finding),
        RulingMessage(
            job=DIGEST,
            case=DIGEST,
            verifier=ADDRESS,
            outcome="undecided",
            proof=ReplayProof(address=ADDRESS, signature="0" * 130),
            reason=SENTENCE,
            signature="0" * 130,
        ),
    ]
    for message in messages:
        assert len(message.to_bytes()) <= max_message_bytes(message.kind, terms)


@pytest.mark.parametrize("with_file", [True, False])
def test_the_limits_of_all_present_parties_fit_in_the_operators_cap(with_file: bool) -> None:
    spec = make_spec(stages=2, replicas=88, steps=1_000_000, batch_size=4096)
    terms = make_terms(spec)
    counts = {Role.SUBMITTER: 1, Role.VERIFIER: 1, Role.WORKER: 176 + 3}
    total = Usage(0, 0)
    for role, count in counts.items():
        limits = compute_storage_limits(role, terms, spec if with_file else None, settings=SETTINGS, is_accepted=True)
        total += Usage(count * limits.party.size, count * limits.party.messages)
    assert total.fits(Usage(SETTINGS.max_job_bytes, SETTINGS.max_job_messages))


def make_70b_spec(
    *, steps: int, stages: int = 1, bits: int = 8, local_steps: int = 8, keep_history: bool = False
) -> JobSpec:
    """Return a job with the shapes of Llama-3.3-70B and an adapter of rank 16, in steps of 16,384 tokens."""
    shapes = {"dim": 8192, "num_layers": 80, "vocab_size": 128_256, "layer_weights": 858_243_072}
    model = ModelSection(name="70B", seq_len=512, layer_active_weights=858_243_072, layer_trained=2_588_672, **shapes)
    rounds = RoundsSection(
        steps=local_steps, seconds=672, step_seconds=840, checkpoint_steps=1120 // bits, keep_history=keep_history
    )
    training = {"steps": steps, "batch_size": 32, "microbatch_size": 1, "bits": bits, "precision": "bf16"}
    return make_spec(model=model, stages=stages, rounds=rounds, **training)


@pytest.mark.parametrize("steps", [600, 6000])
@pytest.mark.parametrize(("stages", "bits"), [(1, 8), (2, 8), (2, 4)])
@pytest.mark.parametrize("local_steps", [1, 8])
def test_a_70b_job_fits_in_the_default_caps(steps: int, stages: int, bits: int, local_steps: int) -> None:
    spec = make_70b_spec(steps=steps, stages=stages, bits=bits, local_steps=local_steps)
    terms, plan = make_terms(spec), plan_storage(spec)
    assert find_storage_excess(spec, SETTINGS.caps) is None
    assert (
        compute_storage_limits(Role.VERIFIER, terms, spec, settings=SETTINGS, is_accepted=True).party == plan.verifier
    )
    assert checkpoint_bytes(spec) < min(SETTINGS.max_blob_bytes, SETTINGS.max_unaccepted_job_bytes)


def test_a_job_stores_its_workers_updates_for_a_few_rounds_and_the_merged_ones_until_a_checkpoint() -> None:
    def plan(**rounds: int) -> StoragePlan:
        spec = make_70b_spec(steps=6000, local_steps=1)
        shape = replace(spec.parallelism, replicas=16)
        return plan_storage(replace(spec, parallelism=shape, rounds=replace(spec.rounds, **rounds)))

    update_bytes = 80 * 2_588_672
    often, rarely = plan(checkpoint_steps=100), plan(checkpoint_steps=200)
    assert 2 * update_bytes < often.worker.size == rarely.worker.size < 8 * update_bytes
    # Sixteen replicas need six more rounds for the longer interval, and the coordinator may hold two intervals.
    assert 12 * update_bytes < rarely.verifier.size - often.verifier.size < 14 * update_bytes
    assert plan(keep_history=True).worker.size > 6000 * update_bytes


def test_saved_checkpoints_are_planned_and_paid_for_30_days() -> None:
    plain = make_70b_spec(steps=6000)
    saving = replace(plain, training=replace(plain.training, save_steps=600))
    size = 10 * checkpoint_bytes(plain)
    # Each is kept with its merged update, which has 9 bits for the checkpoint's 64.
    growth = plan_storage(saving).verifier.size - plan_storage(plain).verifier.size
    assert growth == pytest.approx(size * (64 + 9) / 64, rel=1e-4)
    assert storage_fee(saving, 0, 10**9) - storage_fee(plain, 0, 10**9) >= 30 * size


def test_only_a_kept_history_makes_the_plan_grow_with_the_steps() -> None:
    def growth(*, keep_history: bool) -> float:
        short, long = (plan_storage(make_70b_spec(steps=steps, keep_history=keep_history)) for steps in (600, 6000))
        return long.total.size / short.total.size

    assert growth(keep_history=False) < 1.01
    assert growth(keep_history=True) > 5


def test_a_verifier_has_room_to_prove_every_update_of_long_rounds() -> None:
    spec = replace(make_spec(stages=2, steps=100_000), rounds=RoundsSection(steps=500, seconds=900, step_seconds=1))

    assert plan_storage(spec).verifier.messages > 200_000
