"""Whole steps in the portable class have the same bits on the CPU and on the simulated GPU, with eager kernels."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.compute.fusion import Implementation, use_implementation
from sentinel_market.engine.config.spec import ModelSection
from testbed.models import ALL_CONFIGS, load_test_model, write_model
from testbed.simulated_cuda import Gpu, call_on_gpu, trace_kernels
from tests.support.quantized import make_quantized_model
from tests.support.steps import TinyJob, find_differences, make_tiny_job
from tests.support.variants import soak, soak_except

pytestmark = pytest.mark.slow


def run_with_both_products(job: TinyJob) -> dict[torch.dtype, dict[str, Tensor]]:
    """Return the results with fp32 GEMMs and with tensor cores, by the type of their operands."""
    results = {}
    for dtype in (torch.float32, torch.float16):
        use_implementation(Implementation(tensor_cores=dtype == torch.float16))
        with trace_kernels() as launches:
            results[dtype] = job.run_step("cuda")
        assert dtype in {launch.inputs[0].dtype for launch in launches if launch.name == "bmm"}
    return results


def compare_with_cpu(job: TinyJob) -> dict[torch.dtype, list[str]]:
    """Return the names of the tensors that differ on a card that rounds otherwise, for each kind of product."""
    expected = job.run_step("cpu")
    assert expected["gradient"].any()
    results = call_on_gpu(Gpu(other_rounding=True), run_with_both_products, job)
    return {dtype: wrong for dtype, found in results.items() if (wrong := find_differences(expected, found))}


# `test_option_pairs` compares dense models, experts and 4 bits in `make test-all`.
@pytest.mark.parametrize("family", soak_except(ALL_CONFIGS, "gpt-oss", "qwen3.5"))
def test_each_family(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str) -> None:
    if family in ("gpt-oss", "qwen3.5"):  # Their two kinds of layers alternate.
        monkeypatch.setitem(ALL_CONFIGS[family], "num_hidden_layers", 2)
    model = load_test_model(write_model(tmp_path, family))
    assert not compare_with_cpu(make_tiny_job(model, portable=True))


@pytest.mark.parametrize(
    ("family", "quantization", "settings"),
    [
        soak("qwen3", "nf4", {"layers": "streamed"}),
        soak("qwen3-moe", "nf4", {"layers": "checkpointed"}),
        soak("gpt-oss", "mxfp4", {}),
        soak("qwen3.5", "nf4", {}),
    ],
)
def test_four_bits_with_trainable_tokens(
    tmp_path: Path, family: str, quantization: str, settings: dict[str, str]
) -> None:
    sizes = {} if quantization == "mxfp4" else {"num_hidden_layers": 2}
    model = replace(make_quantized_model(tmp_path, family, quantization, **sizes), trainable_tokens=(7, 12))
    assert not compare_with_cpu(make_tiny_job(model, portable=True, **settings))


def test_a_native_step_does_differ_with_other_rounding(lora: ModelSection) -> None:
    job = make_tiny_job(lora, portable=False)
    plain, other = (call_on_gpu(Gpu(other_rounding=is_other), job.run_step, "cuda") for is_other in (False, True))
    assert find_differences(plain, other) == list(plain)
    # An update is a whole number of the weights' codes, so one rounding moves it further.
    torch.testing.assert_close(other.pop("update"), plain.pop("update"), rtol=0, atol=1e-4)
    torch.testing.assert_close(other, plain, rtol=1e-3, atol=1e-5)
