"""The conversion between the flat vectors of the stages and the files of `transformers` and `peft`."""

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
from sentinel_market.errors import ConfigError
from sentinel_market.models.architecture import lora_config, skeleton
from sentinel_market.models.base import base_weight
from sentinel_market.models.layout import flat_size, layout

ADAPTER: Final = "adapter_model.safetensors"
ADAPTER_CONFIG: Final = "adapter_config.json"
WHOLE: Final = "model*.safetensors"
INDEX: Final = "model.safetensors.index.json"
SHARD_BYTES = 2 << 30
"""So much of a merged model is in memory at once."""


def _saved(name: str) -> str:
    """Return the name of a parameter in its file."""
    return f"base_model.model.{name.replace('.default', '')}" if ".lora_" in name else name.replace(".base_layer", "")


def trained_tensors(model: ModelSection, weights: Sequence[Tensor]) -> dict[str, Tensor]:
    """Return views of the stages' weights [N], by their names in a file."""
    return {
        _saved(spec.name): spec.of(flat)
        for stage, flat in enumerate(weights)
        for spec in layout(model, stage, len(weights))
    }


def flatten_tensors(model: ModelSection, tensors: Mapping[str, Tensor]) -> Tensor:
    """Return the weights [N] of the model as one stage. Raises ConfigError if a tensor is missing or wrong."""
    flat = torch.zeros(flat_size(model, 0, 1))
    for spec in layout(model, 0, 1):
        tensor = tensors.get(_saved(spec.name))
        if tensor is None or tensor.shape != spec.shape or tensor.dtype != flat.dtype:
            raise ConfigError(f"the weights have no fp32 {_saved(spec.name)} {list(spec.shape)}; get the folder again")
        spec.of(flat).copy_(tensor)
    return flat


def whole_tensors(model: ModelSection, trained: Mapping[str, Tensor]) -> Iterator[tuple[str, Tensor]]:
    """Yield all parameters in fp32, with the adapters merged in. Raises ConfigError if the base is missing."""
    for name, _ in skeleton(model).named_parameters():
        if name.endswith(".base_layer.weight"):
            down, up = (trained[_saved(name.replace("base_layer", part))] for part in ("lora_A", "lora_B"))
            yield _saved(name), _merged(model, base_weight(model, name), down, up)
        elif ".lora_" not in name:
            yield _saved(name), trained[name] if name in trained else base_weight(model, name)


def _merged(model: ModelSection, weight: Tensor, down: Tensor, up: Tensor) -> Tensor:
    """Return a weight plus its adapter, with the same bits on every machine, so that it can be verified.

    The products are exact in fp64, and they are added in a fixed order. A matrix product has no fixed order.
    """
    change = torch.zeros(len(up), down.shape[1], dtype=torch.float64)
    for column, row in zip(up.double().T, down.double(), strict=True):
        change.addr_(column, row)
    change *= model.lora_alpha / model.lora_rank
    return weight + (change.T if lora_config(model).fan_in_fan_out else change).float()


def adapter_config(model: ModelSection) -> dict[str, Any]:
    """Return the settings that decide what the adapter computes. All others have the defaults of `peft`."""
    return {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": model.name,
        "revision": model.revision or None,
        "r": model.lora_rank,
        "lora_alpha": model.lora_alpha,
        "fan_in_fan_out": lora_config(model).fan_in_fan_out,
        "target_modules": sorted({spec.name.split(".")[-4] for spec in layout(model, 0, 1)}),
    }


def whole_config(model: ModelSection) -> dict[str, Any]:
    """Return the content of `config.json`, for transformers 4.57 and 5."""
    network = skeleton(model)
    return {
        **json.loads(model.architecture),
        **_legacy_rope_settings(getattr(network.config, "rope_parameters", None)),
        "architectures": [type(network).__name__],
        "dtype": "float32",
    }


def _legacy_rope_settings(rope: Mapping[str, Any] | None) -> dict[str, Any]:
    """transformers 4 ignores `rope_parameters`. Without these settings it silently takes its defaults."""
    if not rope:
        return {}
    if "full_attention" in rope:
        local_theta = rope["sliding_attention"]["rope_theta"]
        return {**_legacy_rope_settings(rope["full_attention"]), "rope_local_base_freq": local_theta}
    scaling = {name: value for name, value in rope.items() if name != "rope_theta"}
    return {"rope_theta": rope["rope_theta"], "rope_scaling": None if rope["rope_type"] == "default" else scaling}


def write_adapter(folder: Path, model: ModelSection, trained: Mapping[str, Tensor]) -> None:
    """Write an adapter as `peft` does."""
    folder.mkdir(exist_ok=True)
    _save(folder / ADAPTER, dict(trained))
    write_json(folder / ADAPTER_CONFIG, adapter_config(model))


def write_full_model(folder: Path, model: ModelSection, trained: Mapping[str, Tensor]) -> None:
    """Write all weights into one file, or into several with an index."""
    places: dict[str, str] = {}
    shard: dict[str, Tensor] = {}

    def save_shard() -> None:
        file = f"model-{len(set(places.values())) + 1:05}.safetensors"
        _save(folder / file, shard)
        places.update(dict.fromkeys(shard, file))
        shard.clear()

    for name, tensor in whole_tensors(model, trained):
        if sum(part.nbytes for part in shard.values()) >= SHARD_BYTES:
            save_shard()
        shard[name] = tensor
    if places:
        save_shard()
        write_json(folder / INDEX, {"metadata": {}, "weight_map": places})
    else:
        _save(folder / "model.safetensors", shard)
    write_json(folder / "config.json", whole_config(model))


def _save(path: Path, tensors: dict[str, Tensor]) -> None:
    path.touch()
    mode = path.stat().st_mode
    save_file(tensors, path, metadata={"format": "pt"})
    path.chmod(mode)  # safetensors lets only the owner read, so a server under another user could not load it


def write_json(path: Path, content: Mapping[str, Any]) -> None:
    """Write a file of settings."""
    path.write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")


def read_tensors(folder: Path, pattern: str) -> dict[str, Tensor]:
    """Return the tensors of all files that match `ADAPTER` or `WHOLE`. Raises ConfigError."""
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
