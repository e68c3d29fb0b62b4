"""The 4-bit formats have the bits of `bitsandbytes` and `transformers`, and odd checkpoints are refused."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models import quantization
from sentinel_market.engine.models.base_model import require_base_model, resolve_model, stage_tensors
from sentinel_market.engine.models.quantization import NF4_VALUES, dequantize, quantize_nf4
from sentinel_market.engine.models.quantized_base import load_decoded
from sentinel_market.engine.models.quantized_files import NF4_STATE_SUFFIX, get_quantized_parameters
from sentinel_market.engine.models.store import find_catalog
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.planning.prepare import prepare_run
from sentinel_market.utils.errors import ConfigError
from testbed.models import load_test_model
from tests.support.quantized import load_with_bitsandbytes, write_mxfp4_model, write_wide_model
from tests.unit.submitter.support import chat_rows

MATRIX = "model.layers.1.mlp.up_proj.weight"


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_nf4_has_the_codes_scales_and_values_of_bitsandbytes(
    monkeypatch: pytest.MonkeyPatch, dtype: torch.dtype
) -> None:
    from bitsandbytes import functional

    monkeypatch.setattr(quantization, "CPU_SLICE_ELEMENTS", 64 * 50)
    torch.manual_seed(0)
    weight = torch.randn(100, 192) * torch.logspace(-42, 4, 100)[:, None]
    bounds = (NF4_VALUES[1:] + NF4_VALUES[:-1]) / 2
    on_bounds = torch.cat([torch.ones(1), bounds, bounds.nextafter(bounds + 1), bounds.nextafter(bounds - 1)])
    weight[:4] = 0
    weight[:3, : len(on_bounds)] = on_bounds * torch.tensor([[1], [3], [0.7]])
    weight = weight.to(dtype)

    codes, scales = quantize_nf4(weight)
    expected_codes, state = functional.quantize_4bit(weight, blocksize=64, quant_type="nf4")
    assert torch.equal(codes.flatten(), expected_codes.flatten())
    assert torch.equal(scales.flatten(), state.absmax)
    # Rows of subnormal numbers are left out, because some kernels of bitsandbytes flush them to zero.
    assert torch.equal(dequantize(codes, scales, dtype)[20:], functional.dequantize_4bit(expected_codes, state)[20:])


def test_mxfp4_has_the_values_of_transformers() -> None:
    from transformers.integrations.mxfp4 import convert_moe_packed_tensors

    blocks = torch.arange(256, dtype=torch.uint8).repeat(125).view(2, 250, 4, 16)
    scales = torch.arange(2, 252, dtype=torch.uint8).repeat(8).view(2, 250, 4)
    expected = convert_moe_packed_tensors(blocks, scales, dtype=torch.float32)
    assert torch.equal(dequantize(blocks.flatten(2), scales), expected.mT)


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkpoint that `transformers` has saved with double quantization."""
    folder = tmp_path_factory.mktemp("saved")
    source = write_wide_model(tmp_path_factory.mktemp("source"), intermediate_size=192)
    load_with_bitsandbytes(source, double=True).save_pretrained(folder)
    return folder


@pytest.mark.slow
def test_double_quantization_has_the_values_of_bitsandbytes(saved: Path) -> None:
    from bitsandbytes import functional
    from transformers import AutoModelForCausalLM

    model, network = load_test_model(saved), AutoModelForCausalLM.from_pretrained(saved, dtype=torch.float32)
    assert model.quantization == "nf4"
    assert model.quantized_files
    assert len(get_quantized_parameters(model)) == 28
    for name in get_quantized_parameters(model):
        weight = network.get_parameter(name.replace(".base_layer", ""))
        assert weight.quant_state.nested
        assert torch.equal(load_decoded(model, name), functional.dequantize_4bit(weight.data, weight.quant_state))


def test_the_stages_share_out_all_tensors_of_a_saved_checkpoint(saved: Path) -> None:
    model = load_test_model(saved)
    catalog = find_catalog(model.digest)
    first, last = ({tensor.name for tensor in stage_tensors(model, catalog, stage, 2)} for stage in range(2))
    assert first | last == catalog.tensors.keys()
    assert first & last == {"model.embed_tokens.weight"}


@pytest.mark.parametrize(
    ("suffix", "tensor"),
    [
        ("", torch.zeros(192, 128)),
        (".absmax", torch.zeros(192, dtype=torch.uint8)),
        (".nested_quant_map", torch.zeros(16)),
        (NF4_STATE_SUFFIX, torch.zeros(2000, dtype=torch.uint8)),
    ],
    ids=["unquantized", "blocks-of-128", "short-table", "long-state"],
)
def test_other_tensors_are_refused_by_their_headers(
    saved: Path, tmp_path: Path, suffix: str, tensor: torch.Tensor
) -> None:
    path = shutil.copytree(saved, tmp_path / "model") / "model.safetensors"
    save_file(load_file(saved / path.name) | {MATRIX + suffix: tensor}, path)
    with pytest.raises(ConfigError, match=f"{MATRIX}{suffix} of type"):
        resolve_model(ModelSection(name=str(path.parent)))


@pytest.mark.parametrize("state", [b"\xff", b"{}", b'{"nested_offset": NaN}'])
def test_a_damaged_state_is_refused_when_the_stage_is_built(saved: Path, tmp_path: Path, state: bytes) -> None:
    path = shutil.copytree(saved, tmp_path / "model") / "model.safetensors"
    damaged = {MATRIX + NF4_STATE_SUFFIX: torch.tensor(list(state), dtype=torch.uint8)}
    save_file(load_file(saved / path.name) | damaged, path)
    with pytest.raises(ConfigError, match=MATRIX):
        StageModel(load_test_model(path.parent))


def test_fp4_is_refused(saved: Path, tmp_path: Path) -> None:
    config = json.loads((saved / "config.json").read_text())
    config["quantization_config"]["bnb_4bit_quant_type"] = "fp4"
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(ConfigError, match="--quantization nf4"):
        resolve_model(ModelSection(name=str(tmp_path)))


@pytest.mark.slow
def test_a_job_cannot_misstate_the_format(saved: Path, tmp_path: Path) -> None:
    packed, plain = load_test_model(saved), load_test_model(write_wide_model(tmp_path))
    for model in (
        replace(packed, quantized_files=False),
        replace(packed, quantization="none"),
        replace(packed, quantization="mxfp4"),
        replace(plain, quantization="mxfp4"),
        replace(plain, quantization="nf4", quantized_files=True),
    ):
        with pytest.raises(ConfigError):
            require_base_model(model)


@pytest.mark.slow
def test_the_quote_takes_the_format_from_the_option_or_the_files(
    saved: Path, folders: dict[str, Path], tmp_path: Path
) -> None:
    def quantization_of(folder: Path, **options: str) -> str:
        byte_tokenizer().save_pretrained(folder := shutil.copytree(folder, tmp_path / "copy"))
        try:
            return prepare_run(str(folder), chat_rows(20), TrainOptions(**options)).request.model.quantization
        finally:
            shutil.rmtree(folder)

    wide = write_wide_model(tmp_path / "wide")
    assert quantization_of(wide, quantization="nf4") == quantization_of(saved) == "nf4"
    with pytest.raises(ConfigError, match="published in mxfp4"):
        quantization_of(write_mxfp4_model(tmp_path / "gpt-oss"), quantization="nf4")
    with pytest.raises(ConfigError, match="--method lora"):
        quantization_of(saved, method="full")
    with pytest.raises(ConfigError, match="32 inputs"):
        quantization_of(folders["qwen3"], quantization="nf4")
