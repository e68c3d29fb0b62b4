"""Converts trained weights to and from the files of `transformers` and `peft`.

In training, each pipeline stage keeps its trained parameters in one flat fp32 vector. This module splits those vectors
into named tensors, and writes them as a LoRA adapter or as a full model. The tensors are the same on every machine, so
`verify` can compute them again and compare.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor

from sentinel_market.config.job import ModelSection
from sentinel_market.models.architecture import get_meta_model, lora_config, stored_name
from sentinel_market.models.layout import flat_size, get_parameter_specs
from sentinel_market.models.store import load_base_weight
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
    return f"base_model.model.{name.replace('.default', '')}" if ".lora_" in name else stored_name(model, name)


def trained_tensors(model: ModelSection, weights: Sequence[Tensor]) -> dict[str, Tensor]:
    """Split the flat vector of each stage into views of its tensors, by the names that they have in a file."""
    return {
        _name_in_file(model, spec.name): spec.view(flat)
        for stage, flat in enumerate(weights)
        for spec in get_parameter_specs(model, stage, len(weights))
    }


def flatten_tensors(model: ModelSection, tensors: Mapping[str, Tensor]) -> Tensor:
    """Join all trained tensors into one flat vector. Raises ConfigError if a tensor is missing or wrong."""
    flat = torch.zeros(flat_size(model, 0, 1))
    for spec in get_parameter_specs(model, 0, 1):
        name = _name_in_file(model, spec.name)
        tensor = tensors.get(name)
        if tensor is None or tensor.shape != spec.shape or tensor.dtype != flat.dtype:
            raise ConfigError(f"the weights have no fp32 {name} {list(spec.shape)}; get the folder again")
        spec.view(flat).copy_(tensor)
    return flat


def full_model_tensors(model: ModelSection, trained: Mapping[str, Tensor]) -> Iterator[tuple[str, Tensor]]:
    """Yield all parameters in fp32, with the adapters merged in. Raises ConfigError if the base is missing."""
    for name, _ in get_meta_model(model).named_parameters():
        saved = _name_in_file(model, name)
        if name.endswith(".base_layer.weight"):
            down, up = (
                trained[_name_in_file(model, name.replace("base_layer", part))] for part in ("lora_A", "lora_B")
            )
            yield saved, _merge_adapter(model, load_base_weight(model, name), down, up)
        elif ".lora_" not in name:
            yield saved, trained[saved] if saved in trained else load_base_weight(model, name).float()


def _merge_adapter(model: ModelSection, weight: Tensor, down: Tensor, up: Tensor) -> Tensor:
    """Return a weight plus its adapter in fp32, with the same bits on every machine, so that it can be verified.

    The products are exact in fp64, and they are added in a fixed order. A matrix product has no fixed order.
    """
    # The change is `left @ right`. With `fan_in_fan_out`, the weight is stored transposed.
    left, right = (down.T, up.T) if lora_config(model).fan_in_fan_out else (up, down)
    right = right.double().contiguous()
    merged = weight.to(torch.float32, copy=True)
    for merged_rows, left_rows in zip(
        torch.split(merged, _MERGE_ROWS), torch.split(left.double(), _MERGE_ROWS), strict=True
    ):
        change = torch.zeros(merged_rows.shape, dtype=torch.float64)
        for column, row in zip(left_rows.T, right, strict=True):
            change.addr_(column, row)
        change *= model.lora_alpha / model.lora_rank
        merged_rows.add_(change.float())
    return merged


def adapter_config(model: ModelSection) -> dict[str, Any]:
    """Return the settings that decide what the adapter computes. All others have the defaults of `peft`."""
    # The name of an adapter's parameter ends like "q_proj.lora_A.default.weight".
    target_modules = {spec.name.split(".")[-4] for spec in get_parameter_specs(model, 0, 1)}
    return {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": model.name,
        "revision": model.revision or None,
        "r": model.lora_rank,
        "lora_alpha": model.lora_alpha,
        "fan_in_fan_out": lora_config(model).fan_in_fan_out,
        "target_modules": sorted(target_modules),
    }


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
    if not rope:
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
        file = f"model-{len(set(weight_map.values())) + 1:05}.safetensors"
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
