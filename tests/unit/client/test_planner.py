"""The quote fits a job to a class of hardware, and its advice leads to a quote."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from lab.bench.price_table import CONFIGS, OPTIONS, RULES, make_job_request
from sentinel_market.client import Quote
from sentinel_market.client.quoting.advice import plan_job
from sentinel_market.client.quoting.pricing import plan_terms
from sentinel_market.costs.workload import training_seconds
from sentinel_market.training.memory import local_bytes, mapped_bytes, verifier_bytes, worker_device_bytes
from sentinel_market.utils.errors import ConfigError
from tests.unit.client.support import VERIFIERS, quote, sparse_model, summary_text

TEXTS = [{"text": f"Text {number}. " + "one two " * 300} for number in range(60)]


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    shared = {"max_position_embeddings": 8192, "dtype": "bfloat16"}
    return {
        name.rpartition("-")[2]: sparse_model(tmp_path_factory.mktemp("model"), **config, **shared)
        for name, config in CONFIGS.items()
    }


def quote_texts(model: Path, **options: Any) -> Quote:
    return quote(model, rows=TEXTS, **{"seq_len": 2048, **options})


def test_8b_at_2048_tokens_gets_a_quote_for_a_gpu_of_24_gb(models: dict[str, Path]) -> None:
    quoted = quote_texts(models["8B"], hardware="24gb", verifiers=VERIFIERS)
    assert quoted.spec.training.precision == "bf16" and worker_device_bytes(quoted.spec) < 24e9
    assert max(map(len, str(quoted).splitlines())) <= 80
    assert "on its GPU and" in summary_text(quoted)


@pytest.mark.parametrize(
    ("name", "hardware"), [("SmolLM2-135M", "8gb"), ("Llama-3.2-1B", "24gb"), ("Llama-3.1-8B", "24gb")]
)
def test_a_long_job_gets_the_smallest_class_that_is_fast_enough(name: str, hardware: str) -> None:
    options = replace(OPTIONS, hardware=None, verifier_hardware=None, verifiers=VERIFIERS)
    assert plan_job(make_job_request(name, options)).workload.machines.worker.name == hardware


def test_a_small_job_stays_on_a_cpu_and_in_fp32() -> None:
    quoted = quote()
    assert (quoted.workload.machines.worker.name, quoted.spec.training.precision) == ("cpu", "fp32")
    assert "ten times slower" in summary_text(quote(local=True, precision="bf16"))


@pytest.mark.parametrize(
    ("size", "options", "problem"),
    [
        ("8B", {"hardware": "80gb", "verifier_hardware": "cpu"}, "one audit would take .* of the type cpu"),
        ("8B", {"hardware": "8gb"}, "a worker needs .* of GPU memory"),
        ("8B", {"hardware": "cpu", "verifiers": VERIFIERS}, "a worker needs .* of main memory"),
        ("8B", {"replicas": 64, "hardware": "24gb", "verifiers": VERIFIERS}, "a verifier needs .* of main memory"),
        ("8B", {"method": "full"}, "a coordinator takes at most 8.0 GB"),
        ("1B", {"hardware": "cpu", "compute_class": "portable"}, "one audit would take"),
        ("135M", {"method": "full", "uplink_mbps": 5, "verifiers": VERIFIERS}, "at 5 Mbit/s each checkpoint"),
    ],
)
def test_each_advice_in_a_refusal_gives_a_quote(
    models: dict[str, Path], size: str, options: dict[str, Any], problem: str
) -> None:
    with pytest.raises(ConfigError, match=problem) as caught:
        quote_texts(models[size], **options)
    for remedy in str(caught.value).partition("; use ")[2].split(", or "):
        flags = re.findall(r"--([a-z-]+) (\w+)", remedy)
        changes = {name.replace("-", "_"): int(value) if value.isdecimal() else value for name, value in flags}
        assert changes, remedy
        quote_texts(models[size], **options | changes)


def test_a_gpu_earns_the_price_of_its_class() -> None:
    plan = plan_job(make_job_request("Llama-3.1-8B"))
    terms = plan_terms(plan.workload, plan.spec, OPTIONS, rules=RULES)
    hours = training_seconds(plan.workload, plan.spec) / 3600
    assert terms.opening_price * terms.steps / 1e18 / hours == pytest.approx(0.75, rel=0.01)


def test_checkpointing_costs_a_pass_and_16_bits_halve_the_activations() -> None:
    workload = plan_job(make_job_request("Llama-3.1-8B", replace(OPTIONS, stages=2))).workload
    plain = replace(workload, activation_checkpointing=False)
    assert workload.compute_seconds(4) == pytest.approx(1.5 * plain.compute_seconds(4))
    assert 2 * workload.pipeline_bits(4) == replace(workload, precision="fp32").pipeline_bits(4)


def test_a_local_quote_shows_private_memory_apart_from_the_base(models: dict[str, Path]) -> None:
    quoted = quote(models["135M"], local=True, steps=5)
    pattern = r"([\d.]+) GB for the worker, and ([\d.]+) GB for the verifier\. They also share .* has ([\d.]+) GB"
    (shown,) = re.findall(pattern, summary_text(quoted))
    worker, verifier, base = (float(size) * 1e9 for size in shown)
    assert 0 <= base - mapped_bytes(quoted.spec) < 1e8
    assert 0 <= verifier + base - verifier_bytes(quoted.spec) < 2e8
    assert 0 <= worker + verifier + base - local_bytes(quoted.spec) < 3e8
    assert quote(local=True).terms.opening_price == 10**15
