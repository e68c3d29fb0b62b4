"""Whole steps in the portable class have the same bits on the CPU and on the simulated GPU, with eager kernels."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor

from sentinel_market.train.compute.fusion import Implementation, use_implementation
from sentinel_market.train.config.spec import ModelSection
from tests.support.models import ALL_CONFIGS, load_test_model, write_model
from tests.support.quantized import make_quantized_model
from tests.support.simulated_cuda import Gpu, call_on_gpu, trace_kernels, use_gpu
from tests.support.steps import TinyJob, find_differences, make_tiny_job

# Each has a card, and whether the class uses its tensor cores.
VARIANTS = {
    "fp32 GEMM": (Gpu(), False),
    "tensor cores": (Gpu(), True),
    "fp32 GEMM, other rounding": (Gpu(other_rounding=True), False),
    "tensor cores, other rounding": (Gpu(other_rounding=True), True),
}
FAMILY_MARKS = {"llama-3.2": (), **dict.fromkeys(("gpt-2", "gemma-4-moe", "gpt-oss", "qwen3.5"), pytest.mark.slow)}


def run_variants(job: TinyJob, names: list[str]) -> dict[str, dict[str, Tensor]]:
    results = {}
    for name in names:
        gpu, tensor_cores = VARIANTS[name]
        use_implementation(Implementation(tensor_cores=tensor_cores))
        with use_gpu(gpu), trace_kernels() as launches:
            results[name] = job.run_step("cuda")
        product_types = {launch.inputs[0].dtype for launch in launches if launch.name == "bmm"}
        assert (torch.float16 if tensor_cores else torch.float32) in product_types
    return results


def compare_with_cpu(job: TinyJob, names: list[str]) -> dict[str, list[str]]:
    """Return the names of the tensors that differ, for each variant that has any."""
    expected = job.run_step("cpu")
    assert expected["first moment"].any()
    results = call_on_gpu(Gpu(), run_variants, job, names)
    return {name: wrong for name, found in results.items() if (wrong := find_differences(expected, found))}


@pytest.mark.parametrize(
    "family", [pytest.param(name, marks=FAMILY_MARKS.get(name, pytest.mark.soak)) for name in ALL_CONFIGS]
)
def test_each_family(tmp_path: Path, family: str) -> None:
    model = load_test_model(write_model(tmp_path, family))
    assert not compare_with_cpu(make_tiny_job(model, portable=True), list(VARIANTS)[2:])


@pytest.mark.parametrize(
    ("family", "quantization", "settings"),
    [
        ("qwen3", "nf4", {"objective": "dpo", "layers": "streamed"}),
        pytest.param("qwen3-moe", "nf4", {"objective": "grpo", "layers": "checkpointed"}, marks=pytest.mark.slow),
        pytest.param("gpt-oss", "mxfp4", {"objective": "grpo"}, marks=pytest.mark.soak),
        pytest.param("qwen3.5", "nf4", {"objective": "grpo"}, marks=pytest.mark.soak),
    ],
)
def test_four_bits_with_dpo_sampling_and_trainable_tokens(
    tmp_path: Path, family: str, quantization: str, settings: dict[str, str]
) -> None:
    sizes = {} if quantization == "mxfp4" else {"num_hidden_layers": 2}
    model = replace(make_quantized_model(tmp_path, family, quantization, **sizes), trainable_tokens=(7, 12))
    assert not compare_with_cpu(make_tiny_job(model, portable=True, **settings), list(VARIANTS))


def test_a_native_step_does_differ_with_other_rounding(lora: ModelSection) -> None:
    job = make_tiny_job(lora, portable=False)
    plain, other = (call_on_gpu(Gpu(other_rounding=is_other), job.run_step, "cuda") for is_other in (False, True))
    assert find_differences(plain, other) == list(plain)
    torch.testing.assert_close(other, plain, rtol=1e-3, atol=1e-5)
