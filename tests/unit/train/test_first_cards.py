"""A Mac, which has no fp64, and Colab's T4, which has no bf16, train and generate within the planned memory.

`pytest -m "" -s` on this file prints the peaks. `doctor` runs on the Mac in `test_doctor_device.py`, and on the T4
in the test of the Colab notebook.
"""

from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import pytest
import torch

from sentinel_market.engine.compute import fusion
from sentinel_market.engine.compute.classes import identify_class
from sentinel_market.engine.config.spec import ModelSection, Precision
from sentinel_market.engine.conformance import self_test
from sentinel_market.engine.conformance.vectors import StepCase, load_vectors, temporary_store
from sentinel_market.estimates.speed import measure_speeds
from sentinel_market.protocol.job import JobSpec
from sentinel_market.train.evaluation.generation import choose_precision, plan_generation
from sentinel_market.train.output.record import read_record
from sentinel_market.utils.errors import SentinelError
from testbed.models import make_job_spec
from testbed.simulated_cuda import Gpu, call_on_gpu, on_gpu, trace_kernels
from tests.support.variants import soak
from tests.unit.submitter.support import sparse_model, write_rows
from tests.unit.train.test_true_size import QWEN3_8B, Outcome, run_command

pytestmark = pytest.mark.slow

MAC: Final = Gpu(memory_gib=15, has_fp64=False)
T4: Final = Gpu(memory_gib=15, has_bf16=False)
_QWEN3_1_7B: Final = QWEN3_8B | {
    "hidden_size": 2048,
    "intermediate_size": 6144,
    "num_hidden_layers": 28,
    "num_attention_heads": 16,
    "tie_word_embeddings": True,
}
_PROMPT_TOKENS: Final = 8000


@on_gpu(MAC)
def test_the_simulated_mac_refuses_fp64() -> None:
    with pytest.raises(TypeError, match="float64"):
        torch.ones(2, dtype=torch.float64).to("cuda")
    with pytest.raises(TypeError, match="float64"):
        torch.ones(2, device="cuda").sum(dtype=torch.float64)


@pytest.mark.parametrize("name", [name if name == "llama-3.2" else soak(name) for name in load_vectors()["steps"]])
@on_gpu(MAC)
def test_a_mac_computes_each_kind_of_step(name: str) -> None:
    case = StepCase(**load_vectors()["steps"][name])
    with temporary_store():
        results = case.run(case.build_stages(portable=False, device="cuda"))
    assert all(result.isfinite().all() for result in results)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "stored_type"), [("full", "float32"), ("lora", "bfloat16")])
@on_gpu(replace(MAC, long_sums_are_wrong=True))
def test_a_mac_splits_the_sum_over_a_real_vocabulary(method: Any, stored_type: str) -> None:
    model = load_vectors()["steps"]["llama-3.2"]["model"] | {"vocab_size": 33_000}
    case = StepCase(model=model, method=method, stored_type=stored_type)
    with temporary_store():
        on_mac, on_cpu = (case.run(case.build_stages(portable=False, device=device)) for device in ("cuda", "cpu"))
    torch.testing.assert_close(on_mac, on_cpu, rtol=1e-3, atol=1e-5)


def list_compiled_types() -> set[torch.dtype]:
    with patch.object(fusion.Kernel, "compile") as compile_graph, patch.object(self_test, "_run_kernel"):
        assert self_test._check_kernels("cuda", fusion.Implementation(compiled=True)) is None
    return {value.dtype for call in compile_graph.call_args_list for value in call.args[0] if value is not None}


@pytest.mark.slow
def test_a_t4_compiles_all_but_the_graphs_with_bf16() -> None:
    on_t4, on_ampere = (call_on_gpu(replace(gpu, has_values=False), list_compiled_types) for gpu in (T4, Gpu()))
    assert on_ampere - on_t4 == {torch.bfloat16}


@on_gpu(T4)
def test_a_t4_gets_fp32_although_torch_claims_bf16(lora: ModelSection) -> None:
    assert torch.cuda.is_bf16_supported()
    with trace_kernels() as launches:
        native = identify_class("cuda")
        measure_speeds("cuda")
    assert torch.bfloat16 not in {operand.dtype for launch in launches for operand in launch.outputs}
    assert native.default_precision == "fp32"
    assert choose_precision(make_job_spec(lora), "cuda") == "fp32"


@on_gpu(T4)
def test_a_job_file_with_bf16_for_a_t4_is_invalid(lora: ModelSection) -> None:
    spec = replace(make_job_spec(lora, precision="bf16"), compute_class=identify_class("cuda"))
    with pytest.raises(SentinelError, match="--precision fp32"):
        JobSpec.from_bytes(spec.to_bytes())


def tune(gpu: Gpu, folder: Path) -> Outcome:
    """Train Qwen3-1.7B for one step."""
    rows = [{"prompt": f"{row} " + "a" * _PROMPT_TOKENS, "completion": "yes"} for row in range(3)]
    data, validation = write_rows(folder / "train.jsonl", rows[:2]), write_rows(folder / "validation.jsonl", rows[2:])
    model = sparse_model(folder / "base", **_QWEN3_1_7B)
    options = ("--steps", 1, "--batch-size", 2, "--seq-len", _PROMPT_TOKENS + 300, "--out", folder / "result", "--yes")
    return run(gpu, folder, "tune", model, data, "--validation", validation, *options)


def run(gpu: Gpu, folder: Path, *arguments: object) -> Outcome:
    outcome = call_on_gpu(replace(gpu, has_values=False), run_command, folder / "home", arguments, 0)
    print(f"\n{arguments[0]}: peak {outcome.peak:.1f} GB, planned {outcome.quoted}")  # noqa: T201
    return outcome


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("gpu", "precision"), [(MAC, "bf16"), (T4, "fp32")], ids=["mac", "t4"])
def test_a_model_of_true_size_stays_within_its_plan(gpu: Gpu, precision: Precision, tmp_path: Path) -> None:
    trained = tune(gpu, tmp_path)
    record = read_record(tmp_path / "result")
    assert record.steps == 1
    assert record.spec.training.precision == precision
    assert trained.peak <= max(trained.quoted)

    generated = run(gpu, tmp_path, "generate", tmp_path / "result", "a" * 250, "--max-tokens", 256)
    plan = call_on_gpu(gpu, plan_generation, record.model, [250], 256, device="cuda", precision=precision)
    print(f"generate: planned {plan.device_bytes / 1e9:.1f} GB")  # noqa: T201
    assert generated.peak <= plan.device_bytes / 1e9
