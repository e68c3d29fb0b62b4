"""Converts trained weights to and from the files of `transformers` and `peft`.

In training, each pipeline stage keeps its trained parameters in one flat fp32 vector. This module splits those vectors
into named tensors, and writes them as a LoRA adapter or as a full model. The tensors are the same on every machine, so
`verify` can compute them again and compare.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.adapters import TOKEN_ROWS
from sentinel_market.engine.models.architecture import get_meta_model, stored_name
from sentinel_market.engine.models.families import get_family
from sentinel_market.engine.models.layout import flat_size, get_parameter_specs
from sentinel_market.engine.models.quantized_base import load_decoded
from sentinel_market.engine.models.tensor_names import WRAPPED_PREFIX, is_wrapped
from sentinel_market.utils.errors import ConfigError

ADAPTER_FILE: Final = "adapter_model.safetensors"
ADAPTER_CONFIG_FILE: Final = "adapter_config.json"
FULL_MODEL_FILES: Final = "model*.safetensors"
INDEX_FILE: Final = "model.safetensors.index.json"
SHARD_BYTES = 2 << 30
"""This many bytes of a merged model are in memory at once, besides the tensor that is being merged."""
_MERGE_ROWS: Final = 32
"""This many rows of a matrix are merged at once. Their sums in fp64 then stay in the processor's cache."""


def _name_in_file(model: ModelSection, name: str) -> str:
    """Return the name under which `peft` or `transformers` saves a parameter."""
    if ".lora_" not in name:
        return stored_name(model, name)
    name = name.replace(".default", "").replace(TOKEN_ROWS, "token_adapter.trainable_tokens_delta")
    if loads_with_wrapper(model) and name.startswith("model."):
        name = WRAPPED_PREFIX + name.removeprefix("model.")
    return f"base_model.model.{name}"


def loads_with_wrapper(model: ModelSection) -> bool:
    """Return whether `transformers` loads the base model with its image encoder, which the adapter's names reflect."""
    return is_wrapped(model) and not get_family(model).loads_unwrapped


def trained_tensors(model: ModelSection, weights: Sequence[Tensor]) -> dict[str, Tensor]:
    """Split the flat vector of each stage into views of its tensors, by the names that they have in a file."""
    return {
        _name_in_file(model, spec.name): spec.view(flat)
        for stage, flat in enumerate(weights)
        for spec in get_parameter_specs(model, stage, len(weights))
    }


def trained_shapes(model: ModelSection) -> dict[str, tuple[int, ...]]:
    """Return the shape of each trained tensor, by the name that it has in a file."""
    return {_name_in_file(model, spec.name): spec.shape for spec in get_parameter_specs(model, 0, 1)}


def flatten_tensors(model: ModelSection, tensors: Mapping[str, Tensor], stage: int = 0, num_stages: int = 1) -> Tensor:
    """Join the trained tensors of a stage into one flat vector. Raises ConfigError if one is missing or wrong."""
    flat = torch.zeros(flat_size(model, stage, num_stages))
    for spec in get_parameter_specs(model, stage, num_stages):
        name = _name_in_file(model, spec.name)
        tensor = tensors.get(name)
        if tensor is None or tensor.shape != spec.shape or tensor.dtype != flat.dtype:
            raise ConfigError(f"the weights have no fp32 {name} {list(spec.shape)}; get the folder again")
        spec.view(flat).copy_(tensor)
    return flat


def full_model_tensors(model: ModelSection, trained: Mapping[str, Tensor]) -> Iterator[tuple[str, Tensor]]:
    """Yield all parameters in fp32, with the adapters merged in. Raises ConfigError if the base is missing.

    A 4-bit base is dequantized first, because the adapters were trained on the dequantized values.
    """
    transformer = get_meta_model(model)
    for name, _ in transformer.named_parameters():
        if ".lora_" in name:
            continue
        saved = _name_in_file(model, name)
        if saved in trained:
            yield saved, trained[saved]
            continue
        weight = load_decoded(model, name)
        owner, _, kind = name.rpartition(".")
        if kind == "weight" and hasattr(transformer.get_submodule(owner), TOKEN_ROWS):
            weight[list(model.trainable_tokens)] = trained[_name_in_file(model, f"{owner}.{TOKEN_ROWS}")]
        while owner.endswith(".base_layer"):  # `peft` wraps experts once per matrix, so wrappers can be nested.
            owner = owner.removesuffix(".base_layer")
            layer = transformer.get_submodule(owner)
            if kind == getattr(layer, "parameter_name", "weight"):
                down = trained[_name_in_file(model, f"{owner}.lora_A.weight")]
                up = trained[_name_in_file(model, f"{owner}.lora_B.weight")]
                _merge_adapter(model, layer, weight, down=down, up=up)
        yield saved, weight


def _merge_adapter(model: ModelSection, layer: Any, weight: Tensor, *, down: Tensor, up: Tensor) -> None:
    """Add the adapter of a `peft` layer to its fp32 weight, which is a matrix or a stack of experts."""
    is_transposed = layer.fan_in_fan_out or getattr(layer.get_base_layer(), "is_transposed", False)
    matrices = weight.view(-1, *weight.shape[-2:])
    downs = torch.unflatten(down, 0, (len(matrices), -1))  # [experts, r, in]
    ups = torch.unflatten(up, 1, (-1, len(matrices))).permute(2, 0, 1)  # [experts, out, r]
    for matrix, own_down, own_up in zip(matrices, downs, ups, strict=True):
        left, right = (own_down.T, own_up.T) if is_transposed else (own_up, own_down)
        _add_product(matrix, left, right, scale=model.lora_alpha / model.lora_rank)


def _add_product(merged: Tensor, left: Tensor, right: Tensor, *, scale: float) -> None:
    """Add `scale * left @ right` to an fp32 matrix, with the same bits on every machine, so that it can be verified.

    The products are exact in fp64, and they are added in a fixed order. A matrix product has no fixed order.
    """
    right = right.double().contiguous()
    for merged_rows, left_rows in zip(
        torch.split(merged, _MERGE_ROWS), torch.split(left.double(), _MERGE_ROWS), strict=True
    ):
        change = torch.zeros(merged_rows.shape, dtype=torch.float64)
        for column, row in zip(left_rows.T, right, strict=True):
            change.addr_(column, row)
        change *= scale
        merged_rows.add_(change.float())


def adapter_config(model: ModelSection) -> dict[str, Any]:
    """Return the settings that affect the adapter's output. All others have the defaults of `peft`."""
    config = get_meta_model(model).peft_config["default"]
    target_modules: str | list[str] = sorted(config.target_modules)
    if target_modules and loads_with_wrapper(model):  # The image encoder has modules of the same names.
        target_modules = rf"{re.escape(WRAPPED_PREFIX)}layers\..*\.({'|'.join(target_modules)})"
    settings = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": model.name,
        "revision": model.revision or None,
        "r": model.lora_rank,
        "lora_alpha": model.lora_alpha,
        "fan_in_fan_out": config.fan_in_fan_out,
        "target_modules": target_modules,
    }
    if config.target_parameters:
        settings["target_parameters"] = sorted(config.target_parameters)
    tokens = config.trainable_token_indices
    if tokens:
        settings["trainable_token_indices"] = tokens
    return settings


def full_model_config(model: ModelSection) -> dict[str, Any]:
    """Return the content of `config.json`, for transformers 4.57 and 5."""
    transformer = get_meta_model(model)
    return {
        **json.loads(model.architecture),
        **_legacy_rope_settings(getattr(transformer.config, "rope_parameters", None), transformer.config.model_type),
        "architectures": [type(transformer).__name__],
        "dtype": "float32",
    }


def _legacy_rope_settings(rope: Mapping[str, Any] | None, family: str) -> dict[str, Any]:
    """Return the RoPE settings under the names of transformers 4.

    That version ignores `rope_parameters`. Without these settings it silently takes its defaults.
    """
    if not rope or family.startswith("gemma4"):  # Version 4 lacks Gemma 4, and version 5 would misread these names.
        return {}
    if "full_attention" in rope:
        local_theta = rope["sliding_attention"]["rope_theta"]
        return {**_legacy_rope_settings(rope["full_attention"], family), "rope_local_base_freq": local_theta}
    scaling = dict(rope)
    settings = {name: scaling.pop(name) for name in ("rope_theta", "partial_rotary_factor") if name in rope}
    if family == "gpt_neox":
        settings |= {"rotary_emb_base": rope["rope_theta"], "rotary_pct": rope["partial_rotary_factor"]}
    if rope["rope_type"] == "longrope":  # Version 4 takes only the type and the two lists of factors.
        scaling["type"] = scaling.pop("rope_type")
        del scaling["original_max_position_embeddings"]
    return {**settings, "rope_scaling": None if rope["rope_type"] == "default" else scaling}


def write_adapter(folder: Path, model: ModelSection, trained: Mapping[str, Tensor]) -> None:
    """Write an adapter as `peft` does."""
    folder.mkdir(exist_ok=True)
    _save(folder / ADAPTER_FILE, dict(trained))
    write_json(folder / ADAPTER_CONFIG_FILE, adapter_config(model))


def write_full_model(folder: Path, model: ModelSection, trained: Mapping[str, Tensor]) -> None:
    """Write all weights into a single file, or into several with an index."""
    weight_map: dict[str, str] = {}
    shard: dict[str, Tensor] = {}

    def save_shard() -> None:
        num_saved = len(set(weight_map.values()))
        file = f"model-{num_saved + 1:05}.safetensors"
        _save(folder / file, shard)
        weight_map.update(dict.fromkeys(shard, file))
        shard.clear()

    for name, tensor in full_model_tensors(model, trained):
        if shard and sum(part.nbytes for part in (*shard.values(), tensor)) > SHARD_BYTES:
            save_shard()
        shard[name] = tensor
    if weight_map:
        save_shard()
        write_json(folder / INDEX_FILE, {"metadata": {}, "weight_map": weight_map})
    else:
        _save(folder / "model.safetensors", shard)
    write_json(folder / "config.json", full_model_config(model))


def _save(path: Path, tensors: dict[str, Tensor]) -> None:
    path.touch()
    mode = path.stat().st_mode
    save_file(tensors, path, metadata={"format": "pt"})
    path.chmod(mode)  # safetensors lets only the owner read, so a server under another user could not load it.


def write_json(path: Path, content: Mapping[str, Any]) -> None:
    """Write a mapping to a file as indented JSON."""
    path.write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")


def read_tensors(folder: Path, pattern: str) -> dict[str, Tensor]:
    """Return the tensors of all files that match `ADAPTER_FILE` or `FULL_MODEL_FILES`. Raises ConfigError."""
    tensors: dict[str, Tensor] = {}
    for path in sorted(folder.glob(pattern)):
        try:
            loaded = load_file(path)
        except SafetensorError as error:
            raise ConfigError(f"{path} is damaged ({error}); get the folder again") from None
        if loaded.keys() & tensors.keys():
            raise ConfigError(f"{path} repeats tensors of another file; get the folder again")
        tensors |= loaded
    return tensors
