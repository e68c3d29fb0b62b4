"""Tiny models in 4 bits, as `transformers`, `bitsandbytes` and gpt-oss have them."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from safetensors.torch import load_file, save_file

from sentinel_market.engine.config.spec import ModelSection
from testbed.models import ALL_CONFIGS, load_test_model, write_model

_WIDE_SIZES = {
    **dict.fromkeys(("hidden_size", "intermediate_size"), 128),
    **dict.fromkeys(("n_embd", "moe_intermediate_size", "shared_expert_intermediate_size"), 64),
    **dict.fromkeys(("hidden_size_per_layer_input", "hc_lowrank"), 64),
    **dict.fromkeys(("head_dim", "global_head_dim", "linear_value_head_dim"), 16),
}


def write_wide_model(
    folder: Path, family: str = "llama-3.2", *, dtype: torch.dtype = torch.float32, **settings: Any
) -> Path:
    """Write a model whose rows are whole blocks of NF4."""
    config = ALL_CONFIGS[family]
    wide = config | {name: size for name, size in _WIDE_SIZES.items() if config.get(name)} | settings
    if family == "exaone-4":  # Its heads must add up to the hidden size.
        wide["head_dim"] = wide["hidden_size"] // wide["num_attention_heads"]
    if family == "narrow-llama":
        wide["boundary_channels"] = 64
    with patch.dict(ALL_CONFIGS, {family: wide}):
        return write_model(folder, family, dtype=dtype)


def load_with_bitsandbytes(folder: Path, *, double: bool = False) -> Any:
    from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText, BitsAndBytesConfig

    # transformers loads the text model alone from every multimodal checkpoint but Mistral's.
    is_mistral_3 = AutoConfig.from_pretrained(folder).model_type == "mistral3"
    auto_class: Any = AutoModelForImageTextToText if is_mistral_3 else AutoModelForCausalLM
    config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=double)
    return auto_class.from_pretrained(folder, quantization_config=config, dtype=torch.float32)


def write_mxfp4_model(folder: Path) -> Path:
    """Write gpt-oss in its published layout, with random codes and scales."""
    path = write_wide_model(folder, "gpt-oss", intermediate_size=96) / "model.safetensors"
    tensors = load_file(path)
    for name in [name for name, tensor in tensors.items() if tensor.ndim == 3]:
        num_experts, width, num_rows = tensors.pop(name).shape
        blocks = (num_experts, num_rows, width // 32)
        tensors[f"{name}_blocks"] = torch.randint(256, (*blocks, 16), dtype=torch.uint8)
        tensors[f"{name}_scales"] = torch.randint(119, 123, blocks, dtype=torch.uint8)
    save_file(tensors, path, metadata={"format": "pt"})
    config = json.loads((folder / "config.json").read_text()) | {"quantization_config": {"quant_method": "mxfp4"}}
    (folder / "config.json").write_text(json.dumps(config))
    return folder


def make_quantized_model(folder: Path, family: str, kind: str, **settings: Any) -> ModelSection:
    """Write a model, and put it into the store.

    Args:
        kind: `nf4` has files in bf16. `saved` and `saved-double` are written by `transformers` in 4 bits, in many
            shards. `mxfp4` is only for gpt-oss.
    """
    if kind == "mxfp4":
        return load_test_model(write_mxfp4_model(folder))
    if kind == "nf4":
        return load_test_model(write_wide_model(folder, family, dtype=torch.bfloat16, **settings), quantization="nf4")
    source = write_wide_model(folder.with_name(f"{folder.name}-source"), family, **settings)
    load_with_bitsandbytes(source, double=kind == "saved-double").save_pretrained(folder, max_shard_size=50_000)
    return load_test_model(folder)
