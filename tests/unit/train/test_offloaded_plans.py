"""The plans of local steps that stream their trained layers, against traces at true width on the simulated device."""

from dataclasses import replace

import pytest

from lab.bench.offloading import (
    CARD_BYTES,
    make_pipeline_spec,
    make_spec,
    quoted_seconds,
    trace_stage_peak,
    trace_step,
    trace_whole_step,
)
from sentinel_market.estimates import memory
from sentinel_market.node.machine.memory import memory_plans
from sentinel_market.submitter.quoting.job_time import JobWorkload
from sentinel_market.train.planning.hyperparameters import choose_batch_size
from sentinel_market.train.planning.local import list_local_plans
from testbed.job_requests import make_pretraining_request
from testbed.machines import MACHINES

pytestmark = pytest.mark.slow

CARD = MACHINES["24gb"]
RAM_BYTES = {"1.1B": 12 * 10**9, "4B": 27 * 10**9, "8B": 48 * 10**9}


@pytest.mark.parametrize("kind", ["bf16", "portable"])
@pytest.mark.parametrize("name", CARD_BYTES)
def test_a_card_that_cannot_hold_a_model_streams_it(name: str, kind: str) -> None:
    spec = make_spec(name, kind)
    as_worker, as_verifier = (memory_plans(spec, CARD, role) for role in ("worker", "verifier"))
    for resident, streamed in (as_worker, as_verifier, list_local_plans(spec, on_gpu=True)):
        assert streamed.device_bytes <= CARD_BYTES[name] < resident.device_bytes
        assert streamed.group == spec.training.num_microbatches
    assert as_worker[-1].host_bytes <= RAM_BYTES[name]
    assert as_verifier[-1].host_bytes <= 4 / 3 * RAM_BYTES[name]


@pytest.mark.parametrize(("kind", "card_bytes"), [("bf16", 12 * 10**9), ("portable", 12 << 30)])
def test_8b_in_eight_stages_is_planned_for_a_small_pc(kind: str, card_bytes: int) -> None:
    streamed = memory_plans(make_pipeline_spec("8B", kind, 8), CARD, "worker")[-1]
    assert streamed.fits(host_bytes=13 * 10**9, device_bytes=card_bytes)


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", ["bf16", "portable"])
@pytest.mark.parametrize("stage", [0, 1, 7])
def test_a_stage_of_8b_stays_within_its_plan(stage: int, kind: str) -> None:
    spec = make_pipeline_spec("8B", kind, 8)
    planned = memory.GPU_RUNTIME_BYTES + memory.offloaded_device_bytes(spec, stage, "cuda")
    assert planned / 2 < trace_stage_peak(spec, stage) <= planned


def test_other_full_training_does_not_stream() -> None:
    spec = make_spec("1.1B")
    without_rounds = replace(spec, training=replace(spec.training, local_steps=0, optimizer="adamw"))
    assert [plan.group for plan in list_local_plans(without_rounds, on_gpu=True)] == [memory.RESIDENT]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "kind", "optimizer", "rows", "is_tied"),
    [
        ("4B", "bf16", "muon", 2, False),
        ("4B", "bf16", "adamw", 32, True),
        ("4B", "portable", "muon", 4, True),
        ("1.1B", "portable", "adamw", 4, False),
        ("1.1B", "fp32", "adamw", 32, False),
    ],
)
def test_a_step_stays_within_its_plan(name: str, kind: str, optimizer: str, rows: int, is_tied: bool) -> None:
    spec = make_spec(name, kind, optimizer=optimizer, rows=rows, tie_word_embeddings=is_tied, num_hidden_layers=3)
    trace, plan = trace_step(spec, streams=True), memory_plans(spec, CARD, "worker")[-1]
    print(f"peak {trace.peak_bytes / 1e9:.2f} GB, estimate {plan.device_bytes / 1e9:.2f} GB")  # noqa: T201
    assert plan.device_bytes / 2 < trace.peak_bytes <= plan.device_bytes
    assert trace.copied_bytes == pytest.approx(memory.offloaded_bytes_per_step(spec), rel=0.1)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_streamed_4b_step_has_four_fifths_of_the_resident_speed() -> None:
    spec = make_spec("4B")
    streamed, resident = (trace_whole_step(spec, streams=streams) for streams in (True, False))
    assert streamed.peak_bytes <= memory_plans(spec, CARD, "worker")[-1].device_bytes
    assert resident.seconds / streamed.seconds >= 0.8
    assert quoted_seconds(spec) == pytest.approx(streamed.seconds, rel=0.15)


def test_the_default_batch_outlasts_the_copies() -> None:
    request = make_pretraining_request("4B", link={}, verifier_gb=128, replicas=2)
    card = CARD.model_copy(update={"half_flops": 2 * CARD.half_flops})  # Its usual step is shorter than the copies.
    workload = JobWorkload(
        spec=make_spec("4B", optimizer="adamw", vocab_size=1024), worker=card, verifier=card
    ).stepping
    assert workload.streaming is not None

    def step_seconds(streams: bool) -> float:
        planned = workload if streams else replace(workload, streaming=None)
        return workload.compute_seconds(choose_batch_size(planned, request.shape, request.options))

    assert step_seconds(streams=False) < workload.streaming.loading_seconds <= step_seconds(streams=True)
