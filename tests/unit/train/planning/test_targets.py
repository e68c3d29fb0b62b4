"""`all-linear` as the target of LoRA."""

from pathlib import Path

import pytest
from safetensors.torch import load_file

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.output.weights import ADAPTER_FILE, rename_adapter_tensors, trained_shapes
from testbed.models import write_model, write_peft_adapter
from tests.unit.submitter.support import plan

pytestmark = pytest.mark.slow


def write_base(folder: Path, family: str) -> Path:
    base = write_model(folder / "base", family)
    byte_tokenizer().save_pretrained(base)
    return base


@pytest.mark.parametrize("family", ["llama-3.2", "gpt-2", "qwen3.5"])
def test_all_linear_adapts_what_peft_does(tmp_path: Path, family: str) -> None:
    base = write_base(tmp_path, family)
    write_peft_adapter(tmp_path / "adapter", base, target_modules="all-linear")
    expected = load_file(tmp_path / "adapter" / ADAPTER_FILE)

    planned = plan(base, target_modules="all-linear", trainable_tokens=())
    model = planned.spec.model
    assert trained_shapes(model).keys() == rename_adapter_tensors(model, expected).keys()
    assert "all-linear" not in " ".join(planned.warnings)


def test_all_linear_names_what_it_leaves_out_and_goes_with_the_experts(tmp_path: Path) -> None:
    base = write_base(tmp_path, "qwen3-moe")
    warnings = " ".join(plan(base, target_modules="all-linear").warnings)
    assert "down_proj, gate_proj, up_proj" in warnings
    assert "all-linear,experts" in warnings

    model = plan(base, target_modules=["all-linear", "experts"]).spec.model
    assert model.target_modules == ("experts", "k_proj", "o_proj", "q_proj", "v_proj")
