"""The quote fits a large job to the machines that are listed."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.engine.config.spec import TrainingSection
from sentinel_market.estimates.memory import stage_device_bytes
from sentinel_market.estimates.step_time import Workload
from sentinel_market.submitter import Quote
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.job_time import (
    JobWorkload,
    working_seconds,
)
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms
from sentinel_market.submitter.quoting.request import JobPlan
from sentinel_market.submitter.quoting.traffic import boundary_bytes_of
from sentinel_market.train.planning.hyperparameters import choose_microbatch_size, plan_training
from sentinel_market.train.planning.plan import DataShape
from sentinel_market.utils.errors import ConfigError
from testbed.job_requests import CONFIGS, make_lora_request
from testbed.machines import MACHINES
from testbed.shapes import llama_spec
from tests.unit.submitter.support import network, quote, sparse_model, summary_text

pytestmark = pytest.mark.slow

TEXTS = [{"text": f"Text {number}. " + "one two " * 300} for number in range(60)]


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    large = CONFIGS["Llama-3.1-8B"] | {"dtype": "bfloat16"}
    small = large | {"hidden_size": 512, "intermediate_size": 1536, "vocab_size": 49_152}
    configs = {"8B": large, "small": small}
    return {name: sparse_model(tmp_path_factory.mktemp("model"), **config) for name, config in configs.items()}


def quote_texts(model: Path, **options: Any) -> Quote:
    return quote(model, rows=TEXTS, **{"seq_len": 2048, **options})


def test_8b_at_2048_tokens_gets_a_quote_for_a_gpu_of_24_gb(models: dict[str, Path]) -> None:
    quoted = quote_texts(models["8B"], market=network("24gb"))
    assert quoted.spec.training.precision == "bf16"
    assert stage_device_bytes(quoted.spec) < 24e9
    assert max(map(len, str(quoted).splitlines())) <= 80


def test_a_cpu_computes_in_fp32() -> None:
    quoted = quote()
    assert quoted.spec.training.precision == "fp32"
    assert "ten times slower" in summary_text(quote(precision="bf16"))


@pytest.mark.parametrize(
    ("size", "machine", "options", "problem"),
    [
        ("8B", {"gpu_bytes": 10**9}, {}, "GB of free GPU memory"),
        (
            "8B",
            {"gpu_bytes": 10**12, "host_bytes": 10**13, "disk_bytes": 10**13},
            {"method": "full"},
            "merge a round.*smaller model",
        ),
        ("small", {"uplink": 10**6}, {"method": "full"}, "1 Mbit/s.*--method lora"),
    ],
)
def test_a_refusal_names_the_limit(
    models: dict[str, Path], size: str, machine: dict[str, int], options: dict[str, Any], problem: str
) -> None:
    with pytest.raises(ConfigError, match=problem):
        quote_texts(models[size], market=network("24gb", **machine), **options)


def test_a_worker_earns_its_hourly_price() -> None:
    request = make_lora_request("Llama-3.1-8B")
    plan = plan_job(request)
    terms = plan_terms(plan, request.options, request.market)
    hours = working_seconds(plan.spec, [plan.workload], 1) / 3600
    assert terms.price * terms.steps / 1e18 / hours == pytest.approx(1.25 * 0.75, rel=0.01)


def test_a_model_that_does_not_fit_is_streamed_unless_it_is_split() -> None:
    def plan_8b(stages: int | None = None, **figures: int) -> JobPlan:
        machine = MACHINES["24gb"].model_copy(update={"gpu_bytes": 16 * 10**9, "host_bytes": 24 * 10**9} | figures)
        return plan_job(make_lora_request("Llama-3.1-8B", machine, stages=stages))

    streamed = plan_8b()
    assert streamed.spec.parallelism.stages == 1
    assert streamed.workload.stepping.streaming
    for uplink, activation_bits in ((2 * 10**7, 4), (10**10, None)):
        split = plan_8b(stages=2, uplink=uplink)
        assert not split.workload.stepping.streaming
        assert split.spec.training.activation_bits == activation_bits


def test_a_base_that_fits_no_disk_is_refused_until_it_has_4_bits() -> None:
    machine = MACHINES["24gb"].model_copy(update={"disk_bytes": 13 * 10**9})
    with pytest.raises(ConfigError, match=r"GB of disk.*--quantization nf4"):
        plan_job(make_lora_request("Llama-3.1-8B", machine, stages=1))
    plan_job(make_lora_request("Llama-3.1-8B", machine, quantization="nf4"))


def test_checkpointing_costs_a_pass_and_16_bits_halve_the_activations() -> None:
    plan = plan_job(make_lora_request("Llama-3.1-8B", stages=2))
    workload = plan.workload.stepping
    plain = replace(workload, activation_checkpointing=False)
    assert workload.compute_seconds(4) == pytest.approx(1.5 * plain.compute_seconds(4))
    trainings = (replace(plan.spec.training, activation_bits=None, precision=name) for name in ("bf16", "fp32"))
    half, full = (boundary_bytes_of(replace(plan.spec, training=training), 4) for training in trainings)
    assert 2 * half == full


def test_a_pipeline_sends_at_most_one_tensor_in_a_round_trip() -> None:
    distant = MACHINES["24gb"].model_copy(update={"uplink": 10**11, "round_trip_ms": 2000})
    workload = plan_job(make_lora_request("Llama-3.1-8B", distant, stages=2, microbatch_size=1, batch_size=40)).workload
    assert workload.compute_seconds < 40 * 2 < workload.step_seconds


def test_slow_steps_get_long_rounds_and_few_checkpoints() -> None:
    plan = plan_job(make_lora_request("Llama-3.1-8B", batch_size=256, steps=5000, keep_history=True))
    workload, rounds = plan.workload, plan.spec.rounds
    assert rounds.keep_history
    assert rounds.steps == 8
    assert rounds.seconds >= 8 * workload.step_seconds > 1800
    assert workload.checkpoint_seconds <= 0.05 * rounds.checkpoint_steps * workload.step_seconds


def plan_short_rows(num_rows: int, **changes: Any) -> tuple[Workload, TrainingSection]:
    """Plan a local run of 8B for rows of 128 tokens."""
    request = make_lora_request("Llama-3.1-8B")
    workload = replace(
        plan_job(request).workload.stepping, local_steps=0, activation_checkpointing=True, mean_length=128, **changes
    )
    workload = replace(workload, microbatch_size=choose_microbatch_size(workload))
    shape = DataShape(sequences=num_rows, examples=num_rows, mean_length=128, validation_sequences=0)
    return workload, plan_training(workload, shape, Options())


def test_default_steps_keep_a_gpu_busy() -> None:
    workload, training = plan_short_rows(100_000)
    assert workload.compute_seconds(training.batch_size) >= 10 * workload.optimizer_seconds()
    assert training.batch_size % training.microbatch_size == 0
    _, portable = plan_short_rows(100_000, portable=True, precision="fp32")
    assert portable.microbatch_size * 128 >= 2048


@pytest.mark.parametrize(("num_rows", "batch_size", "steps"), [(160, 8, 60), (2000, 30, 200)])
def test_a_small_dataset_keeps_its_updates_on_a_gpu(num_rows: int, batch_size: int, steps: int) -> None:
    _, training = plan_short_rows(num_rows)
    assert training.batch_size == batch_size
    assert training.steps == steps


def test_a_worker_with_room_for_the_activations_does_not_charge_for_recomputing_them() -> None:
    spec = llama_spec("8B", quantization="none", seq_len=2048, steps=1000, batch_size=64, local_steps=20)
    cards = MACHINES["24gb"], MACHINES["24gb"].model_copy(update={"gpu_bytes": 80 << 30})
    small, large = (JobWorkload(spec=spec, worker=card, verifier=card).step_seconds for card in cards)
    assert large < 0.7 * small
