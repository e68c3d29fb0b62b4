"""One adapter serves a model's causal and its multimodal class, and a run starts from an adapter of either."""

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import pytest
import torch
from peft import AutoPeftModelForCausalLM, LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoModelForImageTextToText

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.families import get_family
from sentinel_market.engine.models.layout import flat_size
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.train.evaluation.generation import TextGenerator
from sentinel_market.train.output import weights
from sentinel_market.train.output.adapter import fit_model, read_adapter
from sentinel_market.train.output.merge import merge_result
from sentinel_market.train.output.verify import find_changes
from sentinel_market.utils.errors import ConfigError
from testbed.models import IMAGE_ENCODERS, load_test_model, write_model
from tests.support.variants import soak
from tests.unit.train.output.test_folder import forge_record, make_result

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Found unexpected adapter keys")]

TOKENS: Final = torch.arange(16)[None]
FAMILIES: Final = [name if name in ("qwen3.5", "gemma-3-4b") else soak(name) for name in IMAGE_ENCODERS]


def compute_logits(model: ModelSection, flat: torch.Tensor) -> torch.Tensor:
    stage = StageModel(model)
    stage.load_weights(flat)
    return stage.compute_logits(stage(TOKENS)).detach()


def assert_same_logits(network: Any, expected: torch.Tensor) -> None:
    torch.testing.assert_close(network.eval()(input_ids=TOKENS).logits, expected, rtol=0, atol=1e-4)


@pytest.mark.parametrize(
    ("family", "settings"),
    [
        *(pytest.param(name, {}, marks=[] if name in FAMILIES else pytest.mark.soak) for name in IMAGE_ENCODERS),
        ("qwen3.5-moe", {"target_modules": ("experts", "q_proj"), "trainable_tokens": (3,)}),
    ],
)
def test_each_class_loads_our_adapter(tmp_path: Path, family: str, settings: dict[str, Any]) -> None:
    base = write_model(tmp_path / "base", family)
    model = load_test_model(base, **settings)
    flat = 0.05 * torch.randn(flat_size(model, 0, 1))
    adapter = tmp_path / "adapter"
    weights.write_adapter(adapter, model, weights.trained_tensors(model, [flat]))
    expected = compute_logits(model, flat)

    assert_same_logits(PeftModel.from_pretrained(AutoModelForImageTextToText.from_pretrained(base), adapter), expected)
    assert_same_logits(AutoModelForImageTextToText.from_pretrained(adapter), expected)
    if get_family(model).loads_unwrapped:
        assert_same_logits(AutoPeftModelForCausalLM.from_pretrained(adapter), expected)
        assert_same_logits(AutoModelForCausalLM.from_pretrained(adapter), expected)


@pytest.mark.parametrize("prefix", ["model.language_model.", "language_model.model.", "model."])
@pytest.mark.parametrize("family", FAMILIES)
def test_a_run_starts_from_an_adapter_with_any_prefix(tmp_path: Path, family: str, prefix: str) -> None:
    base = write_model(tmp_path / "base", family)
    config = LoraConfig(target_modules=r".*language_model.*\.(q|o)_proj")
    network = get_peft_model(AutoModelForImageTextToText.from_pretrained(base), config)
    for parameter in network.parameters():
        if parameter.requires_grad:
            parameter.data += 0.05 * torch.randn_like(parameter)
    network.save_pretrained(str(tmp_path / "adapter"))
    file = tmp_path / "adapter" / weights.ADAPTER_FILE
    renamed = {
        name.replace("model.language_model.", prefix): tensor.clone() for name, tensor in load_file(file).items()
    }
    save_file(renamed, file)

    adapter = read_adapter(str(file.parent))
    model = fit_model(load_test_model(base), adapter)

    assert_same_logits(network, compute_logits(model, weights.flatten_tensors(model, adapter.tensors)))


def test_an_adapter_with_different_tensors_under_two_prefixes_is_refused(lora: ModelSection) -> None:
    tensors = weights.trained_tensors(lora, [torch.zeros(flat_size(lora, 0, 1))])
    name = next(iter(tensors))
    tensors[name.replace(".layers.", ".language_model.layers.")] = tensors[name] + 1
    with pytest.raises(ConfigError, match="two different tensors"):
        weights.flatten_tensors(lora, tensors)


def copy_with_causal_names(result: Path, model: ModelSection, copy: Path) -> Path:
    """Copy a result, with the adapter that the text model alone would get."""
    shutil.copytree(result, copy)
    tensors = load_file(result / weights.ADAPTER_FILE)
    weights.write_adapter(copy, replace(model, tensor_prefix=None), tensors)
    assert not any("language_model" in name for name in load_file(copy / weights.ADAPTER_FILE))
    forge_record(copy)
    return copy


def test_a_result_with_the_names_of_the_causal_class_answers_verifies_and_merges(tmp_path: Path) -> None:
    result = make_result(tmp_path, "qwen3.5", "lora", merge=False)
    causal = copy_with_causal_names(result.folder, result.record.model, tmp_path / "causal")

    assert find_changes(causal) == find_changes(result.folder) == []
    assert torch.equal(TextGenerator.from_result(causal).weights, TextGenerator.from_result(result.folder).weights)
    merged, expected = merge_result(causal, tmp_path / "a"), merge_result(result.folder, tmp_path / "b")
    for name in ("model.safetensors", f"adapter/{weights.ADAPTER_FILE}"):
        assert merged.files[name] == expected.files[name]


def test_names_that_no_class_would_load_are_a_change(tmp_path: Path) -> None:
    result = make_result(tmp_path, "gemma-3-4b", "lora", merge=False)
    assert find_changes(copy_with_causal_names(result.folder, result.record.model, tmp_path / "causal"))
