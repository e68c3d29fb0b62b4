"""A base model in 4 bits trains like the fp32 model of its decoded weights, and is never held in more bits."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.layers.base_weights import layers
from sentinel_market.engine.models.architecture import get_layers
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.step import compute_gradient
from sentinel_market.estimates import memory
from testbed.models import ALL_CONFIGS, is_mapped_from_store, load_test_model, make_job_spec
from testbed.pipeline import padding_mask
from testbed.simulated_cuda import on_gpu
from tests.support.quantized import load_with_bitsandbytes, make_quantized_model, write_wide_model
from tests.unit.engine.stages.test_streaming import assert_same_bits, make_batch
from tests.unit.engine.support import digest_step
from tests.unit.engine.values.test_precision import distance
from tests.unit.support import make_config

pytestmark = pytest.mark.slow


def round_to_nf4(weight: Tensor) -> Tensor:
    from bitsandbytes import functional

    return functional.dequantize_4bit(*functional.quantize_4bit(weight.float().contiguous(), quant_type="nf4"))


def write_decoded_twin(folder: Path, family: str) -> ModelSection:
    """Write the model of `make_quantized_model` in fp32, with the values that `bitsandbytes` gives its matrices."""
    path = write_wide_model(folder, family, dtype=torch.bfloat16) / "model.safetensors"
    tensors = {name: tensor.float() for name, tensor in load_file(path).items()}
    for name, tensor in tensors.items():
        if tensor.ndim > 1 and any(part in name for part in ("_proj", ".c_")) and not name.endswith("_bias"):
            is_transposed = family == "gpt-2" or tensor.ndim == 3
            tensors[name] = round_to_nf4(tensor.mT).mT.contiguous() if is_transposed else round_to_nf4(tensor)
    save_file(tensors, path, metadata={"format": "pt"})
    return load_test_model(folder)


def run_step(section: ModelSection, *, portable: bool = False, **settings: str):
    config = make_config(batch_size=1, microbatch_size=1, bits=32, **settings)
    model = StageModel(section, portable=portable)
    torch.manual_seed(0)
    weights = model.initial_weights(0) + 0.05 * torch.randn(model.size) * ~padding_mask(model)
    return compute_gradient(model, weights, make_batch(model, config), config=config)


@pytest.fixture(scope="module")
def nf4(tmp_path_factory: pytest.TempPathFactory) -> ModelSection:
    return make_quantized_model(tmp_path_factory.mktemp("nf4"), "qwen2.5", "nf4")


@pytest.mark.parametrize("family", ["qwen2.5", "gpt-2", pytest.param("qwen3-moe", marks=pytest.mark.soak), "gpt-oss"])
def test_the_gradient_is_that_of_the_decoded_twin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str) -> None:
    monkeypatch.setattr(layers, "max_decoded_elements", lambda _: 5000)
    models = make_quantized_model(tmp_path / "nf4", family, "nf4"), write_decoded_twin(tmp_path / "twin", family)
    gradient, expected = (run_step(model)[1] for model in models)
    assert distance(gradient, expected) < 1e-4


def test_the_portable_class_gives_the_bits_of_the_decoded_model(tmp_path: Path) -> None:
    models = make_quantized_model(tmp_path / "nf4", "qwen3", "nf4"), write_decoded_twin(tmp_path / "twin", "qwen3")
    assert len({digest_step(*run_step(model, portable=True)) for model in models}) == 1


def test_bf16_changes_the_gradient_only_by_rounding(nf4: ModelSection) -> None:
    gradient, expected = (run_step(nf4, precision=precision)[1] for precision in ("bf16", "fp32"))
    assert 1e-3 < distance(gradient, expected) < 0.2


@pytest.mark.parametrize(("family", "kind"), [("llama-3.2", "saved-double"), ("gpt-oss", "mxfp4")])
def test_streaming_gives_the_same_bits(tmp_path: Path, family: str, kind: str) -> None:
    assert_same_bits(make_quantized_model(tmp_path / "model", family, kind), 1, 2)


def test_the_matrices_stay_in_their_files_and_take_the_estimated_bytes(nf4: ModelSection) -> None:
    model = StageModel(nf4)
    layer = get_layers(model.transformer)[0]
    matrices = [weight for weight in layer.parameters() if weight.ndim == 2 and not weight.requires_grad]
    assert all(map(is_mapped_from_store, matrices))
    size = sum(weight.nbytes for weight in matrices)
    assert size == nf4.frozen_layer_bytes()
    unquantized = replace(nf4, quantization="none")
    saved = memory.base_bytes(make_job_spec(unquantized)) - memory.base_bytes(make_job_spec(nf4))
    assert saved == nf4.num_layers * (unquantized.frozen_layer_bytes() - size)

    kept: list[Tensor] = []
    with torch.autograd.graph.saved_tensors_hooks(lambda tensor: kept.append(tensor) or tensor, lambda tensor: tensor):
        layer.mlp.up_proj.base_layer(torch.zeros(1, nf4.dim, requires_grad=True))
    assert kept
    assert all(map(is_mapped_from_store, kept))


@on_gpu()
def test_a_gpu_decodes_the_weights_that_a_cpu_does(nf4: ModelSection) -> None:
    results = []
    for device in ("cpu", "cuda"):
        projection = get_layers(StageModel(nf4, device=device).transformer)[0].mlp.up_proj.base_layer
        inputs = torch.eye(nf4.dim, device=device, requires_grad=True)
        outputs = projection(inputs)
        results.append([outputs.cpu(), torch.autograd.grad(outputs.sum(), inputs)[0].cpu()])
    torch.testing.assert_close(*results)


@pytest.mark.soak
@pytest.mark.parametrize("family", [name for name in ALL_CONFIGS if name != "phi-4-mini"])  # It cannot be widened.
def test_each_family_quantizes_the_linear_layers_that_transformers_does(tmp_path: Path, family: str) -> None:
    model = make_quantized_model(tmp_path, family, "nf4")
    transformer = StageModel(model).transformer
    expected = load_with_bitsandbytes(tmp_path)

    def list_quantized(network: torch.nn.Module) -> list[str]:
        decoder = network.get_decoder()
        names = [name for name, weight in decoder.named_parameters() if weight.dtype == torch.uint8]
        return sorted(name.replace(".base_layer", "") for name in names if name.endswith(".weight"))

    assert list_quantized(transformer) == list_quantized(expected)
    assert run_step(model)[1].norm() > 0
